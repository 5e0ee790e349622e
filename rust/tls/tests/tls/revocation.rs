//! Revoked certificates, and expired, forged or scoped CRLs.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rcgen::{
    CertificateParams, CertificateRevocationListParams, CrlDistributionPoint,
    CrlIssuingDistributionPoint, KeyIdMethod, RevokedCertParams, SerialNumber, date_time_ymd,
};
use ztransport_tls::{ClientAuth, ErrorKind, Material, Options, Profile, Source};

use crate::craft;
use crate::pair::Pair;
use crate::pki::{Ca, Node, load, manual_clock};

/// The serial number that the test CRLs revoke. Its top bit is set, so its DER encoding has a
/// leading zero byte.
pub(crate) const REVOKED: &[u8] = &[0x81, 2, 3];
pub(crate) const GOOD: &[u8] = &[0x82, 2, 3];

pub(crate) fn serial(number: &'static [u8]) -> impl FnOnce(&mut CertificateParams) {
    |params| params.serial_number = Some(SerialNumber::from_slice(number))
}

fn crl(years: (i32, i32)) -> CertificateRevocationListParams {
    CertificateRevocationListParams {
        this_update: date_time_ymd(years.0, 1, 1),
        next_update: date_time_ymd(years.1, 1, 1),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SerialNumber::from_slice(REVOKED),
            revocation_time: date_time_ymd(2001, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    }
}

pub(crate) fn current() -> CertificateRevocationListParams {
    crl((2001, 3000))
}

fn verifying(node: &Node, crls: Vec<Source>) -> Options {
    Options {
        client_auth: ClientAuth::Required,
        revocation_lists: crls,
        ..node.options()
    }
}

/// Runs handshakes between `verifier` and `subject`, in both TLS roles. Asserts that the verifier
/// fails with the error `detected`, and that its alert makes the subject fail with `alerted`.
fn assert_outcome(
    verifier: &Options,
    subject: &Node,
    detected: Option<&ErrorKind>,
    alerted: Option<&ErrorKind>,
) {
    let (verifier, subject) = (load(verifier), subject.material());
    let mut dialling = Pair::new(&verifier, &subject);
    dialling.exchange();
    assert_eq!(
        (dialling.dialer.kind(), dialling.listener.kind()),
        (detected, alerted)
    );
    let mut listening = Pair::new(&subject, &verifier);
    listening.exchange();
    assert_eq!(
        (listening.listener.kind(), listening.dialer.kind()),
        (detected, alerted)
    );
}

#[test]
fn revoked_leaf_is_refused_with_a_certificate_revoked_alert() {
    let ca = Ca::new("ca");
    let verifier = verifying(&ca.issue_with(serial(GOOD)), vec![ca.revoke(&current())]);
    let revoked = Some(&ErrorKind::CertificateRevoked);
    assert_outcome(&verifier, &ca.issue_with(serial(REVOKED)), revoked, revoked);
    assert_outcome(&verifier, &ca.issue_with(serial(GOOD)), None, None);
}

#[test]
fn revoked_leaf_is_refused_even_if_pinned() {
    let ca = Ca::new("ca");
    let known = ca.issue_with(serial(REVOKED));
    let mut verifier = verifying(&ca.issue(), vec![ca.revoke(&current())]);
    let trust = format!("{}{}", known.leaf, ca.pem());
    verifier.trust = vec![ztransport_tls::TrustSource::Source(crate::pki::bytes(
        &trust,
    ))];
    let revoked = Some(&ErrorKind::CertificateRevoked);
    assert_outcome(&verifier, &known, revoked, revoked);
}

#[test]
fn leaf_that_no_crl_covers_is_refused() {
    let (ca, other) = (Ca::new("ca"), Ca::new("other"));
    let verifier = verifying(&ca.issue(), vec![other.revoke(&current())]);
    let material = load(&verifier);
    assert!(material.warnings()[0].contains("no revocation list of the trusted CA CN=ca,"));
    let (unknown, alerted) = (ErrorKind::BadCertificate, ErrorKind::BadCertificate);
    assert_outcome(
        &verifier,
        &ca.issue_with(serial(GOOD)),
        Some(&unknown),
        Some(&alerted),
    );
}

#[test]
fn leaf_of_a_revoked_intermediate_is_refused() {
    let root = Ca::new("root");
    let good = root.intermediate("good", serial(GOOD));
    let bad = root.intermediate("bad", serial(REVOKED));
    let of = |issuer: &Ca| issuer.revoke(&current());
    let mut verifier = verifying(&root.issue(), vec![of(&root), of(&good), of(&bad)]);
    verifier.trust = vec![root.trust()];
    let revoked = Some(&ErrorKind::CertificateRevoked);
    let trusting = |issuer: &Ca, expected| {
        let node = issuer.issue_with(serial(GOOD));
        let subject = load(&Options {
            trust: vec![root.trust()],
            ..node.options()
        });
        let mut pair = Pair::new(&load(&verifier), &subject);
        pair.exchange();
        assert_eq!(
            (pair.dialer.kind(), pair.listener.kind()),
            (expected, expected)
        );
    };
    trusting(&good, None);
    trusting(&bad, revoked);
}

/// A CRL that was current at load time can expire while the node runs.
#[test]
fn handshake_fails_once_the_crl_has_expired() {
    let ca = Ca::new("ca");
    let mut old = ca.issue_with(serial(GOOD));
    old.chain = craft::version_1(&old.leaf, ca.key()) + &ca.pem();
    for (subject, profile) in [
        (ca.issue_with(serial(GOOD)), Profile::Standard),
        (old, Profile::Zeebe),
    ] {
        let (clock, now) = manual_clock(1_000_000_000);
        let mut verifier = verifying(&ca.issue(), vec![ca.revoke(&crl((2001, 2002)))]);
        (verifier.clock, verifier.profile) = (clock, profile);
        let material = load(&verifier);
        let subject = load(&Options {
            profile,
            ..subject.options()
        });
        Pair::established(&material, &subject);
        now.store(1_100_000_000, Ordering::Relaxed);
        let mut pair = Pair::new(&material, &subject);
        pair.exchange();
        let error = pair.dialer.error.unwrap();
        assert_eq!(*error.kind(), ErrorKind::BadCertificate);
        assert!(error.to_string().contains("out of date"), "{error}");
    }
}

#[test]
fn version_1_leaf_is_admitted_wherever_its_reissued_root_is_in_trust() {
    let new = Ca::new("ca");
    let old = new.renewed("ca", |params| {
        params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    });
    let leaf = craft::version_1(&new.issue_with(serial(GOOD)).leaf, new.key());
    let chain = [pem::parse(leaf).unwrap().into_contents()];
    for trust in [[&old, &new], [&new, &old]] {
        let material = load(&Options {
            profile: Profile::Zeebe,
            trust: trust.map(Ca::trust).into(),
            revocation_lists: vec![new.revoke(&current())],
            ..Options::default()
        });
        assert_eq!(material.verify_chain(&chain), Ok(()));
    }
}

#[test]
fn expired_crl_in_force_holds_back_no_reload_and_still_refuses_its_leaves() {
    let (ca, retired) = (Ca::new("ca"), Ca::new("retired"));
    let (clock, now) = manual_clock(1_000_000_000);
    let mut options = verifying(&ca.issue(), vec![retired.revoke(&crl((2001, 2002)))]);
    (options.clock, options.trust) = (clock, vec![ca.trust(), retired.trust()]);
    let in_force = load(&options);
    now.store(1_100_000_000, Ordering::Relaxed);
    options.revocation_lists.push(ca.revoke(&current()));
    assert!(Material::load(&options).is_err());
    let next = Material::load_after(&options, Some(&in_force)).unwrap();
    let verify = |issuer: &Ca, number| {
        let leaf = pem::parse(issuer.issue_with(serial(number)).leaf).unwrap();
        next.verify_chain(&[leaf.into_contents()])
            .map_err(|error| error.to_string())
    };
    assert_eq!(verify(&ca, GOOD), Ok(()));
    assert!(verify(&ca, REVOKED).unwrap_err().contains("was revoked"));
    assert!(
        verify(&retired, GOOD)
            .unwrap_err()
            .contains("CN=retired is out of date")
    );
}

#[test]
fn only_the_newest_crl_of_a_ca_has_its_expiry_reported() {
    let ca = Ca::new("ca");
    let end_of = |crls: &[(i32, i32)]| {
        let crls = crls.iter().map(|years| ca.revoke(&crl(*years))).collect();
        let periods = load(&verifying(&ca.issue(), crls)).crl_periods();
        periods.iter().map(|period| period.end).collect::<Vec<_>>()
    };
    let expected = date_time_ymd(3000, 1, 1).unix_timestamp().unsigned_abs();
    assert_eq!(end_of(&[(2001, 2999), (2002, 3000)]), [expected]);
}

#[test]
fn expired_forged_or_malformed_crls_fail_to_load() {
    let (ca, same_name) = (Ca::new("ca"), Ca::new("ca"));
    let node = ca.issue();
    for (source, words) in [
        (ca.revoke(&crl((2001, 2002))), "expired at"),
        (same_name.revoke(&current()), "did not sign"),
        (crate::pki::bytes(&node.leaf), "no PEM section X509 CRL"),
        (Source::Bytes(vec![0x30, 0]), "malformed"),
    ] {
        let error = Material::load(&verifying(&node, vec![source])).unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
        assert!(error.to_string().starts_with("crl_paths"), "{error}");
    }
}

/// A CRL with an issuing distribution point covers the certificates that list that point's URI,
/// even if they also list other URIs.
#[test]
fn scoped_crl_covers_only_certificates_with_its_distribution_point() {
    const POINTS: [&str; 3] = [
        "http://a.example/1",
        "http://a.example/2",
        "http://b.example",
    ];
    let ca = Ca::new("ca");
    let naming = |number, points: &[&str]| {
        let uris = points.iter().map(|point| (*point).to_owned()).collect();
        ca.issue_with(|params| {
            serial(number)(params);
            params.crl_distribution_points = vec![CrlDistributionPoint { uris }];
        })
    };
    let mut scoped = current();
    scoped.issuing_distribution_point = Some(CrlIssuingDistributionPoint {
        distribution_point: CrlDistributionPoint {
            uris: vec![POINTS[1].to_owned()],
        },
        scope: None,
    });
    let verifier = verifying(&naming(GOOD, &POINTS), vec![ca.revoke(&scoped)]);
    let revoked = Some(&ErrorKind::CertificateRevoked);
    assert_outcome(&verifier, &naming(REVOKED, &POINTS), revoked, revoked);
    assert_outcome(&verifier, &naming(GOOD, &POINTS), None, None);
    let unknown = Some(&ErrorKind::BadCertificate);
    for number in [GOOD, REVOKED] {
        assert_outcome(&verifier, &naming(number, &POINTS[2..]), unknown, unknown);
    }
    let leaf = pem::parse(naming(GOOD, &POINTS[2..]).leaf).unwrap();
    let error = load(&verifier).verify_chain(&[leaf.into_contents()]);
    assert!(
        error
            .unwrap_err()
            .cause()
            .contains("CN=ca cover only other")
    );
}

#[test]
fn established_connections_keep_no_crls_in_memory() {
    let ca = Ca::new("ca");
    let material = load(&verifying(&ca.issue(), vec![ca.revoke(&current())]));
    let _pair = Pair::established(&material, &material);
    assert_eq!(Arc::strong_count(&material), 1);
}

#[test]
fn after_a_failed_reload_the_successor_of_an_expired_crl_needs_the_new_trust() {
    let (ca, other) = (Ca::new("ca"), Ca::new("other"));
    let path = std::env::temp_dir().join(format!("ztransport-{}.crl", std::process::id()));
    let publish = |years| {
        let Source::Bytes(bytes) = &ca.revoke(&crl(years)) else {
            unreachable!()
        };
        std::fs::write(&path, bytes).unwrap();
    };
    let (clock, now) = manual_clock(1_000_000_000);
    publish((2000, 2002));
    let in_force = load(&Options {
        clock,
        ..verifying(&ca.issue(), vec![Source::Path(path.clone())])
    });
    publish((2001, 3000));
    let chain = [pem::parse(ca.issue().leaf).unwrap().into_contents()];
    let admits = |trusted: &Ca| {
        let options = Options {
            trust: vec![trusted.trust()],
            ..Options::default()
        };
        let next = in_force.with_new_crls(|| Some(options)).unwrap().unwrap();
        next.verify_chain(&chain).is_ok()
    };
    assert!(admits(&other));
    now.store(1_100_000_000, Ordering::Relaxed);
    assert!(admits(&ca) && !admits(&other));
    std::fs::remove_file(&path).unwrap();
}
