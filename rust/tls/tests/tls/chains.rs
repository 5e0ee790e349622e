//! Chains that reach no trusted CA, oversized chains, and leaves issued for another purpose.

use rcgen::{CustomExtension, ExtendedKeyUsagePurpose as Usage, GeneralSubtree, NameConstraints};
use ztransport_tls::{
    CHAIN_CERTIFICATES_MAX, CHAIN_NAMESAKES_MAX, ClientAuth, ErrorKind, Filter, Options,
};

use crate::pair::Pair;
use crate::peer;
use crate::pki::{Ca, Node, dialer_options, dns, load};

/// A chain size above rustls' limit of 64 KiB per handshake message.
const LONG_CHAIN_BYTES: usize = 100_000;
/// The number of CAs with the same subject in a chain that is meant to make the search for a
/// certification path expensive.
const SAME_NAME_CAS: usize = 24;

fn mutual_tls(ca: &Ca, node: &Node) -> Options {
    Options {
        trust: vec![ca.trust()],
        client_auth: ClientAuth::Required,
        ..node.options()
    }
}

/// The errors that a node trusting `ca` raises for `presented`, as client and as server.
fn rejections(ca: &Ca, presented: &Node) -> [Option<ErrorKind>; 2] {
    let verifier = load(&mutual_tls(ca, &ca.issue()));
    let mut dialer = Filter::dial(&verifier, "localhost").unwrap();
    let mut listener = peer::listen(presented, presented, &[b"zt/1"]).into();
    let (dialled, _) = peer::exchange(&mut dialer, &mut Vec::new(), &mut listener);
    let mut listener = Filter::accept(&verifier);
    let config = peer::client_config_presenting(ca, presented, presented);
    let mut dialer = peer::dial(config).into();
    let (dialling, _) = peer::exchange(&mut listener, &mut Vec::new(), &mut dialer);
    [dialled, dialling].map(|error| error.map(|error| error.kind().clone()))
}

pub(crate) fn assert_refused(ca: &Ca, presented: &Node, expected: &ErrorKind) {
    for rejection in rejections(ca, presented) {
        assert_eq!(rejection.as_ref(), Some(expected));
    }
}

#[test]
fn self_signed_leaf_is_untrusted() {
    let ca = Ca::new("ca");
    for is_ca in [false, true] {
        let presented = Node::self_signed(is_ca, |_| {});
        let rejections = rejections(&ca, &presented);
        assert!(rejections.iter().all(Option::is_some), "{rejections:?}");
    }
    let presented = Node::self_signed(false, |_| {});
    assert_refused(&ca, &presented, &ErrorKind::UntrustedIssuer);
}

#[test]
fn chain_without_its_intermediate_fails_as_untrusted_issuer() {
    let root = Ca::new("root");
    let middle = root.intermediate("middle", |_| {});
    let mut presented = middle.issue();
    assert_eq!(rejections(&root, &presented), [None, None]);
    presented.chain.clone_from(&presented.leaf);
    assert_refused(&root, &presented, &ErrorKind::UntrustedIssuer);
}

#[test]
fn a_chain_of_100_kilobytes_is_refused() {
    let ca = Ca::new("ca");
    let mut presented = ca.issue();
    let unrelated = Ca::new("unrelated").pem();
    let der_bytes = pem::parse(&unrelated).unwrap().contents().len();
    presented.chain += &unrelated.repeat(LONG_CHAIN_BYTES.div_ceil(der_bytes));
    let rejections = rejections(&ca, &presented);
    assert!(rejections.iter().all(Option::is_some), "{rejections:?}");
}

/// CAs with the same subject could all have issued each other, so the number of certification paths
/// to try explodes. tests/stress/abuse measures the time that such a chain costs.
#[test]
fn chain_of_many_cas_with_one_subject_is_refused() {
    let root = Ca::new("root");
    let mut same_name_cas = vec![Ca::new("same name")];
    for _ in 1..SAME_NAME_CAS {
        same_name_cas.push(same_name_cas[0].intermediate("same name", |_| {}));
    }
    let mut presented = same_name_cas[SAME_NAME_CAS - 1].issue();
    presented.chain = presented.leaf.clone();
    for same_name in &same_name_cas {
        presented.chain += &same_name.pem();
    }
    for rejection in rejections(&root, &presented) {
        let kind = rejection.expect("the handshake must fail");
        assert!(
            matches!(kind, ErrorKind::UntrustedIssuer | ErrorKind::BadCertificate),
            "{kind:?}"
        );
    }
}

