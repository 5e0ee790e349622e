//! Encryption and authentication of datagrams, tested on the keyring alone (G-4, G-5, G-10).

use ztransport_gossip::error::Misuse;
use ztransport_gossip::limits::ENVELOPE_BYTES;
use ztransport_gossip::seal::{Cipher, Keyring, Label, Sealing};
use ztransport_gossip::wire::{Header, Kind};

fn ring(sid: u64, cluster: &str, key: u8, cipher: Cipher) -> Keyring {
    let sealing = Sealing::ClusterKey {
        epoch: 3,
        key: [key; 32],
        cipher,
    };
    Keyring::new(Label::of(cluster), &sealing, sid)
}

fn opens(to: &Keyring, from: u64, receiver: u64, datagram: &[u8]) -> bool {
    let mut bytes = datagram.to_vec();
    let header = Header::decode(&bytes).expect("a valid header");
    let key = to.sender_key(header.epoch, from);
    to.open(key.as_ref(), &header, receiver, &mut bytes)
        .is_some()
}

fn sealed(ring: &Keyring, counter: u64) -> Vec<u8> {
    let mut out = vec![0; 18];
    out.extend_from_slice(b"body");
    ring.seal(Kind::Sealed, 3, counter, 22, &mut out);
    out
}

#[test]
fn g_4_a_datagram_decrypts_only_with_its_senders_key_and_cipher() {
    for cipher in [Cipher::ChaCha20Poly1305, Cipher::Aes256Gcm] {
        let (one, other) = (ring(11, "c", 1, cipher), ring(22, "c", 1, cipher));
        let datagram = sealed(&one, 1);
        assert_eq!(datagram.len(), 4 + ENVELOPE_BYTES);
        assert!(opens(&other, 11, 22, &datagram));
        assert!(
            !opens(&other, 12, 22, &datagram),
            "the key of another sender"
        );
        assert!(
            !opens(&ring(22, "c", 2, cipher), 11, 22, &datagram),
            "another cluster key"
        );
        assert_ne!(sealed(&one, 2)[18..], datagram[18..], "another nonce");
    }
    let datagram = sealed(&ring(11, "c", 1, Cipher::Aes256Gcm), 1);
    assert!(
        !opens(&ring(22, "c", 1, Cipher::default()), 11, 22, &datagram),
        "another cipher"
    );
}

#[test]
fn g_5_a_datagram_decrypts_only_if_unmodified_and_at_its_intended_receiver_and_cluster() {
    let cipher = Cipher::default();
    let (one, other) = (ring(11, "c", 1, cipher), ring(22, "c", 1, cipher));
    let datagram = sealed(&one, 9);
    assert!(
        !opens(&other, 11, 23, &datagram),
        "sealed for another member or generation"
    );
    assert!(
        !opens(&ring(22, "d", 1, cipher), 11, 22, &datagram),
        "another cluster"
    );
    for at in 4..datagram.len() {
        let mut bad = datagram.clone();
        bad[at] ^= 1;
        assert!(!opens(&other, 11, 22, &bad), "byte {at}");
    }
}

#[test]
fn g_10_a_missing_key_is_an_error_unless_plaintext_is_explicit() {
    let key = [1; 32];
    let choose = |key: Option<&[u8]>, word| Sealing::choose(key.map(|key| (0, key)), word).err();
    assert_eq!(choose(None, None), Some(Misuse::NoSealing));
    assert_eq!(choose(None, Some("cluster-key")), Some(Misuse::NoSealing));
    assert_eq!(choose(Some(&key), Some("none")), Some(Misuse::KeyAndNone));
    assert_eq!(choose(Some(&key[..31]), None), Some(Misuse::KeyLength(31)));
    assert_eq!(
        choose(None, Some("no")),
        Some(Misuse::UnknownSealing("no".to_owned()))
    );
    assert_eq!(
        (choose(Some(&key), None), choose(None, Some("none"))),
        (None, None)
    );
    let shown = format!("{:?}", Sealing::choose(Some((0, &key)), None));
    assert!(!shown.contains("[1, 1"), "{shown}");
}
