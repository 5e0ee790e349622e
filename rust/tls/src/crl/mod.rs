//! One certificate revocation list: who signed it, what it lists, and which list it succeeds.

pub(crate) mod coverage;
pub(crate) mod format;
pub(crate) mod revocation;
pub(crate) mod scope;

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::UnixTime;
use x509_cert::spki::SubjectPublicKeyInfoOwned as Key;

use crate::anchors::Anchors;
use crate::crl::format::{Header, index_serials};
use crate::crl::scope::Coverage;
use crate::x509::certificate::Certificate;
use crate::x509::distinguished_name;
use crate::x509::signed::{has_supported_algorithm, is_signed_by};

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

    /// Verifies the CRL if it names a trusted CA. It is rejected only for CAs whose name it spells
    /// exactly, because path building takes one with another spelling for another CA. Likewise, a
    /// CRL that is not the node's own is for another trust store, whose CAs may have the same names.
    pub(crate) fn check_signer(&self, anchors: &Anchors, is_own: bool) -> Result<(), String> {
        let issuer = &self.header.issuer;
        let trusted = anchors.cas().map(|ca| &ca.certificate);
        let (signers, others): (Vec<_>, Vec<_>) = trusted.partition(|ca| self.is_issued_by(ca));
        let names_any = |cas: &[&Certificate]| cas.iter().any(|ca| ca.is_named_exactly(issuer));
        if signers.is_empty() && is_own && names_any(&others) {
            return Err(format!("holds {}", self.unverified()));
        }
        // A CA that was reissued with cRLSign may be trusted along with its old certificate.
        if names_any(&signers) && !signers.iter().any(|ca| ca.may_sign_crls()) {
            return Err(format!(
                "holds a list of {issuer}, whose key usage lacks cRLSign"
            ));
        }
        Ok(())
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
        if distinguished_name::is_same(&self.header.issuer, &earlier.header.issuer) {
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

    /// Sorts a CA's CRLs from old to new, to find the one that must be current. The number decides
    /// only within a second, so that a CA which counts from the start again locks nobody out.
    pub(crate) fn edition(&self) -> impl Ord {
        let header = &self.header;
        (header.this_update.to_unix_duration(), &header.number)
    }

    /// Whether a certificate of this CRL's CA is in its scope.
    pub(crate) fn coverage(&self, certificate: &Certificate) -> Coverage {
        match &self.header.scope {
            Some(scope) => scope::coverage(scope, certificate),
            None => Coverage::Certain,
        }
    }

    /// Whether `serial` is on the CRL. A CA that omits the leading zero byte, which keeps a number
    /// positive, from a certificate may still write it in the CRL. So both forms are tried.
    pub(crate) fn lists(&self, serial: &[u8]) -> bool {
        let found = |serial: &[u8]| {
            let compare = |place: &Range<usize>| self.der[place.clone()].cmp(serial);
            self.serials.binary_search_by(compare).is_ok()
        };
        found(serial) || found(&[&[0], serial].concat())
    }

    fn has_name_and_scope_of(&self, other: &Self) -> bool {
        let (own, its) = (&self.header, &other.header);
        own.scope == its.scope && distinguished_name::is_same(&own.issuer, &its.issuer)
    }

    /// Whether this CRL passes for the successor of `other`, but is signed by another, unknown key.
    pub(crate) fn only_resembles(&self, other: &Self) -> bool {
        self.has_name_and_scope_of(other)
            && self.has_coverage_of(other) == Some(false)
            && self.signer().is_none()
    }

    /// Whether both CRLs cover the same certificates, so that the newer one succeeds the older.
    ///
    /// A renewed CA keeps its name. So this is `None` if the CRLs do not identify their keys, and
    /// neither CA's certificate has been seen yet.
    pub(crate) fn has_coverage_of(&self, other: &Self) -> Option<bool> {
        let (own, its) = (&self.header, &other.header);
        if !self.has_name_and_scope_of(other) {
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

    /// Whether this CRL ends the revocations of `other`, given that both cover the same certificates.
    ///
    /// The date alone does not show which is later, because a CA's clock may be set back. Nor does
    /// the number, because a CA may count from the start again. So neither may be earlier, and one
    /// must be later: a CA may issue two lists in a second, or give all of them the same number.
    pub(crate) fn outdates(&self, other: &Self) -> bool {
        let date = |crl: &Self| crl.header.this_update.to_unix_duration();
        let by_date = date(self).cmp(&date(other));
        let by_number = match (&self.header.number, &other.header.number) {
            (Some(own), Some(theirs)) => own.cmp(theirs),
            _ => Ordering::Equal,
        };
        match (by_date, by_number) {
            (Ordering::Less, _) | (_, Ordering::Less) => false,
            (Ordering::Equal, Ordering::Equal) => self.der == other.der || self.lists_all_of(other),
            _ => true,
        }
    }

    /// Whether this CRL can take the place of `other` without lifting a revocation.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        self.may_replace(other) && self.lists_all_of(other)
    }

    /// Whether this CRL outdates `other`, and nothing shows that it covers other certificates.
    pub(crate) fn may_replace(&self, other: &Self) -> bool {
        self.has_coverage_of(other) != Some(false) && self.outdates(other)
    }

    fn lists_all_of(&self, other: &Self) -> bool {
        let mut serials = other.serials.iter();
        serials.all(|place| self.lists(&other.der[place.clone()]))
    }
}
