//! Attacks through subject alternative names and key usage extensions.

use rcgen::{CertificateParams, CustomExtension, KeyUsagePurpose};
use ztransport_tls::{ErrorKind, Options, Profile};

use crate::chains;
use crate::craft::{element, sequence};
use crate::pair::Pair;
use crate::pki::{Ca, Node, dialer_options, load};

const ALTERNATIVE_NAMES: &[u64] = &[2, 5, 29, 17];
const KEY_USAGE: &[u64] = &[2, 5, 29, 15];
const DNS: u8 = 0x82;
const MAIL: u8 = 0x81;
const X400: u8 = 0xa3;

/// The error that a server with `patterns` as `allowed_identities` raises for a client.
fn rejection(ca: &Ca, patterns: &[&str], dialer: &Options) -> Option<ErrorKind> {
    let listener = load(&Options {
        allowed_identities: patterns.iter().map(ToString::to_string).collect(),
        ..ca.issue().options()
    });
    let mut pair = Pair::new(&load(dialer), &listener);
    pair.exchange();
    pair.listener.kind().cloned()
}

/// Issues a node certificate whose subjectAltName extension contains the DER elements `names`.
fn with_raw_names(ca: &Ca, names: &[u8]) -> Node {
    ca.issue_with(|params| {
        params.subject_alt_names = Vec::new();
        params.custom_extensions = vec![CustomExtension::from_oid_content(
            ALTERNATIVE_NAMES,
            sequence(&[names]),
        )];
    })
}

#[test]
fn identity_deny_list_makes_a_client_certificate_mandatory() {
    let ca = Ca::new("ca");
    let anonymous = dialer_options(ca.trust());
    let wanted = Some(ErrorKind::ClientCertificateRequired);
    assert_eq!(rejection(&ca, &["!localhost"], &anonymous), wanted);
    assert_eq!(rejection(&ca, &[], &anonymous), None);
    let refused = Some(ErrorKind::IdentityNotAllowed);
    let denied = ca.issue().options();
    assert_eq!(rejection(&ca, &["!localhost"], &denied), refused);
    assert_eq!(rejection(&ca, &["!a.example"], &denied), None);
}

#[test]
fn deny_list_forbids_unauthenticated_peers() {
    let with = |patterns: &[&str]| {
        load(&Options {
            allowed_identities: patterns.iter().map(ToString::to_string).collect(),
            ..Ca::new("ca").issue().options()
        })
    };
    assert!(with(&[]).admits_unauthenticated());
    assert!(!with(&["!a.example"]).admits_unauthenticated());
}

#[test]
fn identity_rules_apply_despite_an_unreadable_alternative_name() {
    let ca = Ca::new("ca");
    for unreadable in [
        element(X400, &sequence(&[])),
        element(MAIL, b"\xe9@example"),
        element(DNS, b"\xe9.example"),
        element(0x88, &[42, 3]),
    ] {
        let names = [element(DNS, b"a.example"), unreadable].concat();
        let node = with_raw_names(&ca, &names).options();
        let refused = Some(ErrorKind::IdentityNotAllowed);
        assert_eq!(rejection(&ca, &["!a.example"], &node), refused);
        assert_eq!(rejection(&ca, &["a.example"], &node), None);
    }
}

/// A malformed subjectAltName could hide a name that `allowed_identities` denies.
#[test]
fn malformed_subject_alt_name_extension_is_refused() {
    let ca = Ca::new("ca");
    let broken = [element(DNS, b"a.example"), vec![DNS, 9]].concat();
    let node = with_raw_names(&ca, &broken);
    chains::assert_refused(&ca, &node, &ErrorKind::BadCertificate);
}

#[test]
fn issuer_without_key_cert_sign_is_untrusted() {
    let without = |params: &mut CertificateParams| {
        params.key_usages = vec![KeyUsagePurpose::CrlSign];
    };
    let malformed = |params: &mut CertificateParams| {
        let junk = CustomExtension::from_oid_content(KEY_USAGE, vec![4, 0]);
        params.custom_extensions = vec![junk];
    };
    let root = Ca::new("root");
    for middle in [
        root.intermediate("middle", without),
        root.intermediate("middle", malformed),
    ] {
        for profile in [Profile::Standard, Profile::Zeebe] {
            let verifier = Options {
                profile,
                ..dialer_options(root.trust())
            };
            assert_eq!(
                client_rejection(&verifier, &middle),
                Some(ErrorKind::UntrustedIssuer)
            );
        }
        // A CA that may not sign certificates is also rejected when it is the trust anchor.
        let verifier = dialer_options(middle.trust());
        assert_eq!(
            client_rejection(&verifier, &middle),
            Some(ErrorKind::UntrustedIssuer)
        );
    }
    let valid = root.intermediate("middle", |_| {});
    assert_eq!(
        client_rejection(&dialer_options(root.trust()), &valid),
        None
    );
}

/// The error that a client raises for a server certificate from `issuer`.
fn client_rejection(dialer: &Options, issuer: &Ca) -> Option<ErrorKind> {
    let mut pair = Pair::new(&load(dialer), &issuer.issue().material());
    pair.exchange();
    pair.dialer.kind().cloned()
}
