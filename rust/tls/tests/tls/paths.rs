//! Certification paths through trusted intermediates, renewed CAs and unused certificates.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rcgen::{BasicConstraints, CertificateParams, GeneralSubtree, IsCa, NameConstraints};
use ztransport_tls::{ErrorKind, Material, Options, Profile, Source, TrustSource};

use crate::craft;
use crate::pair::Pair;
use crate::pki::{Ca, Node, bytes, dialer_options, expired, load, manual_clock};
use crate::revocation::{GOOD, REVOKED, current, serial};

/// A client that trusts `cas`, in this order, and has a CRL from each of `crl_issuers`.
fn trusting(cas: &[&Ca], crl_issuers: &[&Ca]) -> Arc<Material> {
    let trust: String = cas.iter().map(|one| one.pem()).collect();
    load(&Options {
        revocation_lists: crl_issuers
            .iter()
            .map(|one| one.revoke(&current()))
            .collect(),
        ..dialer_options(TrustSource::Source(bytes(&trust)))
    })
}

/// The error that `dialer` raises for the server `node`, if any.
fn rejection(dialer: &Arc<Material>, node: &Node) -> Option<ErrorKind> {
    let mut pair = Pair::new(dialer, &node.material());
    pair.exchange();
    pair.dialer.kind().cloned()
}

#[test]
fn revoked_intermediate_is_refused_even_if_it_is_in_the_trust_store() {
    let root = Ca::new("root");
    let stolen = root.intermediate("stolen", serial(REVOKED));
    let revoked = Some(ErrorKind::CertificateRevoked);
    for trust in [
        &[&root][..],
        &[&root, &stolen],
        &[&stolen, &root],
        &[&stolen],
    ] {
        let dialer = trusting(trust, &[&root, &stolen]);
        assert_eq!(
            rejection(&dialer, &stolen.issue_with(serial(GOOD))),
            revoked
        );
    }
    // The intermediate's revocation also applies when the client trusts its own certificate chain,
    // which is the default.
    let mut member = stolen.issue_with(serial(GOOD));
    member.chain.push_str(&root.pem());
    let dialer = load(&Options {
        revocation_lists: vec![root.revoke(&current()), stolen.revoke(&current())],
        ..member.options()
    });
    assert_eq!(
        rejection(&dialer, &stolen.issue_with(serial(GOOD))),
        revoked
    );
}

#[test]
fn root_constraints_apply_to_an_intermediate_in_the_trust_store() {
    let elsewhere = |params: &mut CertificateParams| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("elsewhere.example".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    };
    let path_length_zero = |params: &mut CertificateParams| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    };
    for change in [elsewhere as fn(&mut CertificateParams), path_length_zero] {
        let root = Ca::new_with("root", change);
        let middle = root.intermediate("middle", |_| {});
        for trust in [&[&root][..], &[&middle, &root]] {
            let found = rejection(&trusting(trust, &[]), &middle.issue());
            assert!(found.is_some(), "accepted with {} trusted CAs", trust.len());
        }
        assert_eq!(rejection(&trusting(&[&middle], &[]), &middle.issue()), None);
    }
    // An expired root is ignored, so the intermediate becomes the trust anchor.
    let root = Ca::new_with("root", expired);
    let middle = root.intermediate("middle", |_| {});
    let both = trusting(&[&middle, &root], &[]);
    assert_eq!(rejection(&both, &middle.issue()), None);
    // An intermediate's own path length constraint also applies when it is the anchor.
    let middle = Ca::new("root").intermediate("middle", path_length_zero);
    let below = middle.intermediate("below", |_| {});
    let refused = Some(ErrorKind::UntrustedIssuer);
    assert_eq!(
        rejection(&trusting(&[&middle], &[]), &below.issue()),
        refused
    );
}

#[test]
fn renewed_root_is_trusted_alongside_its_expired_certificate() {
    let old = Ca::new_with("root", expired);
    let new = old.renewed("root", |_| {});
    for trust in [[&old, &new], [&new, &old]] {
        assert_eq!(rejection(&trusting(&trust, &[]), &new.issue()), None);
    }
    let alone = trusting(&[&old], &[]);
    assert_eq!(
        rejection(&alone, &new.issue()),
        Some(ErrorKind::CertificateExpired)
    );
    assert!(
        alone.warnings()[0].contains("CN=root"),
        "{:?}",
        alone.warnings()
    );
}

/// The error that `dialer` raises for a server with a version 1 leaf of `ca`, if any.
fn rejection_of_version_1(dialer: &Arc<Material>, ca: &Ca) -> Option<ErrorKind> {
    let mut node = ca.issue_with(serial(GOOD));
    node.chain = craft::version_1(&node.leaf, ca.key());
    let listener = load(&Options {
        profile: Profile::Zeebe,
        ..node.options()
    });
    let mut pair = Pair::new(dialer, &listener);
    pair.exchange();
    pair.dialer.kind().cloned()
}

#[test]
fn version_1_leaf_stays_trusted_when_a_renewed_roots_old_certificate_expires() {
    let old = Ca::new_with("root", expired);
    let new = old.renewed("root", |_| {});
    for trust in [old.pem() + &new.pem(), new.pem() + &old.pem()] {
        // The old certificate is valid in 1999.
        let (clock, now) = manual_clock(930_000_000);
        let dialer = load(&Options {
            clock,
            profile: Profile::Grpcio,
            verify_hostname: false,
            ..dialer_options(TrustSource::Source(bytes(&trust)))
        });
        now.store(1_000_000_000, Ordering::Relaxed);
        assert_eq!(rejection_of_version_1(&dialer, &new), None);
    }
}

