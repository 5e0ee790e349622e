//! A node's certificate revocation lists: loading, updating and applying them.
//!
//! webpki checks revocation while it builds a certification path. It builds none for pinned leaves
//! and X.509 version 1 leaves, so those are checked here.

use std::cmp::Reverse;
use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::UnixTime;
use webpki::{
    CertRevocationList, ExpirationPolicy, RevocationCheckDepth, RevocationOptions,
    RevocationOptionsBuilder, UnknownStatusPolicy,
};

use crate::anchors::Anchors;
use crate::certificate::Certificate;
use crate::certificates::read_crls;
use crate::config::{Options, Source};
use crate::crl::Crl;
use crate::error::{Error, ErrorKind};
use crate::keys;
use crate::source::Content;

const CRLS_OPTION: &str = "crl_paths";
/// The most CAs that a warning names, since a trust file may be a bundle of hundreds.
const NAMED_CAS_MAX: usize = 4;

/// The CRLs of one node.
#[derive(Clone, Debug)]
pub(crate) struct Crls {
    /// The CRLs, sorted newest first, because webpki uses the first CRL that covers a certificate.
    crls: Vec<Arc<Crl>>,
    /// Each source, and whether it is the node's own rather than inherited.
    sources: Vec<(Source, bool)>,
    /// Whether every certificate on a path must be covered by a CRL.
    pub(crate) is_mandatory: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The period in which a CRL is valid.
#[derive(Debug)]
pub struct CrlPeriod {
    /// The file that the CRL was read from, or the option if bytes were given.
    pub file: String,
    /// The name of the CA.
    pub issuer: String,
    /// When the CRL was issued, in seconds since 1970.
    pub start: u64,
    /// When the CRL expires, in seconds since 1970.
    pub end: u64,
}

impl Crls {
    /// Loads all CRLs. An expired one is an error unless it is `in_force` already: handshakes
    /// enforce its expiry, so an error would only hold back the other files.
    pub(crate) fn load(
        options: &Options,
        anchors: &Anchors,
        algorithms: &WebPkiSupportedAlgorithms,
        in_force: Option<&Self>,
    ) -> Result<Self, Error> {
        let own = (options.revocation_lists.iter()).map(|one| (one.clone(), true));
        let inherited = (options.inherited_revocation_lists.iter()).map(|one| (one.clone(), false));
        let before = Self {
            crls: in_force.map_or_else(Vec::new, |old| old.crls.clone()),
            sources: own.chain(inherited).collect(),
            is_mandatory: !options.revocation_lists.is_empty(),
            algorithms: *algorithms,
        };
        let found = before.read(anchors, keys::now(options)?);
        Ok(before.with(found.into_iter().collect::<Result<_, _>>()?))
    }

    /// Adds the valid CRLs that are new in the sources; `None` if there is none. An old CRL stays
    /// unless another includes it, so a missing or broken file lifts no revocation.
    pub(crate) fn updated(&self, anchors: &Anchors, now: UnixTime) -> Option<Self> {
        let found: Vec<_> = self.read(anchors, now).into_iter().flatten().collect();
        let new: Vec<_> = found.iter().filter(|crl| !self.contains(crl)).collect();
        let stays = |old: &&Arc<Crl>| {
            found.iter().any(|crl| crl.der == old.der) || !new.iter().any(|crl| crl.includes(old))
        };
        let all = new.iter().copied().chain(self.crls.iter().filter(stays));
        (!new.is_empty()).then(|| self.with(all.cloned().collect()))
    }

    /// Reads the sources, and returns a result for each CRL and for each unreadable source.
    fn read(&self, anchors: &Anchors, now: UnixTime) -> Vec<Result<Arc<Crl>, Error>> {
        let read_source = |(source, is_own): &(Source, bool)| -> Result<Vec<_>, Error> {
            let content = Content::read(source, CRLS_OPTION)?;
            let parse = |der| {
                let crl = Crl::parse(der, &content.name, anchors, &self.algorithms, *is_own);
                let checked = crl.and_then(|crl| self.check_expiry(crl, now));
                checked.map_err(|reason| content.error(reason))
            };
            Ok(read_crls(&content)?.into_iter().map(parse).collect())
        };
        let all = self.sources.iter().map(read_source);
        all.flat_map(|found| found.unwrap_or_else(|error| vec![Err(error)]))
            .collect()
    }

