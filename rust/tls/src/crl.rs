//! One certificate revocation list: who signed it, what it lists, and which list it succeeds.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::UnixTime;
use x509_cert::spki::SubjectPublicKeyInfoOwned as Key;

use crate::anchors::Anchors;
use crate::certificate::Certificate;
use crate::crl_format::{Header, index_serials};
use crate::crl_scope;
use crate::signed::{has_supported_algorithm, is_signed_by};

/// The most keys for which a CRL remembers whether they signed it.
const VERDICTS_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct Crl {
    pub(crate) der: Vec<u8>,
    pub(crate) header: Header,
    /// The file that the CRL was read from, or the option if bytes were given.
    pub(crate) file: String,
    /// Whether the CRL had expired when it was loaded, and another seemed to succeed it.
    pub(crate) is_leftover: bool,
    serials: Vec<Range<usize>>,
    /// The keys of CAs with the issuer's name, and whether each signed this CRL. Verifying hashes
    /// the whole CRL, which is too slow for every handshake. Nor can it always be done at load
    /// time, because only peers may have an intermediate CA's certificate.
    verdicts: Mutex<VecDeque<(Key, bool)>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Crl {
    /// Parses a CRL, which may have expired. The error is worded to follow the file's name.
    pub(crate) fn parse(
        der: Vec<u8>,
        file: &str,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Self, String> {
        Ok(Self {
            header: Header::parse(&der)?,
            serials: index_serials(&der)?,
            der,
            file: file.to_owned(),
            is_leftover: false,
            verdicts: Mutex::default(),
            algorithms: *algorithms,
        })
    }

    /// Verifies the CRL if it names a trusted CA. A CRL that is not the node's own was configured
    /// for another trust store, whose CAs may have the same names.
    pub(crate) fn check_signer(&self, anchors: &Anchors, is_own: bool) -> Result<(), String> {
        let issuer = &self.header.issuer;
        let (signers, others): (Vec<_>, Vec<_>) =
            (anchors.cas_named(issuer)).partition(|ca| self.is_signed_by(ca.key()));
        match signers.first() {
            None if is_own && !others.is_empty() => Err(format!("holds {}", self.unverified())),
            Some(ca) if !ca.may_sign_crls() => Err(format!(
                "holds a list of {issuer}, whose key usage lacks cRLSign"
            )),
            _ => Ok(()),
        }
    }

    /// Describes this CRL, after its signature has failed with the key of the CA that it names.
    pub(crate) fn unverified(&self) -> String {
        let issuer = &self.header.issuer;
        match has_supported_algorithm(&self.der, &self.algorithms) {
            true => format!("a list that {issuer} did not sign, or signed with another key"),
            false => format!(
                "a list of {issuer} whose signature algorithm is weak or unknown, and should be \
                 one with SHA-256"
            ),
        }
    }

    /// Verifies the signature with the keys that handshakes have tried on `earlier`, so that the
    /// event loop does not have to.
    pub(crate) fn learn_from(&self, earlier: &Self) {
        if self.header.issuer == earlier.header.issuer {
            let verdicts = earlier.verdicts().clone();
            for (key, _) in &verdicts {
                self.is_signed_by(key);
            }
        }
    }

    fn verdicts(&self) -> MutexGuard<'_, VecDeque<(Key, bool)>> {
        self.verdicts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_signed_by(&self, key: &Key) -> bool {
        if let Some((_, verdict)) = self.verdicts().iter().find(|(known, _)| known == key) {
            return *verdict;
        }
        let verdict = is_signed_by(&self.der, key, &self.algorithms);
        let mut verdicts = self.verdicts();
        verdicts.push_front((key.clone(), verdict));
        verdicts.truncate(VERDICTS_MAX);
        verdict
    }

    /// The key that signed this CRL, once its CA's certificate has been seen.
    fn signer(&self) -> Option<Key> {
        let verdicts = self.verdicts();
        Some(verdicts.iter().rfind(|(_, verdict)| *verdict)?.0.clone())
    }

    pub(crate) fn is_issued_by(&self, ca: &Certificate) -> bool {
        ca.is_named(&self.header.issuer) && self.is_signed_by(ca.key())
    }

    pub(crate) fn has_expired(&self, now: UnixTime) -> bool {
        self.header.next_update.to_unix_duration().as_secs() <= now.as_secs()
    }

    /// Sorts a CA's CRLs from old to new. The number decides only within a second, because a CA
    /// that is restored or moved may count from the start again.
    pub(crate) fn edition(&self) -> impl Ord {
        let header = &self.header;
        (header.this_update.to_unix_duration(), &header.number)
    }

    /// Whether a certificate of this CRL's CA is in its scope.
    pub(crate) fn covers(&self, certificate: &Certificate, is_leaf: bool) -> bool {
        let scope = self.header.scope.as_ref();
        scope.is_none_or(|scope| crl_scope::covers(scope, certificate, is_leaf))
    }

    /// Whether `serial` is on the CRL. An encoded serial number may have a leading zero byte to
    /// stay positive, so both forms are tried.
    pub(crate) fn lists(&self, serial: &[u8]) -> bool {
        let found = |serial: &[u8]| {
            let compare = |place: &Range<usize>| self.der[place.clone()].cmp(serial);
            self.serials.binary_search_by(compare).is_ok()
        };
        found(serial) || found(&[&[0], serial].concat())
    }

    /// Whether both CRLs cover the same certificates, so that the newer one succeeds the older.
    ///
    /// A renewed CA keeps its name. So this is `None` if the CRLs do not identify their keys, and
    /// neither CA's certificate has been seen yet.
    pub(crate) fn has_coverage_of(&self, other: &Self) -> Option<bool> {
        let (own, its) = (&self.header, &other.header);
        if own.issuer != its.issuer || own.scope != its.scope {
            return Some(false);
        }
        match self.signer().or_else(|| other.signer()) {
            Some(key) => Some(self.is_signed_by(&key) && other.is_signed_by(&key)),
            None => Some(own.key_identifier.as_ref()? == its.key_identifier.as_ref()?),
        }
    }

    /// Whether this CRL is known to take the place of `other`.
    pub(crate) fn succeeds(&self, other: &Self) -> bool {
        self.edition() >= other.edition() && self.has_coverage_of(other) == Some(true)
    }

    /// Whether nothing shows that this CRL does not take the place of `other`.
    pub(crate) fn may_succeed(&self, other: &Self) -> bool {
        self.edition() >= other.edition() && self.has_coverage_of(other) != Some(false)
    }

    /// Whether this CRL can take the place of `other` without lifting a revocation.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let mut serials = other.serials.iter();
        self.may_succeed(other) && serials.all(|place| self.lists(&other.der[place.clone()]))
    }
}
