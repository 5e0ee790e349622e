//! Weak keys and signatures are rejected in the handshake, in both TLS roles.

use rcgen::{
    KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512, PKCS_ED25519,
    PKCS_RSA_SHA256,
};
use rustls::Connection;
use ztransport_tls::{ClientAuth, ErrorKind, Filter, Options, TrustSource};

use crate::craft::{ALGORITHM, PUBLIC_KEY, algorithm, element, public_key, replaced, sequence};
use crate::pair::Pair;
use crate::peer;
use crate::pki::{Ca, Node, bytes, load};

const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
const SHA1_WITH_RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 5];
const SHA1_WITH_ECDSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1];
const EC: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
const P192: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 1];
const DSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x38, 4, 1];
const ED448: &[u8] = &[0x2b, 0x65, 0x71];
const NULL: &[u8] = &[5, 0];

/// Encodes an RSA public key with a modulus of `bits` bits. The modulus need not be a real one,
/// because the key is rejected as weak before it is used.
fn rsa(bits: usize, exponent: &[u8]) -> Vec<u8> {
    let mut modulus = vec![0xff; bits.div_ceil(8)];
    modulus[0] >>= bits.next_multiple_of(8) - bits;
    if modulus[0] >= 0x80 {
        modulus.insert(0, 0);
    }
    let numbers = sequence(&[&element(2, &modulus), &element(2, exponent)]);
    public_key(&algorithm(RSA, NULL), &numbers)
}

/// The errors that a verifier raises for the certificate `presented`, as client and as server,
/// first trusting only the CA and then also the leaf itself.
fn rejections(ca: &Ca, presented: &Node) -> Vec<(ErrorKind, String)> {
    let trusts = [
        ca.trust(),
        TrustSource::Source(bytes(&format!("{}{}", presented.leaf, ca.pem()))),
    ];
    let as_listener = trusts.iter().map(|trust| dialled(ca, trust, presented));
    let as_dialer = trusts.iter().map(|trust| dialling(ca, trust, presented));
    as_listener.chain(as_dialer).collect()
}

fn verifier(ca: &Ca, trust: &TrustSource) -> Options {
    Options {
        trust: vec![trust.clone()],
        client_auth: ClientAuth::Required,
        ..ca.issue().options()
    }
}

fn dialled(ca: &Ca, trust: &TrustSource, presented: &Node) -> (ErrorKind, String) {
    let filter = Filter::dial(&load(&verifier(ca, trust)), "localhost").unwrap();
    rejection(
        filter,
        peer::listen(presented, presented, &[b"zt/1"]).into(),
    )
}

fn dialling(ca: &Ca, trust: &TrustSource, presented: &Node) -> (ErrorKind, String) {
    let filter = Filter::accept(&load(&verifier(ca, trust)));
    let config = peer::client_config_presenting(ca, presented, presented);
    rejection(filter, peer::dial(config).into())
}

fn rejection(mut filter: Filter, mut peer: Connection) -> (ErrorKind, String) {
    let (error, alerted) = peer::exchange(&mut filter, &mut Vec::new(), &mut peer);
    let error = error.expect("the handshake must fail");
    assert!(alerted.is_some(), "the peer must get an alert");
    (error.kind().clone(), error.to_string())
}

/// Issues a certificate for the weak `key`. The node signs the handshake with a different, valid
/// key.
fn with_key(ca: &Ca, key: &[u8]) -> Node {
    let mut node = ca.issue();
    node.leaf = replaced(&node.leaf, PUBLIC_KEY, key, ca.key());
    node
}

#[test]
fn weak_keys_are_refused_in_the_handshake() {
    let ca = Ca::new("ca");
    let p192 = algorithm(EC, &element(6, P192));
    for (key, words) in [
        (rsa(1024, &[1, 0, 1]), "1024 bits"),
        (rsa(2052, &[1, 0, 1]), "2052 bits"),
        (rsa(2048, &[3]), "exponent"),
        (public_key(&p192, &[4; 49]), "P-256"),
        (public_key(&algorithm(DSA, NULL), &[2; 20]), "neither RSA"),
        (public_key(&algorithm(ED448, &[]), &[7; 57]), "neither RSA"),
    ] {
        for (kind, text) in rejections(&ca, &with_key(&ca, &key)) {
            assert_eq!(kind, ErrorKind::BadCertificate, "{words}: {text}");
            assert!(text.contains(words), "{words}: {text}");
        }
    }
}

/// webpki rejects SHA-1 while it builds a certification path. A pinned leaf bypasses webpki, and
/// must be rejected too.
#[test]
fn signatures_with_sha_1_are_refused_in_the_handshake() {
    let ca = Ca::new("ca");
    for old in [
        algorithm(SHA1_WITH_RSA, NULL),
        algorithm(SHA1_WITH_ECDSA, &[]),
    ] {
        let mut node = ca.issue();
        node.leaf = replaced(&node.leaf, ALGORITHM, &old, ca.key());
        for (kind, text) in rejections(&ca, &node) {
            assert_eq!(kind, ErrorKind::BadCertificate, "{text}");
        }
    }
}

#[test]
fn strong_keys_of_every_supported_algorithm_are_accepted() {
    let ca = Ca::new("ca");
    let verifier = load(&verifier(&ca, &ca.trust()));
    for kind in [
        &PKCS_ED25519,
        &PKCS_ECDSA_P256_SHA256,
        &PKCS_ECDSA_P384_SHA384,
        &PKCS_ECDSA_P521_SHA512,
        &PKCS_RSA_SHA256,
    ] {
        let key = KeyPair::generate_for(kind).unwrap();
        let node = ca.issue_to(&key, |_| {}).material();
        Pair::established(&verifier, &node);
        Pair::established(&node, &verifier);
    }
}
