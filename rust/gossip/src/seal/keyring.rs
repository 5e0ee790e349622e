//! Cluster keys, the sender keys derived from them, and sealing.

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, Algorithm, CHACHA20_POLY1305, LessSafeKey, Nonce};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk, Salt};
use aws_lc_rs::hmac;

use crate::error::Misuse;
use crate::limits::{HEADER_BYTES, KEY_BYTES, KEYS_MAX, TAG_BYTES};
use crate::wire::{Header, Kind};

/// A hash of the cluster name, which separates clusters that share a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Label([u8; 16]);

impl Label {
    /// Hashes a cluster name into its label.
    #[must_use]
    pub fn of(cluster: &str) -> Self {
        let hash = digest(&SHA256, cluster.as_bytes());
        let mut label = [0; 16];
        label.copy_from_slice(&hash.as_ref()[..16]);
        Self(label)
    }

    /// The first eight bytes of the cluster name's hash, as a little-endian number. All members use
    /// it as the key when they hash their member tables.
    #[must_use]
    pub fn word(&self) -> u64 {
        let (first, _) = self.0.split_at(8);
        first
            .iter()
            .rev()
            .fold(0, |word, byte| word << 8 | u64::from(*byte))
    }
}

/// The AEAD algorithm. All members must use the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cipher {
    /// ChaCha20-Poly1305 (RFC 8439), which is fast without hardware support.
    #[default]
    ChaCha20Poly1305,
    /// AES-256-GCM (NIST SP 800-38D), for CPUs with AES instructions or policies that require it.
    Aes256Gcm,
}

impl Cipher {
    fn algorithm(self) -> &'static Algorithm {
        match self {
            Self::ChaCha20Poly1305 => &CHACHA20_POLY1305,
            Self::Aes256Gcm => &AES_256_GCM,
        }
    }
}

/// The protection of datagrams. There is no default: plaintext must be chosen explicitly.
pub enum Sealing {
    /// Datagrams are sealed with per-sender keys derived from a shared cluster key.
    ClusterKey {
        /// The key's number modulo 256, incremented by each rotation.
        epoch: u8,
        /// The cluster key: 32 random bytes.
        key: [u8; KEY_BYTES],
        /// The AEAD algorithm.
        cipher: Cipher,
    },
    /// Plaintext, for tests, simulation and networks that are protected by other means.
    None,
}

impl Sealing {
    /// Interprets the user's options: an epoch with its key, and `sealing`, which is `cluster-key`
    /// or `none`. A key alone implies `cluster-key`.
    ///
    /// # Errors
    /// [`Misuse`] unless exactly one of a key and `none` is given, if the key is not 32 bytes long,
    /// or if `sealing` is unknown.
    pub fn choose(key: Option<(u8, &[u8])>, sealing: Option<&str>) -> Result<Self, Misuse> {
        match (key, sealing) {
            (Some((epoch, key)), None | Some("cluster-key")) => Ok(Self::ClusterKey {
                epoch,
                key: key.try_into().map_err(|_| Misuse::KeyLength(key.len()))?,
                cipher: Cipher::default(),
            }),
            (None, Some("none")) => Ok(Self::None),
            (Some(_), Some("none")) => Err(Misuse::KeyAndNone),
            (None, None | Some("cluster-key")) => Err(Misuse::NoSealing),
            (_, Some(word)) => Err(Misuse::UnknownSealing(word.to_owned())),
        }
    }
}

impl fmt::Debug for Sealing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClusterKey { epoch, cipher, .. } => f
                .debug_struct("ClusterKey")
                .field("epoch", epoch)
                .field("cipher", cipher)
                .finish_non_exhaustive(),
            Self::None => f.write_str("None"),
        }
    }
}

/// The AEAD key with which one member encrypts its datagrams. It is derived from that member's id
/// and one cluster key (G-4).
pub struct SenderKey {
    epoch: u8,
    key: LessSafeKey,
}

impl SenderKey {
    /// The number (epoch) of the cluster key that this key was derived from.
    #[inline]
    #[must_use]
    pub const fn epoch(&self) -> u8 {
        self.epoch
    }
}

impl fmt::Debug for SenderKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SenderKey")
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

/// Identifies a cluster key without revealing it: 64 bits of an HMAC under that key (G-63).
#[must_use]
pub fn fingerprint(key: &[u8; KEY_BYTES]) -> u64 {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    let tag = hmac::sign(&key, b"zt-gossip fingerprint");
    let first = tag.as_ref().first_chunk();
    u64::from_le_bytes(*first.expect("a tag has 32 bytes"))
}

struct Entry {
    epoch: u8,
    fingerprint: u64,
    secret: Prk,
    own: SenderKey,
}