/// Tests the limits on chain length and on repeated subjects one below, at and one above their
/// values.
#[test]
fn chain_length_and_repeated_subject_limits_are_exact() {
    let root = Ca::new("root");
    let with = |others: usize, same_name_cas: usize| {
        let mut presented = root.issue();
        presented.chain.clone_from(&presented.leaf);
        for number in 0..others {
            presented.chain += &Ca::new(&format!("other {number}")).pem();
        }
        for _ in 0..same_name_cas {
            presented.chain += &Ca::new("same name").pem();
        }
        rejections(&root, &presented)
    };
    let refused = || {
        [
            Some(ErrorKind::BadCertificate),
            Some(ErrorKind::BadCertificate),
        ]
    };
    let others = CHAIN_CERTIFICATES_MAX - 1;
    assert_eq!(with(others - 1, 0), [None, None]);
    assert_eq!(with(others, 0), [None, None]);
    assert_eq!(with(others + 1, 0), refused());
    assert_eq!(with(0, CHAIN_NAMESAKES_MAX - 1), [None, None]);
    assert_eq!(with(0, CHAIN_NAMESAKES_MAX), [None, None]);
    assert_eq!(with(0, CHAIN_NAMESAKES_MAX + 1), refused());
}

#[test]
fn leaf_whose_only_purpose_is_any_extended_key_usage_is_refused() {
    let ca = Ca::new("ca");
    let presented = ca.issue_with(|params| params.extended_key_usages = vec![Usage::Any]);
    assert_refused(&ca, &presented, &ErrorKind::WrongKeyUsage);
}

#[test]
fn ca_certificate_is_refused_as_a_leaf() {
    let root = Ca::new("root");
    let presented = root.intermediate("middle", |_| {}).as_node();
    assert_refused(&root, &presented, &ErrorKind::WrongKeyUsage);
}

#[test]
fn name_constrained_ca_is_trusted_only_for_permitted_names() {
    let root = Ca::new("root");
    let limited = root.intermediate("limited", |params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("example.org".into())],
            excluded_subtrees: Vec::new(),
        });
    });
    assert_refused(&root, &limited.issue(), &ErrorKind::BadCertificate);
    let inside = limited.issue_with(|params| params.subject_alt_names = vec![dns("a.example.org")]);
    let verifier = load(&mutual_tls(&root, &root.issue()));
    let mut pair = Pair::to_host(
        &verifier,
        &load(&mutual_tls(&root, &inside)),
        "a.example.org",
    );
    pair.exchange();
    pair.assert_established();
}

/// The client's and the server's error messages when a server presents `presented`.
fn error_texts(ca: &Ca, presented: &Node) -> [String; 2] {
    let mut pair = Pair::new(&load(&dialer_options(ca.trust())), &presented.material());
    pair.exchange();
    [pair.dialer, pair.listener].map(|end| end.error.unwrap().to_string())
}

#[test]
fn unsupported_extension_is_named_in_client_and_server_errors_and_in_a_load_warning() {
    let policies = |params: &mut rcgen::CertificateParams| {
        let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, 36], vec![0x30, 0]);
        extension.set_criticality(true);
        params.custom_extensions = vec![extension];
    };
    let subjects = |params: &mut rcgen::CertificateParams| {
        let name = GeneralSubtree::DirectoryName(params.distinguished_name.clone());
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![name],
            excluded_subtrees: Vec::new(),
        });
    };
    for (change, word) in [
        (policies as fn(&mut _), "policyConstraints"),
        (subjects, "name constraints for subjects"),
    ] {
        let root = Ca::new("root");
        let middle = root.intermediate("middle", change);
        let presented = middle.issue();
        for text in error_texts(&root, &presented) {
            assert!(text.contains(word) && text.contains("CN=middle"), "{text}");
        }
        let material = presented.material();
        let warned = material.warnings().iter().any(|text| text.contains(word));
        assert!(warned, "{:?}", material.warnings());
        // The remedy that the error suggests works: trusting the intermediate instead of its root.
        if word == "policyConstraints" {
            Pair::established(&load(&dialer_options(middle.trust())), &material);
        }
    }
}

#[test]
fn name_constraint_violation_is_named_in_the_error() {
    let root = Ca::new("root");
    let middle = root.intermediate("middle", |params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("a.example".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    });
    let [text, _] = error_texts(&root, &middle.issue());
    assert!(text.contains("outside the name constraints"), "{text}");
}

#[test]
fn missing_intermediate_is_named_in_the_error() {
    let root = Ca::new("root");
    let mut presented = root.intermediate("middle", |_| {}).issue();
    presented.chain.clone_from(&presented.leaf);
    let [text, _] = error_texts(&root, &presented);
    assert!(
        text.contains("CN=middle, which is neither trusted"),
        "{text}"
    );
    assert!(text.contains("to the chain"), "{text}");
}
