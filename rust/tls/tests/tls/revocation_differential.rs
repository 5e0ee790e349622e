//! Compares our revocation verdicts with webpki's, on random chains and CRLs.
//!
//! webpki consults one CRL for each CA, and compares names by their encoding. So each CA has at
//! most one CRL here, and the verdicts must be equal. `CRLS_SEED` and `CRLS_COUNT` select other
//! setups.

use std::env;

use rcgen::{
    CertificateParams, CrlDistributionPoint, CrlIssuingDistributionPoint, CrlScope,
    CustomExtension, KeyUsagePurpose, date_time_ymd,
};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{
    BorrowedCertRevocationList, CertRevocationList, EndEntityCert, ExpirationPolicy, KeyUsage,
    RevocationOptionsBuilder,
};
use ztransport_tls::{ErrorKind, Material, Options, Source};

use crate::craft::{element, sequence};
use crate::pki::{Ca, dialer_options};
use crate::random::Random;
use crate::revocation::{GOOD, REVOKED, current, serial};

const SEED: u64 = 1;
const COUNT: u64 = 200;
const POINT: &str = "http://ca.example/1";
const ID_CRL_DISTRIBUTION_POINTS: &[u64] = &[2, 5, 29, 31];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Admitted,
    Revoked,
    /// Refused, because a certificate has no valid CRL.
    Unknown,
}

/// Forms of a certificate's distribution point. Only the first two name `POINT` as they must.
fn points() -> [Vec<u8>; 9] {
    let (uri, other) = (element(0x86, POINT.as_bytes()), element(0x86, b"ldap:///1"));
    let name = |names: &[u8]| element(0xa0, &element(0xa0, names));
    [
        sequence(&[&name(&uri)]),
        [other.clone(), [other.clone(), uri.clone()].concat()]
            .map(|names| sequence(&[&name(&names)]))
            .concat(),
        sequence(&[&name(&other)]),
        sequence(&[&name(&uri), &element(0x81, &[6, 0x40])]), // for one reason
        sequence(&[&name(&uri), &element(0xa2, &other)]),     // of another CRL issuer
        sequence(&[&name(&uri), &[0x81]]),                    // with a truncated field
        element(0x31, &name(&uri)),                           // as a SET
        sequence(&[&element(0x80, &element(0xa0, &uri))]),    // with a primitive name
        sequence(&[&element(0xa0, &element(0x80, &uri))]),    // with a primitive full name
    ]
}

fn randomize(params: &mut CertificateParams, random: &mut Random) {
    let number = *random.pick(&[REVOKED, GOOD, GOOD, GOOD, &REVOKED[1..]]);
    serial(number)(params);
    if random.below(3) > 0 {
        let points = element(0x30, &random.pick(&points())[..]);
        let extension = CustomExtension::from_oid_content(ID_CRL_DISTRIBUTION_POINTS, points);
        params.custom_extensions.push(extension);
    }
}

/// A CRL that has the name `name` of `ca`, or `None`.
fn random_crl(ca: &Ca, name: &str, random: &mut Random) -> Option<Source> {
    let mut params = current();
    if random.below(2) == 0 {
        let uris = vec![POINT.to_owned()];
        let only = [CrlScope::UserCertsOnly, CrlScope::CaCertsOnly];
        params.issuing_distribution_point = Some(CrlIssuingDistributionPoint {
            distribution_point: CrlDistributionPoint { uris },
            scope: only.get(random.below(8)).copied(),
        });
    }
    match random.below(20) {
        0 => return None,
        1 => return Some(Ca::new(name).revoke(&params)),
        2 => params.next_update = date_time_ymd(2002, 1, 1),
        3 => params.revoked_certs.clear(),
        _ => {}
    }
    // rcgen would not sign with a certificate that lacks cRLSign.
    Some(ca.renewed(name, |_| {}).revoke(&params))
}

struct Setup {
    root: Ca,
    /// The leaf, and then the intermediates.
    chain: Vec<Vec<u8>>,
    crls: Vec<Source>,
}

