//! Certificate profiles and `allowed_identities`, in both TLS roles.

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose as Usage, KeyUsagePurpose, SanType};
use ztransport_tls::{ClientAuth, ErrorKind, Material, Options, Profile};

use crate::pair::Pair;
use crate::pki::{Ca, Node, bytes, dialer_options, load};

/// Runs two handshakes between nodes with the options `verifying` and `subject`, with the verifier
/// first as client and then as server. Returns the errors of the verifier and of its peer for each.
fn outcomes(verifying: &Options, subject: &Options) -> [(Option<ErrorKind>, Option<ErrorKind>); 2] {
    let (verifying, subject) = (load(verifying), load(subject));
    let mut dialling = Pair::new(&verifying, &subject);
    let mut listening = Pair::new(&subject, &verifying);
    dialling.exchange();
    listening.exchange();
    [
        (
            dialling.dialer.kind().cloned(),
            dialling.listener.kind().cloned(),
        ),
        (
            listening.listener.kind().cloned(),
            listening.dialer.kind().cloned(),
        ),
    ]
}

fn mutual_tls(ca: &Ca, profile: Profile, node: &Node) -> Options {
    Options {
        trust: vec![ca.trust()],
        client_auth: ClientAuth::Required,
        profile,
        // The SPIFFE tests give the other peer the Zeebe profile. That peer must accept a SPIFFE
        // certificate, which has no host names.
        verify_hostname: profile != Profile::Zeebe,
        ..node.options()
    }
}

fn assert_outcome(verifying: &Options, subject: &Options, expected: Option<&ErrorKind>) {
    for (detected, alerted) in outcomes(verifying, subject) {
        assert_eq!(detected.as_ref(), expected);
        assert_eq!(alerted.as_ref(), expected);
    }
}

fn strict(params: &mut CertificateParams) {
    params.extended_key_usages = vec![Usage::ServerAuth, Usage::ClientAuth];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
}

fn svid(uris: &[&str]) -> impl FnOnce(&mut CertificateParams) {
    let names = uris
        .iter()
        .map(|uri| SanType::URI((*uri).try_into().unwrap()));
    let names: Vec<_> = names.collect();
    |params| {
        strict(params);
        params.subject_alt_names = names;
    }
}

#[test]
fn only_the_strict_profile_requires_key_usage_and_extended_key_usage() {
    let ca = Ca::new("ca");
    let verifier = ca.issue_with(strict);
    let without_signature = ca.issue_with(|params| {
        strict(params);
        params.key_usages = vec![KeyUsagePurpose::KeyEncipherment];
    });
    let without_purpose = ca.issue_with(|params| {
        strict(params);
        params.extended_key_usages = Vec::new();
    });
    for loose in [ca.issue(), without_signature, without_purpose] {
        let subject = mutual_tls(&ca, Profile::Standard, &loose);
        let wrong = Some(&ErrorKind::WrongKeyUsage);
        assert_outcome(
            &mutual_tls(&ca, Profile::Strict, &verifier),
            &subject,
            wrong,
        );
        assert_outcome(
            &mutual_tls(&ca, Profile::Standard, &verifier),
            &subject,
            None,
        );
    }
    let valid = mutual_tls(&ca, Profile::Strict, &ca.issue_with(strict));
    assert_outcome(&mutual_tls(&ca, Profile::Strict, &verifier), &valid, None);
}

#[test]
fn strict_profile_checks_its_own_leaf_and_requires_explicit_trust() {
    let ca = Ca::new("ca");
    let loose = mutual_tls(&ca, Profile::Strict, &ca.issue());
    assert!(reason(&loose).contains("extended key usage"));
    let chain = Options {
        profile: Profile::Strict,
        ..ca.issue_with(strict).options()
    };
    assert!(reason(&chain).contains("authorities to be named"));
}

fn reason(options: &Options) -> String {
    Material::load(options).unwrap_err().to_string()
}

