//! A node's certificate revocation lists: loading, updating and applying them.

use std::cmp::Ordering;
use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::UnixTime;

use crate::anchors::Anchors;
use crate::config::{CRL_BYTES_MAX, Options, Source};
use crate::crl::Crl;
use crate::crl::scope::Coverage;
use crate::error::{Error, ErrorKind};
use crate::files::crl_file;
use crate::files::source::Content;
use crate::keys::{self, Credentials};
use crate::x509::certificate::Certificate;

pub(crate) const CRLS_OPTION: &str = "crl_paths";

/// The CRLs of one node.
#[derive(Clone, Debug)]
pub(crate) struct Crls {
    /// The CRLs, sorted newest first, because the first that covers a certificate must be current.
    crls: Vec<Arc<Crl>>,
    /// CRLs that were removed from the sources, but that no later CRL outdates. They still revoke,
    /// so that a stale CRL lifts no revocation. They need not be current, so they may expire.
    retained: Vec<Arc<Crl>>,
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
    /// Loads all CRLs. An expired one is an error unless it has a successor, or is `in_force`
    /// already: handshakes enforce its expiry, so an error would only hold back the other files.
    pub(crate) fn load(
        options: &Options,
        credentials: &[Credentials],
        anchors: &Anchors,
        algorithms: &WebPkiSupportedAlgorithms,
        in_force: Option<&Self>,
    ) -> Result<Self, Error> {
        let own = (options.revocation_lists.iter()).map(|source| (source.clone(), true));
        let inherited =
            (options.inherited_revocation_lists.iter()).map(|source| (source.clone(), false));
        let before = Self {
            crls: in_force.map_or_else(Vec::new, |old| old.crls.clone()),
            retained: Vec::new(),
            sources: own.chain(inherited).collect(),
            is_mandatory: !options.revocation_lists.is_empty(),
            algorithms: *algorithms,
        };
        let mut found: Vec<_> = before.read(anchors).collect::<Result<_, _>>()?;
        // Peers usually share this node's issuers. Verify with those now, outside the event loop.
        let issuers = credentials.iter().flat_map(|own| &own.chain()[1..]);
        for ca in issuers.filter_map(|der| Certificate::parse(der)) {
            for crl in &found {
                crl.is_issued_by(&ca);
            }
        }
        let now = keys::now(options)?;
        found.sort_by(newest_first);
        let mut crls: Vec<Arc<Crl>> = Vec::new();
        for mut crl in found {
            crl.is_leftover = crl.has_expired(now) && crls.iter().any(|new| new.may_succeed(&crl));
            if crl.has_expired(now) && !crl.is_leftover && !before.contains(&crl) {
                return Err(expired(&crl));
            }
            crls.push(Arc::new(crl));
        }
        let is_kept = |old: &&Arc<Crl>| !crls.iter().any(|new| new.may_replace(old));
        let earlier = in_force.into_iter().flat_map(Self::revoking);
        Ok(Self {
            retained: earlier.filter(is_kept).cloned().collect(),
            ..before.with(crls)
        })
    }

    /// Adds the valid CRLs that are new in the sources; `None` if there is none. An old CRL stays
    /// unless another includes it, so a missing or broken file lifts no revocation.
    pub(crate) fn updated(&self, anchors: &Anchors, now: UnixTime) -> Option<Self> {
        let found: Vec<_> = self.read(anchors).flatten().map(Arc::new).collect();
        let is_new = |crl: &&Arc<Crl>| !crl.has_expired(now) && !self.contains(crl);
        let new: Vec<_> = found.iter().filter(is_new).collect();
        let stays = |old: &&Arc<Crl>| {
            found.iter().any(|crl| crl.der == old.der) || !new.iter().any(|crl| crl.includes(old))
        };
        let all = new.iter().copied().chain(self.crls.iter().filter(stays));
        (!new.is_empty()).then(|| self.with(all.cloned().collect()))
    }

    /// These CRLs, with each unexpired one replaced by its newest successor in `later`.
    pub(crate) fn renewed(&self, later: &Self, now: UnixTime) -> Self {
        let renew = |old: &Arc<Crl>| {
            let new = later
                .iter()
                .find(|new| !old.has_expired(now) && new.succeeds(old));
            new.unwrap_or(old).clone()
        };
        self.with(self.iter().map(renew).collect())
    }