    fn check_expiry(&self, crl: Crl, now: UnixTime) -> Result<Arc<Crl>, String> {
        if crl.has_expired(now) && !self.contains(&crl) {
            return Err(format!(
                "holds a list of {} that expired at {}; fetch the next one, or remove a retired \
                 CA from trust together with its list",
                crl.issuer, crl.next_update
            ));
        }
        Ok(Arc::new(crl))
    }

    fn contains(&self, crl: &Crl) -> bool {
        self.crls.iter().any(|known| known.der == crl.der)
    }

    fn with(&self, mut crls: Vec<Arc<Crl>>) -> Self {
        crls.sort_by_key(|crl| Reverse(crl.this_update.to_unix_duration()));
        Self {
            crls,
            ..self.clone()
        }
    }

    /// The periods of the CRLs that have no successor.
    pub(crate) fn periods(&self) -> Vec<CrlPeriod> {
        let period = |(index, crl): (usize, &Arc<Crl>)| {
            let has_successor = self.crls[..index]
                .iter()
                .any(|new| new.has_coverage_of(crl));
            (!has_successor).then(|| CrlPeriod {
                file: crl.file.clone(),
                issuer: crl.issuer.clone(),
                start: crl.this_update.to_unix_duration().as_secs(),
                end: crl.next_update.to_unix_duration().as_secs(),
            })
        };
        self.crls.iter().enumerate().filter_map(period).collect()
    }

    /// A warning about the trusted CAs that lack a mandatory CRL. A CRL of an untrusted CA gets
    /// none, because that CA may be an intermediate that peers present.
    pub(crate) fn warning(&self, anchors: &Anchors) -> Option<String> {
        let lacks_crl = |ca: &&Certificate| self.is_mandatory && self.by(ca).next().is_none();
        let lacking = anchors.chosen_cas().filter(lacks_crl);
        let mut names: Vec<_> = lacking.map(Certificate::subject).collect();
        names.sort_unstable();
        names.dedup();
        if names.len() > NAMED_CAS_MAX {
            let others = names.split_off(NAMED_CAS_MAX).len();
            names.push(format!("{others} more"));
        }
        (!names.is_empty()).then(|| {
            format!(
                "{CRLS_OPTION}: has no revocation list of the trusted CA {}, so all certificates \
                 below it are refused; add its list (--crl), or trust only CAs that have one, such \
                 as an issuing CA without its root",
                names.join(" or ")
            )
        })
    }

    /// The CRLs signed by `issuer`, newest first.
    fn by(&self, issuer: &Certificate) -> impl Iterator<Item = &Arc<Crl>> {
        (self.crls.iter()).filter(|crl| crl.is_issued_by(issuer, &self.algorithms))
    }

    /// The CRLs signed by any of `issuers`, in webpki's form.
    pub(crate) fn of(&self, issuers: &[&Certificate]) -> Vec<&CertRevocationList<'static>> {
        let is_of = |crl: &&Arc<Crl>| {
            issuers
                .iter()
                .any(|ca| crl.is_issued_by(ca, &self.algorithms))
        };
        self.crls
            .iter()
            .filter(is_of)
            .map(|crl| &crl.content)
            .collect()
    }