#[test]
fn version_1_or_pinned_leaf_is_refused_if_any_trusted_ca_above_it_is_revoked() {
    let root = Ca::new("root");
    for (number, expected) in [(GOOD, None), (REVOKED, Some(ErrorKind::CertificateRevoked))] {
        let policy = root.intermediate("policy", serial(number));
        let issuing = policy.intermediate("issuing", serial(GOOD));
        let pinned = issuing.issue_with(serial(GOOD));
        let cas = [&issuing, &root, &policy];
        let trust = cas.map(Ca::pem).concat() + &pinned.leaf;
        let dialer = load(&Options {
            profile: Profile::Zeebe,
            revocation_lists: cas.map(|one| one.revoke(&current())).into(),
            ..dialer_options(TrustSource::Source(bytes(&trust)))
        });
        assert_eq!(rejection_of_version_1(&dialer, &issuing), expected);
        assert_eq!(rejection(&dialer, &pinned), expected);
    }
}

#[test]
fn two_cas_with_one_subject_each_use_their_own_crl() {
    let (old, new) = (Ca::new("root"), Ca::new("root"));
    let (one, other) = ([&old, &new], [&new, &old]);
    for (trust, crl_issuers) in [(one, one), (one, other), (other, one), (other, other)] {
        let dialer = trusting(&trust, &crl_issuers);
        for ca in trust {
            let revoked = ca.issue_with(serial(REVOKED));
            assert_eq!(rejection(&dialer, &ca.issue_with(serial(GOOD))), None);
            assert_eq!(
                rejection(&dialer, &revoked),
                Some(ErrorKind::CertificateRevoked)
            );
        }
    }
}

/// After a CA is reissued, its old, revoked certificate often remains at the end of chain files.
#[test]
fn revocation_recheck_ignores_certificates_off_the_verified_path() {
    let root = Ca::new("root");
    let issuing = root.intermediate("issuing", serial(GOOD));
    let old = root.intermediate("issuing", serial(REVOKED));
    let mut node = issuing.issue_with(serial(GOOD));
    node.chain.push_str(&old.pem());
    let with = |crls: &[Source]| {
        load(&Options {
            revocation_lists: crls.to_vec(),
            ..dialer_options(root.trust())
        })
    };
    let crls = [root.revoke(&current()), issuing.revoke(&current())];
    let pair = Pair::established(&with(&crls), &node.material());
    assert_eq!(pair.dialer.filter.check_revocation(&with(&crls)), Ok(()));
    // In contrast, `check_revocation` fails when a new CRL revokes a CA that is on the verified
    // path.
    let mut list = current();
    list.revoked_certs[0].serial_number = GOOD.to_vec().into();
    let error = pair
        .dialer
        .filter
        .check_revocation(&with(&[root.revoke(&list)]))
        .unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::CertificateRevoked);
    assert!(error.to_string().contains("CN=issuing"), "{error}");
}

#[test]
fn unusable_certificates_in_a_trust_file_are_skipped_with_a_warning() {
    let ca = Ca::new("company");
    let long = Ca::new_with("old", serial(&[17; 32]));
    let junk = pem::encode(&pem::Pem::new("CERTIFICATE", vec![0x30, 0]));
    let marked = format!("{junk}{}\u{feff}{}", long.pem(), ca.pem());
    let dialer = load(&dialer_options(TrustSource::Source(bytes(&marked))));
    assert_eq!(rejection(&dialer, &ca.issue()), None);
    let [first, second] = dialer.warnings() else {
        panic!("{:?}", dialer.warnings());
    };
    assert!(first.contains("certificate 1 is left out"), "{first}");
    assert!(
        second.contains("certificate 2 (CN=old) is left out"),
        "{second}"
    );
}

#[test]
fn expired_extra_certificate_in_own_chain_is_only_a_warning() {
    let ca = Ca::new("root");
    let mut node = ca.issue();
    let spare = Ca::new_with("old", expired).pem();
    node.chain = format!("{}{spare}", node.leaf);
    let material = node.material();
    assert!(
        material.warnings()[0].contains("CN=old"),
        "{:?}",
        material.warnings()
    );
    assert_eq!(rejection(&trusting(&[&ca], &[]), &node), None);
}

#[test]
fn own_chain_with_more_than_six_intermediates_fails_to_load() {
    let root = Ca::new("root");
    let mut below = vec![root.intermediate("0", |_| {})];
    for depth in 1..7 {
        below.push(below[depth - 1].intermediate(&depth.to_string(), |_| {}));
    }
    let with = |count: usize| {
        let mut node = below[count - 1].issue();
        let issuers = below[..count].iter().rev().map(Ca::pem);
        node.chain = [node.leaf.clone()].into_iter().chain(issuers).collect();
        node
    };
    assert_eq!(rejection(&trusting(&[&root], &[]), &with(6)), None);
    let error = Material::load(&with(7).options()).unwrap_err();
    assert!(
        error.to_string().contains("more than 6 intermediate CAs"),
        "{error}"
    );
}
