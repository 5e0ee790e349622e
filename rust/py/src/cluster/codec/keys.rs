//! A thread's cache of sender keys, because deriving one costs more than sealing a datagram.
//!
//! All key material is on the heap, and is overwritten when it is dropped: by `Zeroizing` here, and
//! by aws-lc inside `Keyring` and `SenderKey`.

use std::cell::RefCell;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use foldhash::HashMap;
use zeroize::{Zeroize, Zeroizing};
use ztransport_gossip::Misuse;
use ztransport_gossip::seal::{Cipher, Keyring, Label, Sealing, SenderKey};

/// The most cluster keys that a thread keeps. The least recently used one is evicted.
const CLUSTER_KEYS_MAX: usize = 8;

/// The most sender keys that a thread caches, of about 650 bytes each. At this limit, all are
/// evicted together.
const SENDER_KEYS_MAX: usize = 16_384;

thread_local! {
    /// This thread's keys by cluster key, with the most recently used entry first.
    static CACHE: RefCell<Vec<Entry>> = const { RefCell::new(Vec::new()) };
}

/// Everything but the sender that determines how a datagram is sealed.
#[derive(Clone, Copy)]
pub(super) struct Secret<'a> {
    /// The cluster key, or `None` for plaintext.
    pub(super) key: Option<&'a [u8]>,
    pub(super) cluster: &'a str,
    pub(super) epoch: u8,
    pub(super) cipher: Cipher,
}

/// One cluster key, and the sender keys that were derived from it.
struct Entry {
    key: Option<Zeroizing<Box<[u8]>>>,
    cluster: String,
    epoch: u8,
    cipher: Cipher,
    keyring: Keyring,
    senders: HashMap<u64, SenderKey>,
}

impl Entry {
    fn new(secret: Secret<'_>) -> Result<Self, Misuse> {
        let mut sealing = match secret.key {
            Some(key) => Sealing::choose(Some((secret.epoch, key)), None)?,
            None => Sealing::None,
        };
        if let Sealing::ClusterKey { cipher, .. } = &mut sealing {
            *cipher = secret.cipher;
        }
        // Every use names its sender, so the keyring's own id does not matter.
        let keyring = Keyring::new(Label::of(secret.cluster), &sealing, 0);
        if let Sealing::ClusterKey { key, .. } = &mut sealing {
            key.zeroize();
        }
        Ok(Self {
            key: secret.key.map(|key| Zeroizing::new(key.into())),
            cluster: secret.cluster.to_owned(),
            epoch: secret.epoch,
            cipher: secret.cipher,
            keyring,
            senders: HashMap::default(),
        })
    }

    fn matches(&self, secret: Secret<'_>) -> bool {
        let is_same_key = match (&self.key, secret.key) {
            (Some(own), Some(given)) => verify_slices_are_equal(own, given).is_ok(),
            (own, given) => own.is_none() && given.is_none(),
        };
        is_same_key
            && (self.epoch, self.cipher) == (secret.epoch, secret.cipher)
            && self.cluster == secret.cluster
    }
}

/// Calls `act`, which must not run Python code, with the keyring of `secret` and the key of
/// `sender`.
///
/// Keys are stored only if `act` succeeds, so forged datagrams evict nothing.
pub(super) fn with_keys<T>(
    secret: Secret<'_>,
    sender: u64,
    act: impl FnOnce(&Keyring, Option<&SenderKey>) -> Option<T>,
) -> Result<Option<T>, Misuse> {
    CACHE.with_borrow_mut(|cache| {
        let Some(index) = cache.iter().position(|entry| entry.matches(secret)) else {
            let entry = Entry::new(secret)?;
            let key = entry.keyring.sender_key(secret.epoch, sender);
            return Ok(act(&entry.keyring, key.as_ref()).inspect(|_| {
                cache.truncate(CLUSTER_KEYS_MAX - 1);
                cache.insert(0, entry);
                store(cache, sender, key);
            }));
        };
        cache[..=index].rotate_right(1);
        let entry = &cache[0];
        if let Some(key) = entry.senders.get(&sender) {
            return Ok(act(&entry.keyring, Some(key)));
        }
        let key = entry.keyring.sender_key(secret.epoch, sender);
        Ok(act(&entry.keyring, key.as_ref()).inspect(|_| store(cache, sender, key)))
    })
}

/// Stores a sender's key in the most recently used entry. Plaintext has no key to store.
fn store(cache: &mut [Entry], sender: u64, key: Option<SenderKey>) {
    let Some(key) = key else { return };
    if cache.iter().map(|entry| entry.senders.len()).sum::<usize>() >= SENDER_KEYS_MAX {
        for entry in &mut *cache {
            entry.senders = HashMap::default();
        }
    }
    cache[0].senders.insert(sender, key);
}