impl Setup {
    fn new(random: &mut Random) -> Self {
        let mut cas = vec![Ca::new("0")];
        for depth in 1..=random.below(3) {
            cas.push(cas[depth - 1].intermediate(&depth.to_string(), |params| {
                randomize(params, random);
                let usages = [KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
                params.key_usages = usages[..*random.pick(&[0, 0, 1, 2, 2, 2])].to_vec();
            }));
        }
        let node = (cas.last().unwrap()).issue_with(|params| randomize(params, random));
        let chain = [node.leaf].into_iter().chain(cas[1..].iter().map(Ca::pem));
        let crls = cas.iter().enumerate();
        let crls = crls.filter_map(|(depth, ca)| random_crl(ca, &depth.to_string(), random));
        // Without any CRL, neither verifier would check revocation.
        let unrelated = Ca::new("unrelated").revoke(&current());
        Self {
            chain: chain.map(der).collect(),
            crls: crls.chain([unrelated]).collect(),
            root: cas.swap_remove(0),
        }
    }

    fn our_verdict(&self) -> Verdict {
        let options = Options {
            revocation_lists: self.crls.clone(),
            ..dialer_options(self.root.trust())
        };
        match Material::load(&options).and_then(|loaded| loaded.verify_chain(&self.chain)) {
            Ok(()) => Verdict::Admitted,
            Err(error) if *error.kind() == ErrorKind::CertificateRevoked => Verdict::Revoked,
            Err(_) => Verdict::Unknown,
        }
    }

    fn verdict_of_webpki(&self) -> Verdict {
        let crls = self.crls.iter().map(|source| match source {
            Source::Bytes(pem) => der(pem),
            Source::Path(_) => unreachable!(),
        });
        let crls: Vec<_> = crls.collect();
        let parse = |der| BorrowedCertRevocationList::from_der(der).unwrap().into();
        let crls: Vec<CertRevocationList<'_>> = crls.iter().map(|der| parse(der)).collect();
        let crls: Vec<_> = crls.iter().collect();
        let revocation = RevocationOptionsBuilder::new(&crls).unwrap();
        let revocation = revocation.with_expiration_policy(ExpirationPolicy::Enforce);
        let root = CertificateDer::from(der(self.root.pem()));
        let roots = [webpki::anchor_from_trusted_cert(&root).unwrap()];
        let chain: Vec<_> = self.chain.iter().map(|der| der[..].into()).collect();
        let leaf = EndEntityCert::try_from(&chain[0]).unwrap();
        match leaf.verify_for_usage(
            default_provider().signature_verification_algorithms.all,
            &roots,
            &chain[1..],
            UnixTime::now(),
            KeyUsage::server_auth(),
            Some(revocation.build()),
            None,
        ) {
            Ok(_) => Verdict::Admitted,
            Err(webpki::Error::CertRevoked) => Verdict::Revoked,
            Err(_) => Verdict::Unknown,
        }
    }
}

fn der(pem: impl AsRef<[u8]>) -> Vec<u8> {
    pem::parse(pem).unwrap().into_contents()
}

#[test]
fn we_admit_exactly_the_chains_that_webpki_admits() {
    let setting = |name, default| env::var(name).map_or(default, |text| text.parse().unwrap());
    let (first, count) = (setting("CRLS_SEED", SEED), setting("CRLS_COUNT", COUNT));
    let mut agreed = Vec::new();
    for seed in first..first + count {
        let setup = Setup::new(&mut Random(seed));
        let (ours, theirs) = (setup.our_verdict(), setup.verdict_of_webpki());
        // Of several reasons to refuse a chain, each verifier may report another.
        assert_eq!(
            ours == Verdict::Admitted,
            theirs == Verdict::Admitted,
            "CRLS_SEED={seed}: we say {ours:?}, and webpki says {theirs:?}"
        );
        agreed.extend((ours == theirs).then_some(ours));
    }
    for verdict in [Verdict::Admitted, Verdict::Revoked, Verdict::Unknown] {
        let found = agreed.iter().filter(|one| **one == verdict).count() as u64;
        assert!(found >= count / 10, "only {found} are {verdict:?}");
    }
}