/// The installed cluster keys, newest last, each with the key derived from it for the local
/// member's own datagrams.
pub struct Keyring {
    label: Label,
    sid: u64,
    cipher: Cipher,
    entries: Vec<Entry>,
}

impl Keyring {
    /// Creates the keyring of the member with the id `sid`. That id must never have been used with
    /// this cluster key: its datagram counter starts at 1, so AEAD nonces would repeat.
    #[must_use]
    pub fn new(label: Label, sealing: &Sealing, sid: u64) -> Self {
        let mut ring = Self {
            label,
            sid,
            cipher: Cipher::default(),
            entries: Vec::new(),
        };
        if let Sealing::ClusterKey { epoch, key, cipher } = sealing {
            ring.cipher = *cipher;
            ring.put(*epoch, key);
        }
        ring
    }

    /// Whether datagrams are sealed, as opposed to plaintext.
    #[inline]
    #[must_use]
    pub const fn is_sealed(&self) -> bool {
        !self.entries.is_empty()
    }

    /// The number (epoch) of the newest installed cluster key; 0 if gossip is not encrypted.
    #[must_use]
    pub fn newest(&self) -> u8 {
        self.entries.last().map_or(0, |entry| entry.epoch)
    }

    /// The number (epoch) of the oldest installed cluster key; 0 if gossip is not encrypted.
    #[must_use]
    pub fn oldest(&self) -> u8 {
        self.entries.first().map_or(0, |entry| entry.epoch)
    }

    /// The [`fingerprint`] of the newest installed cluster key; `None` if gossip is not encrypted.
    #[must_use]
    pub fn fingerprint(&self) -> Option<u64> {
        self.entries.last().map(|entry| entry.fingerprint)
    }

    /// Whether the key of `epoch` is installed.
    #[inline]
    #[must_use]
    pub fn holds(&self, epoch: u8) -> bool {
        self.entries.iter().any(|entry| entry.epoch == epoch)
    }

    /// Installs the next cluster key alongside the current one, or replaces the next key if it has
    /// the same epoch.
    ///
    /// # Errors
    /// [`Misuse`] in plaintext, or if `epoch` is not one above that of the current key.
    pub fn install(&mut self, epoch: u8, key: &[u8; KEY_BYTES]) -> Result<(), Misuse> {
        if !self.is_sealed() {
            return Err(Misuse::NotSealed);
        }
        if epoch != self.oldest().wrapping_add(1) {
            return Err(match self.entries.len() {
                KEYS_MAX => Misuse::RotationInProgress,
                _ => Misuse::Epoch(epoch),
            });
        }
        self.entries.truncate(1);
        self.put(epoch, key);
        Ok(())
    }

    /// Discards all keys but the newest.
    pub fn retire(&mut self) {
        let newest = self.newest();
        self.entries.retain(|entry| entry.epoch == newest);
    }

    /// Adds `shift` to the epoch of each key, modulo 256. The derived keys do not depend on it.
    pub fn shift_epochs(&mut self, shift: u8) {
        for entry in &mut self.entries {
            entry.epoch = entry.epoch.wrapping_add(shift);
            entry.own.epoch = entry.epoch;
        }
    }

    /// Returns the epoch of the only installed key that may open `datagram`, whichever epoch its
    /// header has.
    #[must_use]
    pub fn epoch_to_open(&self, header: &Header, receiver: u64, datagram: &[u8]) -> u8 {
        let (oldest, newest) = (self.oldest(), self.newest());
        if oldest == newest {
            return newest;
        }
        // A failed attempt overwrites the datagram, so it gets a copy.
        let (key, mut copy) = (self.sender_key(oldest, header.sid), datagram.to_vec());
        match self.open(key.as_ref(), header, receiver, &mut copy) {
            Some(_) => oldest,
            None => newest,
        }
    }

    /// Switches the local member to a new id, and derives the keys for its own datagrams from that
    /// id. With new keys, the datagram counter may safely start at 1 again.
    pub fn set_sender_id(&mut self, sid: u64) {
        self.sid = sid;
        let cipher = self.cipher;
        for entry in &mut self.entries {
            entry.own = derive(&entry.secret, cipher, entry.epoch, sid);
        }
    }

    fn put(&mut self, epoch: u8, key: &[u8; KEY_BYTES]) {
        let secret = Salt::new(HKDF_SHA256, b"ztransport gossip").extract(key);
        let own = derive(&secret, self.cipher, epoch, self.sid);
        self.entries.push(Entry {
            epoch,
            fingerprint: fingerprint(key),
            secret,
            own,
        });
    }