    /// Whether each of `others`, or a successor of it, is among these CRLs.
    pub(crate) fn succeeds(&self, others: &Self) -> bool {
        let is_later = |own: &Crl, other| newest_first(own, other).is_le() && own.succeeds(other);
        (others.iter()).all(|other| {
            self.iter()
                .any(|own| Arc::ptr_eq(own, other) || is_later(own, other))
        })
    }

    /// Reads the sources, and returns a result for each CRL and for each unreadable source.
    fn read(&self, anchors: &Anchors) -> impl Iterator<Item = Result<Crl, Error>> {
        let read_source = |(source, is_own): &(Source, bool)| -> Result<Vec<_>, Error> {
            let content = Content::read_up_to(source, CRLS_OPTION, CRL_BYTES_MAX)?;
            let parse = |der: Result<_, &str>| -> Result<Crl, String> {
                let crl = Crl::parse(der?, &content.name, &self.algorithms)?;
                crl.check_signer(anchors, *is_own)?;
                self.iter().for_each(|earlier| crl.learn_from(earlier));
                Ok(crl)
            };
            let parsed = crl_file::split(&content.bytes).into_iter().map(parse);
            Ok(parsed
                .map(|crl| crl.map_err(|reason| content.error(reason)))
                .collect())
        };
        let all = self.sources.iter().map(read_source);
        all.flat_map(|found| found.unwrap_or_else(|error| vec![Err(error)]))
    }

    pub(crate) fn sources(&self) -> Vec<Source> {
        self.sources
            .iter()
            .map(|(source, _)| source.clone())
            .collect()
    }

