//! Security regressions in the path from a leaf to its CA.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, GeneralSubtree, IsCa, NameConstraints};
use ztransport_tls::{ErrorKind, Material, Options, Source, TrustSource};

use crate::authority::{Authority, Node, bytes, dialer_options, expired, load};
use crate::pair::Pair;
use crate::revocation::{GOOD, REVOKED, current, serial};

/// A dialer that trusts `authorities`, in this order.
fn trusting(authorities: &[&Authority], lists: &[&Authority]) -> Arc<Material> {
    let trust: String = authorities.iter().map(|one| one.pem()).collect();
    load(&Options {
        revocation_lists: lists.iter().map(|one| one.revoke(&current())).collect(),
        ..dialer_options(TrustSource::Source(bytes(&trust)))
    })
}

/// What `dialer` says of `node`.
fn verdict(dialer: &Arc<Material>, node: &Node) -> Option<ErrorKind> {
    let mut pair = Pair::new(dialer, &node.material());
    pair.exchange();
    pair.dialer.kind().cloned()
}

#[test]
fn an_authority_in_the_trust_was_beyond_revocation() {
    let root = Authority::new("root");
    let stolen = root.intermediate("stolen", serial(REVOKED));
    let revoked = Some(ErrorKind::CertificateRevoked);
    for trust in [
        &[&root][..],
        &[&root, &stolen],
        &[&stolen, &root],
        &[&stolen],
    ] {
        let dialer = trusting(trust, &[&root, &stolen]);
        assert_eq!(verdict(&dialer, &stolen.issue_with(serial(GOOD))), revoked);
    }
    // The default trust: one's own chain.
    let mut fellow = stolen.issue_with(serial(GOOD));
    fellow.chain.push_str(&root.pem());
    let dialer = load(&Options {
        revocation_lists: vec![root.revoke(&current()), stolen.revoke(&current())],
        ..fellow.options()
    });
    assert_eq!(verdict(&dialer, &stolen.issue_with(serial(GOOD))), revoked);
}

#[test]
fn an_authority_in_the_trust_was_beyond_its_roots_limits() {
    let elsewhere = |params: &mut CertificateParams| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("elsewhere.example".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    };
    let leaves_alone = |params: &mut CertificateParams| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    };
    for change in [elsewhere as fn(&mut CertificateParams), leaves_alone] {
        let root = Authority::new_with("root", change);
        let middle = root.intermediate("middle", |_| {});
        for trust in [&[&root][..], &[&middle, &root]] {
            let found = verdict(&trusting(trust, &[]), &middle.issue());
            assert!(found.is_some(), "let in below {} authorities", trust.len());
        }
        assert_eq!(verdict(&trusting(&[&middle], &[]), &middle.issue()), None);
    }
    // A root that has expired is as good as none.
    let root = Authority::new_with("root", expired);
    let middle = root.intermediate("middle", |_| {});
    let both = trusting(&[&middle, &root], &[]);
    assert_eq!(verdict(&both, &middle.issue()), None);
    // Its own path length holds without the root, too.
    let middle = Authority::new("root").intermediate("middle", leaves_alone);
    let below = middle.intermediate("below", |_| {});
    let refused = Some(ErrorKind::UntrustedIssuer);
    assert_eq!(verdict(&trusting(&[&middle], &[]), &below.issue()), refused);
}

#[test]
fn an_expired_root_hid_the_renewed_one() {
    let old = Authority::new_with("root", expired);
    let new = old.renewed("root", |_| {});
    for trust in [[&old, &new], [&new, &old]] {
        assert_eq!(verdict(&trusting(&trust, &[]), &new.issue()), None);
    }
    let alone = trusting(&[&old], &[]);
    assert_eq!(
        verdict(&alone, &new.issue()),
        Some(ErrorKind::CertificateExpired)
    );
    assert!(
        alone.warnings()[0].contains("CN=root"),
        "{:?}",
        alone.warnings()
    );
}

#[test]
fn two_authorities_of_one_name_could_not_both_have_a_list() {
    let (old, new) = (Authority::new("root"), Authority::new("root"));
    let (one, other) = ([&old, &new], [&new, &old]);
    for (trust, lists) in [(one, one), (one, other), (other, one), (other, other)] {
        let dialer = trusting(&trust, &lists);
        for authority in trust {
            let revoked = authority.issue_with(serial(REVOKED));
            assert_eq!(verdict(&dialer, &authority.issue_with(serial(GOOD))), None);
            assert_eq!(
                verdict(&dialer, &revoked),
                Some(ErrorKind::CertificateRevoked)
            );
        }
    }
}

/// What is left when an authority is signed anew: its old certificate, revoked, behind the chain.
#[test]
fn a_reload_judged_certificates_that_the_path_does_not_need() {
    let root = Authority::new("root");
    let issuing = root.intermediate("issuing", serial(GOOD));
    let old = root.intermediate("issuing", serial(REVOKED));
    let mut node = issuing.issue_with(serial(GOOD));
    node.chain.push_str(&old.pem());
    let with = |lists: &[Source]| {
        load(&Options {
            revocation_lists: lists.to_vec(),
            ..dialer_options(root.trust())
        })
    };
    let lists = [root.revoke(&current()), issuing.revoke(&current())];
    let pair = Pair::established(&with(&lists), &node.material());
    assert_eq!(pair.dialer.filter.check_revocation(&with(&lists)), Ok(()));
    // It still ends those whose path has been revoked since.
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
fn one_odd_certificate_spoilt_a_trust_file() {
    let authority = Authority::new("company");
    let long = Authority::new_with("old", serial(&[17; 32]));
    let junk = pem::encode(&pem::Pem::new("CERTIFICATE", vec![0x30, 0]));
    let marked = format!("{junk}{}\u{feff}{}", long.pem(), authority.pem());
    let dialer = load(&dialer_options(TrustSource::Source(bytes(&marked))));
    assert_eq!(verdict(&dialer, &authority.issue()), None);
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
fn a_spare_certificate_that_expired_kept_a_node_from_starting() {
    let authority = Authority::new("root");
    let mut node = authority.issue();
    let spare = Authority::new_with("old", expired).pem();
    node.chain = format!("{}{spare}", node.leaf);
    let material = node.material();
    assert!(
        material.warnings()[0].contains("CN=old"),
        "{:?}",
        material.warnings()
    );
    assert_eq!(verdict(&trusting(&[&authority], &[]), &node), None);
}

#[test]
fn a_node_opened_with_a_chain_that_no_peer_takes() {
    let root = Authority::new("root");
    let mut below = vec![root.intermediate("0", |_| {})];
    for depth in 1..7 {
        below.push(below[depth - 1].intermediate(&depth.to_string(), |_| {}));
    }
    let with = |count: usize| {
        let mut node = below[count - 1].issue();
        let issuers = below[..count].iter().rev().map(Authority::pem);
        node.chain = [node.leaf.clone()].into_iter().chain(issuers).collect();
        node
    };
    assert_eq!(verdict(&trusting(&[&root], &[]), &with(6)), None);
    let error = Material::load(&with(7).options()).unwrap_err();
    assert!(
        error.to_string().contains("more than 6 intermediate CAs"),
        "{error}"
    );
}
