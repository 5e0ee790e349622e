//! Security regressions in names and other extensions of certificates.

use rcgen::{CertificateParams, CustomExtension, KeyUsagePurpose};
use ztransport_tls::{ErrorKind, Options, Profile};

use crate::authority::{Authority, Node, dialer_options, load};
use crate::chains;
use crate::craft::{element, sequence};
use crate::pair::Pair;

const ALTERNATIVE_NAMES: &[u64] = &[2, 5, 29, 17];
const KEY_USAGE: &[u64] = &[2, 5, 29, 15];
const DNS: u8 = 0x82;
const MAIL: u8 = 0x81;
const X400: u8 = 0xa3;

/// What a listener with these identities says of a dialer.
fn verdict(authority: &Authority, patterns: &[&str], dialer: &Options) -> Option<ErrorKind> {
    let listener = load(&Options {
        allowed_identities: patterns.iter().map(ToString::to_string).collect(),
        ..authority.issue().options()
    });
    let mut pair = Pair::new(&load(dialer), &listener);
    pair.exchange();
    pair.listener.kind().cloned()
}

/// A node with alternative names as they are encoded.
fn named(authority: &Authority, names: &[u8]) -> Node {
    authority.issue_with(|params| {
        params.subject_alt_names = Vec::new();
        params.custom_extensions = vec![CustomExtension::from_oid_content(
            ALTERNATIVE_NAMES,
            sequence(&[names]),
        )];
    })
}

#[test]
fn a_list_of_denials_let_a_denied_node_in_that_showed_no_certificate() {
    let authority = Authority::new("ca");
    let silent = dialer_options(authority.trust());
    let wanted = Some(ErrorKind::ClientCertificateRequired);
    assert_eq!(verdict(&authority, &["!localhost"], &silent), wanted);
    assert_eq!(verdict(&authority, &[], &silent), None);
    let refused = Some(ErrorKind::IdentityNotAllowed);
    let denied = authority.issue().options();
    assert_eq!(verdict(&authority, &["!localhost"], &denied), refused);
    assert_eq!(verdict(&authority, &["!a.example"], &denied), None);
}

#[test]
fn a_list_of_denials_let_a_denied_node_in_that_spoke_plaintext() {
    let with = |patterns: &[&str]| {
        load(&Options {
            allowed_identities: patterns.iter().map(ToString::to_string).collect(),
            ..Authority::new("ca").issue().options()
        })
    };
    assert!(with(&[]).admits_unproven());
    assert!(!with(&["!a.example"]).admits_unproven());
}

#[test]
fn a_name_that_could_not_be_read_hid_the_others() {
    let authority = Authority::new("ca");
    for beside in [
        element(X400, &sequence(&[])),
        element(MAIL, b"\xe9@example"),
        element(DNS, b"\xe9.example"),
        element(0x88, &[42, 3]),
    ] {
        let names = [element(DNS, b"a.example"), beside].concat();
        let node = named(&authority, &names).options();
        let refused = Some(ErrorKind::IdentityNotAllowed);
        assert_eq!(verdict(&authority, &["!a.example"], &node), refused);
        assert_eq!(verdict(&authority, &["a.example"], &node), None);
    }
}

/// It may hold any name, a denied one too.
#[test]
fn names_that_do_not_parse_passed_for_none() {
    let authority = Authority::new("ca");
    let broken = [element(DNS, b"a.example"), vec![DNS, 9]].concat();
    let node = named(&authority, &broken);
    chains::assert_refused(&authority, &node, &ErrorKind::BadCertificate);
}

#[test]
fn an_authority_that_may_not_sign_certificates_signed_one() {
    let without = |params: &mut CertificateParams| {
        params.key_usages = vec![KeyUsagePurpose::CrlSign];
    };
    let malformed = |params: &mut CertificateParams| {
        let junk = CustomExtension::from_oid_content(KEY_USAGE, vec![4, 0]);
        params.custom_extensions = vec![junk];
    };
    let root = Authority::new("root");
    for middle in [
        root.intermediate("middle", without),
        root.intermediate("middle", malformed),
    ] {
        for profile in [Profile::Standard, Profile::Zeebe] {
            let judge = Options {
                profile,
                ..dialer_options(root.trust())
            };
            assert_eq!(judged(&judge, &middle), Some(ErrorKind::UntrustedIssuer));
        }
        // As an anchor it is no better.
        let judge = dialer_options(middle.trust());
        assert_eq!(judged(&judge, &middle), Some(ErrorKind::UntrustedIssuer));
    }
    let sound = root.intermediate("middle", |_| {});
    assert_eq!(judged(&dialer_options(root.trust()), &sound), None);
}

/// What a dialer says of a node of `issuer`.
fn judged(dialer: &Options, issuer: &Authority) -> Option<ErrorKind> {
    let mut pair = Pair::new(&load(dialer), &issuer.issue().material());
    pair.exchange();
    pair.dialer.kind().cloned()
}