    /// Derives the key with which the member `sid` encrypts under the cluster key numbered `epoch`;
    /// `None` if that cluster key is not installed.
    #[must_use]
    pub fn sender_key(&self, epoch: u8, sid: u64) -> Option<SenderKey> {
        let entry = self.entries.iter().find(|entry| entry.epoch == epoch)?;
        Some(derive(&entry.secret, self.cipher, epoch, sid))
    }

    /// Encrypts and authenticates a datagram in place. `out` holds space for the header, followed
    /// by the body; this fills in the header and appends the tag.
    ///
    /// `receiver` is the receiving member's id, or 0 in a join request (hello), where it is not
    /// known yet. The cluster key numbered `epoch` must be installed. Without keys the body stays
    /// plaintext, padded to the same length.
    pub fn seal(&self, kind: Kind, epoch: u8, counter: u64, receiver: u64, out: &mut Vec<u8>) {
        let entry = self.entries.iter().find(|entry| entry.epoch == epoch);
        let header = Header {
            kind,
            epoch,
            sid: self.sid,
            counter,
        };
        self.seal_as(entry.map(|entry| &entry.own), header, receiver, out);
    }

    /// Like [`Keyring::seal`], for the sender that `header` names. `key` is that sender's key, or
    /// `None` in plaintext.
    pub fn seal_as(
        &self,
        key: Option<&SenderKey>,
        mut header: Header,
        receiver: u64,
        out: &mut Vec<u8>,
    ) {
        if key.is_none() {
            assert!(!self.is_sealed(), "the key of this epoch is not installed");
            header.kind = header.kind.to_plain();
        }
        let encoded = header.encode();
        let (head, body) = out.split_at_mut(HEADER_BYTES);
        head.copy_from_slice(&encoded);
        let Some(key) = key else {
            return out.extend_from_slice(&self.trailer(receiver));
        };
        let aad = Aad::from(self.associated(&encoded, receiver));
        let tag = key
            .key
            .seal_in_place_separate_tag(nonce(header.counter), aad, body)
            .expect("a datagram is far shorter than the cipher's limit");
        out.extend_from_slice(tag.as_ref());
    }

    /// Authenticates and decrypts `datagram` in place, and returns its body. Returns `None` if it
    /// is forged or was not sealed for `receiver`. `key` is the sender's key, or `None` in
    /// plaintext.
    #[inline]
    pub fn open<'a>(
        &self,
        key: Option<&SenderKey>,
        header: &Header,
        receiver: u64,
        datagram: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let (head, rest) = datagram.split_first_chunk_mut::<HEADER_BYTES>()?;
        let Some(key) = key else {
            let (body, trailer) = rest.split_at_checked(rest.len().checked_sub(TAG_BYTES)?)?;
            return (trailer == self.trailer(receiver)).then_some(body);
        };
        let aad = Aad::from(self.associated(head, receiver));
        let opened = key.key.open_in_place(nonce(header.counter), aad, rest);
        opened.ok().map(|body| &*body)
    }

    fn associated(&self, header: &[u8; HEADER_BYTES], receiver: u64) -> [u8; HEADER_BYTES + 24] {
        let mut aad = [0; HEADER_BYTES + 24];
        aad[..HEADER_BYTES].copy_from_slice(header);
        aad[HEADER_BYTES..HEADER_BYTES + 16].copy_from_slice(&self.label.0);
        aad[HEADER_BYTES + 16..].copy_from_slice(&receiver.to_le_bytes());
        aad
    }

    /// The 16 bytes that replace the AEAD tag when gossip is not encrypted. They detect a datagram
    /// meant for another receiver or cluster, but not a forgery.
    fn trailer(&self, receiver: u64) -> [u8; TAG_BYTES] {
        let mut trailer = [0; TAG_BYTES];
        trailer[..8].copy_from_slice(&receiver.to_le_bytes());
        trailer[8..].copy_from_slice(&self.label.0[..8]);
        trailer
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let epochs: Vec<u8> = self.entries.iter().map(|entry| entry.epoch).collect();
        f.debug_struct("Keyring")
            .field("epochs", &epochs)
            .finish_non_exhaustive()
    }
}

fn derive(secret: &Prk, cipher: Cipher, epoch: u8, sid: u64) -> SenderKey {
    let sid = sid.to_le_bytes();
    let info: [&[u8]; 3] = [b"zt-gossip", &[cipher as u8], &sid];
    let key = secret
        .expand(&info, cipher.algorithm())
        .expect("a key is far shorter than HKDF's limit");
    SenderKey {
        epoch,
        key: LessSafeKey::new(key.into()),
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[6..].copy_from_slice(&counter.to_le_bytes()[..6]);
    Nonce::assume_unique_for_key(bytes)
}