    /// The CRLs, newest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Crl>> {
        self.crls.iter()
    }

    /// The CRLs whose entries are in force.
    fn revoking(&self) -> impl Iterator<Item = &Arc<Crl>> {
        let is_ignored = |crl: &Arc<Crl>| crl.is_leftover && self.is_outdated(crl);
        let current = self.iter().filter(move |crl| !is_ignored(crl));
        current.chain(&self.retained)
    }

    /// The CRLs that are newer than `crl`, which is one of these.
    fn newer_than(&self, crl: &Arc<Crl>) -> impl Iterator<Item = &Arc<Crl>> {
        self.iter().take_while(|other| !Arc::ptr_eq(other, crl))
    }

    fn is_outdated(&self, crl: &Arc<Crl>) -> bool {
        (self.newer_than(crl)).any(|new| new.succeeds(crl) && new.outdates(crl))
    }

    fn contains(&self, crl: &Crl) -> bool {
        self.crls.iter().any(|known| known.der == crl.der)
    }

    /// No CRLs, and none required.
    pub(crate) fn emptied(&self) -> Self {
        Self {
            is_mandatory: false,
            retained: Vec::new(),
            ..self.with(Vec::new())
        }
    }

    fn with(&self, mut crls: Vec<Arc<Crl>>) -> Self {
        crls.sort_by(|left, right| newest_first(left, right));
        Self {
            crls,
            ..self.clone()
        }
    }

    /// The periods of the CRLs that have no successor. In doubt, only a leftover has one.
    pub(crate) fn periods(&self) -> Vec<CrlPeriod> {
        let is_needed = |crl: &&Arc<Crl>| {
            let replaces = |new: &Arc<Crl>| new.has_coverage_of(crl).unwrap_or(crl.is_leftover);
            !self.newer_than(crl).any(replaces)
        };
        let period = |crl: &Arc<Crl>| CrlPeriod {
            file: crl.file.clone(),
            issuer: crl.header.issuer.to_string(),
            start: crl.header.this_update.to_unix_duration().as_secs(),
            end: crl.header.next_update.to_unix_duration().as_secs(),
        };
        self.iter().filter(is_needed).map(period).collect()
    }

    /// A warning for each CRL of `before` whose place an older one has taken, or one of another key.
    pub(crate) fn regressions(&self, before: &Self) -> Vec<String> {
        let warning = |old: &Arc<Crl>| {
            let replaces =
                |new: &&Arc<Crl>| new.has_coverage_of(old).unwrap_or(new.file == old.file);
            let resembles = |new: &&Arc<Crl>| new.only_resembles(old) && !before.contains(new);
            let is_retained = self.retained.iter().any(|kept| Arc::ptr_eq(kept, old));
            match self.iter().find(replaces) {
                _ if before.is_outdated(old) => None,
                Some(new) => is_retained.then(|| rolled_back(new, old)),
                None if self.is_mandatory => self.iter().find(resembles).map(|new| rekeyed(new)),
                None => None,
            }
        };
        before.iter().filter_map(warning).collect()
    }

    /// The CRLs signed by `issuer`, newest first.
    pub(crate) fn by(&self, issuer: &Certificate) -> impl Iterator<Item = &Arc<Crl>> {
        (self.crls.iter()).filter(|crl| crl.is_issued_by(issuer))
    }

    /// The newest CRL of `issuer` that covers `certificate`, preferring one that certainly does.
    pub(crate) fn covering(
        &self,
        certificate: &Certificate,
        issuer: &Certificate,
    ) -> Option<&Arc<Crl>> {
        let newest = |wanted| (self.by(issuer)).find(|crl| crl.coverage(certificate) == wanted);
        newest(Coverage::Certain).or_else(|| newest(Coverage::Presumed))
    }

    /// Fails if a CRL of its issuer revokes `certificate`. Without the `issuer` certificate, CRLs
    /// are matched by name only.
    pub(crate) fn check(
        &self,
        certificate: &Certificate,
        issuer: Option<&Certificate>,
    ) -> Result<(), Error> {
        let lists_it = |crl: &&Arc<Crl>| {
            crl.lists(certificate.serial()) && certificate.has_issuer(&crl.header.issuer)
        };
        for crl in self.revoking().filter(lists_it) {
            match issuer.filter(|issuer| !crl.is_issued_by(issuer)) {
                None => return Err(revoked(certificate, "")),
                Some(issuer) if self.may_have_moved(certificate, issuer, crl) => {
                    return Err(revoked(
                        certificate,
                        ", in a list of another key of that name",
                    ));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Whether the status of `certificate` may have moved to `crl`, which has the name of its
    /// `issuer` but another signer.
    ///
    /// A CA that changes its key may sign the full CRL for all its certificates with the new one
    /// (RFC 5280 section 6.3.3 (f)), and a revoked peer would not present that key's certificate.
    /// So such a CRL can revoke, though never admit, unless the issuer's own key has a CRL that
    /// certainly covers the certificate.
    fn may_have_moved(&self, certificate: &Certificate, issuer: &Certificate, crl: &Crl) -> bool {
        let is_root = certificate.key() == issuer.key();
        let needs_crl = self.is_mandatory || self.by(issuer).next().is_some();
        let is_certain = |own: &Arc<Crl>| own.coverage(certificate) == Coverage::Certain;
        crl.header.scope.is_none() && !is_root && needs_crl && !self.by(issuer).any(is_certain)
    }
}

fn newest_first(left: &Crl, right: &Crl) -> Ordering {
    let end = |crl: &Crl| crl.header.next_update.to_unix_duration();
    (right.edition(), end(right)).cmp(&(left.edition(), end(left)))
}

fn expired(crl: &Crl) -> Error {
    let reason = format!(
        "holds a list of {} that expired at {}; fetch the next one, or remove a retired CA from \
         trust together with its list",
        crl.header.issuer, crl.header.next_update
    );
    Error::configuration(&crl.file, reason)
}

fn rolled_back(new: &Crl, old: &Crl) -> String {
    format!(
        "{}: the revocation list of {} from {} is older than the one from {} that it replaces, \
         or has no higher number, so the revocations of both stay in force until a list is later \
         by date and number; fetch the newest list, or restart the node if the CA counts from the \
         start again",
        new.file, new.header.issuer, new.header.this_update, old.header.this_update
    )
}

fn rekeyed(new: &Crl) -> String {
    format!(
        "{}: the revocation list of {} is not signed by the key of the one that it replaces, so \
         that key's certificates are refused; if the CA was renewed, give the lists of both keys",
        new.file, new.header.issuer
    )
}

fn revoked(leaf: &Certificate, note: &str) -> Error {
    let detail = format!("issued for {} by {}{note}", leaf.subject(), leaf.issuer());
    Error::with_detail(ErrorKind::CertificateRevoked, detail)
}