#[test]
fn allowed_identities_apply_to_both_clients_and_servers() {
    let ca = Ca::new("ca");
    let subject = mutual_tls(&ca, Profile::Standard, &ca.issue());
    let verifier = |patterns: &[&str]| Options {
        allowed_identities: patterns.iter().map(ToString::to_string).collect(),
        ..mutual_tls(&ca, Profile::Standard, &ca.issue())
    };
    let outside = Some(&ErrorKind::IdentityNotAllowed);
    assert_outcome(&verifier(&["localhost"]), &subject, None);
    assert_outcome(&verifier(&["127.0.0.*"]), &subject, None);
    assert_outcome(&verifier(&["*.example"]), &subject, outside);
    assert_outcome(&verifier(&["!localhost"]), &subject, outside);
    assert_outcome(&verifier(&["localhost", "!127.0.0.1"]), &subject, outside);
    let text = {
        let mut pair = Pair::new(&load(&verifier(&["*.example"])), &load(&subject));
        pair.exchange();
        pair.dialer.error.unwrap().to_string()
    };
    assert!(text.contains("localhost, 127.0.0.1"), "{text}");
}

/// A client without a certificate cannot match `allowed_identities`, so that option overrides
/// `client_auth`.
#[test]
fn allowed_identities_make_a_client_certificate_mandatory() {
    let ca = Ca::new("ca");
    let listener = load(&Options {
        allowed_identities: vec!["localhost".to_owned()],
        ..ca.issue().options()
    });
    let mut pair = Pair::new(&load(&dialer_options(ca.trust())), &listener);
    pair.exchange();
    let expected = Some(&ErrorKind::ClientCertificateRequired);
    assert_eq!(
        (pair.listener.kind(), pair.dialer.kind()),
        (expected, expected)
    );
}

#[test]
fn spiffe_profile_requires_exactly_one_id_in_its_trust_domain() {
    let ca = Ca::new("ca");
    let verifier = ca.issue_with(svid(&["spiffe://ours/verifier"]));
    let verifier = mutual_tls(&ca, Profile::Spiffe, &verifier);
    let subject = |uris: &[&str]| {
        let node = ca.issue_with(svid(uris));
        mutual_tls(&ca, Profile::Zeebe, &node)
    };
    assert_outcome(&verifier, &subject(&["spiffe://ours/other"]), None);
    let outside = Some(&ErrorKind::IdentityNotAllowed);
    for uris in [
        &["spiffe://away/other"][..],
        &["spiffe://ours"],
        &["spiffe://ours/a", "spiffe://ours/b"],
        &["https://ours/a"],
    ] {
        assert_outcome(&verifier, &subject(uris), outside);
    }
    let without_id = mutual_tls(&ca, Profile::Zeebe, &ca.issue_with(strict));
    assert_outcome(&verifier, &without_id, outside);
    let named = Options {
        allowed_identities: vec!["spiffe://away/**".to_owned()],
        ..verifier
    };
    assert_outcome(&named, &subject(&["spiffe://away/other"]), None);
}

#[test]
fn spiffe_profile_refuses_a_leaf_with_key_cert_sign_and_needs_a_trust_domain() {
    let ca = Ca::new("ca");
    let verifier = ca.issue_with(svid(&["spiffe://ours/verifier"]));
    let verifier = mutual_tls(&ca, Profile::Spiffe, &verifier);
    let signing = ca.issue_with(|params| {
        svid(&["spiffe://ours/other"])(params);
        params.key_usages.push(KeyUsagePurpose::KeyCertSign);
    });
    let subject = mutual_tls(&ca, Profile::Zeebe, &signing);
    assert_outcome(&verifier, &subject, Some(&ErrorKind::WrongKeyUsage));
    let without_id = Options {
        profile: Profile::Spiffe,
        ..dialer_options(ca.trust())
    };
    assert!(reason(&without_id).contains("trust domain"));
}

/// webpki does not check a trust anchor's validity period, so this crate must.
#[test]
fn leaf_of_an_expired_ca_is_refused() {
    let node = Node::self_signed(true, crate::pki::expired);
    let forged = node.forge();
    let verifier = Ca::new("verifier").issue();
    let verifying = load(&Options {
        trust: vec![ztransport_tls::TrustSource::Source(bytes(&node.leaf))],
        ..verifier.options()
    });
    let forged = Node {
        chain: forged.leaf.clone(),
        ..forged
    };
    let mut pair = Pair::new(&verifying, &forged.material());
    pair.exchange();
    assert_eq!(pair.dialer.kind(), Some(&ErrorKind::CertificateExpired));
}
