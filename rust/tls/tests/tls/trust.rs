//! The trust store: which certificates act as trust anchors, and which are only pinned, that is,
//! accepted as a peer's own leaf.

use std::sync::Arc;

use rcgen::ExtendedKeyUsagePurpose;
use ztransport_tls::{ClientAuth, ErrorKind, Filter, Material, TrustSource};
use ztransport_tls::{Options, Session};

use crate::pair::Pair;
use crate::peer;
use crate::pki::{Ca, Node, bytes, dialer_options, expired, load, not_yet_valid, other_host_name};

/// A node that trusts exactly the certificates in `trust` and requires client certificates.
fn trusting(node: &Node, trust: &str) -> Arc<Material> {
    load(&Options {
        trust: vec![TrustSource::Source(bytes(trust))],
        client_auth: ClientAuth::Required,
        ..node.options()
    })
}

/// The results of verifying `presented` against `trust`, as client and as server.
fn outcomes(trust: &str, presented: &Node) -> [Result<Session, ErrorKind>; 2] {
    let verifier = Ca::new("verifier").issue();
    let verifying = trusting(&verifier, trust);
    let subject = trusting(presented, &verifier.leaf);
    let mut dialling = Pair::new(&verifying, &subject);
    let mut listening = Pair::new(&subject, &verifying);
    dialling.exchange();
    listening.exchange();
    [dialling.dialer, listening.listener].map(|end| match end.error {
        Some(error) => Err(error.kind().clone()),
        None => Ok(end.filter.session().unwrap()),
    })
}

fn assert_refused(trust: &str, presented: &Node, expected: &ErrorKind) {
    for outcome in outcomes(trust, presented) {
        assert_eq!(outcome.as_ref().err(), Some(expected), "{outcome:?}");
    }
}

fn assert_accepted(trust: &str, presented: &Node) {
    for outcome in outcomes(trust, presented) {
        assert!(outcome.unwrap().identity.is_some());
    }
}

/// webpki alone would treat a leaf in the trust store as a trust anchor, and so accept any
/// certificate that the leaf's key signs.
#[test]
fn pinned_leaf_cannot_issue_certificates() {
    let ca = Ca::new("ca");
    for node in [ca.issue(), Node::self_signed(false, |_| {})] {
        assert_accepted(&node.leaf, &node);
        assert_refused(&node.leaf, &node.forge(), &ErrorKind::UntrustedIssuer);
    }
}

/// The leaf that signs the forged certificate is itself valid, so only its missing CA flag makes
/// the forgery fail.
#[test]
fn leaf_of_a_trusted_ca_cannot_issue_certificates() {
    let ca = Ca::new("ca");
    let forged = ca.issue().forge();
    assert_refused(&ca.pem(), &forged, &ErrorKind::UntrustedIssuer);
}

#[test]
fn own_leaf_is_never_a_trust_anchor_even_with_ca_true() {
    let own = Node::self_signed(true, |_| {});
    for trust in [TrustSource::Chain, TrustSource::Source(bytes(&own.leaf))] {
        let verifying = load(&Options {
            trust: vec![trust],
            client_auth: ClientAuth::Required,
            ..own.options()
        });
        Pair::established(&verifying, &verifying);
        let forged = trusting(&own.forge(), &own.leaf);
        let mut dialling = Pair::new(&verifying, &forged);
        dialling.exchange();
        assert_eq!(dialling.dialer.kind(), Some(&ErrorKind::UntrustedIssuer));
        let mut listening = Pair::new(&forged, &verifying);
        listening.exchange();
        assert_eq!(listening.listener.kind(), Some(&ErrorKind::UntrustedIssuer));
    }
}

#[test]
fn ca_in_own_chain_is_trusted_by_default() {
    let ca = Ca::new("ca");
    Pair::established(&ca.issue().material(), &ca.issue().material());
}

#[test]
fn nodes_of_one_intermediate_trust_each_other_without_the_root() {
    let middle = Ca::new("root").intermediate("middle", |_| {});
    Pair::established(&middle.issue().material(), &middle.issue().material());
}

#[test]
fn every_ca_in_a_trust_file_is_a_trust_anchor() {
    let (one, other) = (Ca::new("one"), Ca::new("other"));
    let trust = format!("{}{}{}", one.issue().leaf, other.pem(), one.pem());
    assert_accepted(&trust, &one.issue());
    assert_accepted(&trust, &other.issue());
    assert_refused(
        &trust,
        &Ca::new("third").issue(),
        &ErrorKind::UntrustedIssuer,
    );
}

#[test]
fn pinned_leaf_needs_no_issuer_or_matching_host_name() {
    for node in [
        Node::self_signed(false, |_| {}),
        Node::self_signed(true, |_| {}),
        Node::self_signed(false, other_host_name),
        Node::self_signed(true, other_host_name),
        Ca::new("unrelated").issue_with(other_host_name),
    ] {
        assert_accepted(&node.leaf, &node);
    }
}

#[test]
fn pinned_leaf_must_be_within_its_validity_period() {
    for is_ca in [false, true] {
        let node = Node::self_signed(is_ca, expired);
        assert_refused(&node.leaf, &node, &ErrorKind::CertificateExpired);
        let node = Node::self_signed(is_ca, not_yet_valid);
        assert_refused(&node.leaf, &node, &ErrorKind::CertificateNotYetValid);
    }
}

#[test]
fn pinned_leaf_must_have_the_right_extended_key_usage() {
    let node = Node::self_signed(false, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::EmailProtection];
    });
    let trust = TrustSource::Source(bytes(&node.leaf));
    let mut dialer = Filter::dial(&load(&dialer_options(trust)), "localhost").unwrap();
    let mut listener = peer::listen(&node, &node, &[b"zt/1"]).into();
    let (error, _) = peer::exchange(&mut dialer, &mut Vec::new(), &mut listener);
    assert_eq!(*error.unwrap().kind(), ErrorKind::WrongKeyUsage);
}

#[test]
fn pinned_leaf_must_prove_possession_of_its_key() {
    for is_ca in [false, true] {
        let pinned = Node::self_signed(is_ca, |_| {});
        let impostor = Node::self_signed(false, |_| {});
        let trust = TrustSource::Source(bytes(&pinned.leaf));
        let mut dialer = Filter::dial(&load(&dialer_options(trust)), "localhost").unwrap();
        let mut listener = peer::listen(&pinned, &impostor, &[b"zt/1"]).into();
        let (error, _) = peer::exchange(&mut dialer, &mut Vec::new(), &mut listener);
        assert_eq!(*error.unwrap().kind(), ErrorKind::BadCertificate);
        assert!(dialer.is_handshaking());
    }
}

#[test]
fn pin_does_not_match_another_certificate_with_the_same_subject_alt_names() {
    let pinned = Node::self_signed(false, |_| {});
    let mut renamed = pinned.forge();
    renamed.chain.clone_from(&renamed.leaf);
    assert_refused(&pinned.leaf, &renamed, &ErrorKind::UntrustedIssuer);
}