    /// Fails if the newest CRL of a CA is out of date, or is mandatory and missing. `cas` begins
    /// with the leaf's issuer.
    pub(crate) fn check_coverage(&self, cas: &[&Certificate], now: UnixTime) -> Result<(), Error> {
        for (depth, ca) in cas.iter().enumerate() {
            match self.by(ca).next() {
                None if self.is_mandatory => return Err(missing(ca, depth)),
                Some(crl) if crl.has_expired(now) => return Err(out_of_date(crl)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Finds the CA for which webpki has missed a current CRL, since webpki does not name it.
    pub(crate) fn explain(
        &self,
        error: &webpki::Error,
        cas: &[&Certificate],
        now: UnixTime,
    ) -> Option<Error> {
        // If each CA's newest CRL is current, the fault is in those that cover only a part.
        let of_scoped = match error {
            webpki::Error::CrlExpired { .. } => {
                let mut all = cas.iter().flat_map(|ca| self.by(ca));
                all.find(|crl| crl.has_expired(now))
                    .map(|crl| out_of_date(crl))
            }
            webpki::Error::UnknownRevocationStatus => {
                let scoped = cas
                    .iter()
                    .filter(|ca| self.by(ca).all(|crl| crl.is_scoped()));
                let names: Vec<_> = scoped.map(|ca| ca.subject()).collect();
                (!names.is_empty()).then(|| out_of_scope(&names.join(" or ")))
            }
            _ => return None,
        };
        self.check_coverage(cas, now).err().or(of_scoped)
    }

    /// Fails if a CRL of its issuer revokes `certificate`. Without the `issuer` certificate, CRLs
    /// are matched by name only.
    pub(crate) fn check(
        &self,
        certificate: &Certificate,
        issuer: Option<&Certificate>,
    ) -> Result<(), Error> {
        let name = certificate.issuer_content();
        let revokes = |crl: &Arc<Crl>| {
            crl.content.issuer() == name
                && crl.lists(certificate.serial())
                && issuer.is_none_or(|issuer| crl.is_issued_by(issuer, &self.algorithms))
        };
        match self.crls.iter().any(revokes) {
            true => Err(revoked(certificate)),
            false => Ok(()),
        }
    }
}

/// webpki options that require CRLs to be current and, if `is_mandatory`, to cover the whole path.
pub(crate) fn path_options<'a>(
    crls: &'a [&'a CertRevocationList<'a>],
    is_mandatory: bool,
) -> Option<RevocationOptions<'a>> {
    let uncovered = match is_mandatory {
        true => UnknownStatusPolicy::Deny,
        false => UnknownStatusPolicy::Allow,
    };
    let builder = RevocationOptionsBuilder::new(crls).ok()?;
    Some(
        builder
            .with_depth(RevocationCheckDepth::Chain)
            .with_status_policy(uncovered)
            .with_expiration_policy(ExpirationPolicy::Enforce)
            .build(),
    )
}

pub(crate) fn revoked(leaf: &Certificate) -> Error {
    let detail = format!("issued for {} by {}", leaf.subject(), leaf.issuer());
    Error::with_detail(ErrorKind::CertificateRevoked, detail)
}

/// The error for a CA without a CRL. `depth` CAs, which have theirs, lie between it and the leaf.
fn missing(ca: &Certificate, depth: usize) -> Error {
    let detail = format!("no revocation list covers what {} issued", ca.subject());
    Error::with_detail(ErrorKind::BadCertificate, detail).with_remedy(match depth {
        0 => "add that CA's list to the verifier's crl_paths (--crl)",
        _ => {
            "add that CA's list to the verifier's crl_paths (--crl), or trust only the CA below it"
        }
    })
}

fn out_of_scope(ca: &str) -> Error {
    let detail = format!("the revocation lists of {ca} cover only other certificates");
    Error::with_detail(ErrorKind::BadCertificate, detail).with_remedy(
        "add the list from each CRL distribution point in the chain to the verifier's crl_paths \
         (--crl)",
    )
}

fn out_of_date(crl: &Crl) -> Error {
    let detail = format!("the revocation list of {} is out of date", crl.issuer);
    Error::with_detail(ErrorKind::BadCertificate, detail)
        .with_remedy("fetch that CA's next list into the verifier's crl_paths (--crl)")
}
