//! Certificate revocation lists (RFC 5280 section 5).
//!
//! webpki checks revocation while it builds a certification path. It builds none for pinned leaves
//! and X.509 version 1 leaves, so those are checked here.

use std::cmp::Reverse;
use std::time::Duration;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::UnixTime;
use webpki::{
    CertRevocationList, ExpirationPolicy, OwnedCertRevocationList, RevocationCheckDepth,
    RevocationOptions, RevocationOptionsBuilder, UnknownStatusPolicy,
};
use x509_cert::crl::CertificateList;
use x509_cert::der::Decode;
use x509_cert::spki::SubjectPublicKeyInfoOwned;
use x509_cert::time::Time;

use crate::anchors::Anchors;
use crate::certificate::Certificate;
use crate::certificates::read_crls;
use crate::config::Options;
use crate::error::{Error, ErrorKind};
use crate::keys;
use crate::signed::is_signed_by;
use crate::source::Content;

const CRLS_OPTION: &str = "crl_paths";
const MALFORMED: &str =
    "holds a list that is malformed or of version 1; openssl ca writes version 2 with crlnumber";

/// The CRLs of one node.
#[derive(Debug)]
pub(crate) struct Crls {
    /// The CRLs, sorted newest first, because webpki uses the first CRL that covers a certificate.
    crls: Vec<Crl>,
    /// Whether every certificate on a path must be covered by a CRL.
    pub(crate) is_mandatory: bool,
    algorithms: WebPkiSupportedAlgorithms,
    /// One message for each CRL whose issuer is not a trusted CA.
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug)]
struct Crl {
    content: CertRevocationList<'static>,
    signer: Signer,
    this_update: Duration,
    next_update: Duration,
}

/// The CA that signed a CRL. Its name is not enough, because a renewed CA keeps the old name.
#[derive(Debug)]
enum Signer {
    /// The public key of a trusted CA.
    Known(SubjectPublicKeyInfoOwned),
    /// An issuer outside the trust store, such as an intermediate that peers present. Holds the
    /// CRL's DER, so that its signature can be verified once a peer presents that issuer.
    Unknown(Vec<u8>),
}

impl Crls {
    /// Loads all CRLs and checks that none has expired. The signature of a CRL from a trusted CA is
    /// verified here, and that of any other CRL when it is used.
    pub(crate) fn load(
        options: &Options,
        anchors: &Anchors,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Self, Error> {
        let mut crls = Self {
            crls: Vec::new(),
            is_mandatory: !options.revocation_lists.is_empty(),
            algorithms: *algorithms,
            warnings: Vec::new(),
        };
        let now = keys::now(options)?;
        let own = options.revocation_lists.iter().map(|one| (one, true));
        let inherited = options.inherited_revocation_lists.iter();
        for (source, is_own) in own.chain(inherited.map(|one| (one, false))) {
            let content = Content::read(source, CRLS_OPTION)?;
            for der in read_crls(&content)? {
                let found = read(der, anchors, algorithms, now, is_own);
                let (crl, warning) = found.map_err(|reason| content.error(reason))?;
                crls.crls.push(crl);
                crls.warnings
                    .extend(warning.map(|w| format!("{}: {w}", content.name)));
            }
        }
        crls.crls.sort_by_key(|crl| Reverse(crl.this_update));
        Ok(crls)
    }

    /// The CRLs signed by any of `issuers`, in webpki's form.
    pub(crate) fn of(&self, issuers: &[&Certificate]) -> Vec<&CertRevocationList<'static>> {
        let is_of = |crl: &&Crl| issuers.iter().any(|issuer| self.is_issued_by(crl, issuer));
        self.crls
            .iter()
            .filter(is_of)
            .map(|crl| &crl.content)
            .collect()
    }

    /// Fails if the newest CRL of `issuer` is out of date, or is mandatory and missing.
    pub(crate) fn check_coverage(
        &self,
        leaf: &Certificate,
        issuer: &Certificate,
        now: UnixTime,
    ) -> Result<(), Error> {
        match self.crls.iter().find(|crl| self.is_issued_by(crl, issuer)) {
            None if self.is_mandatory => Err(unknown_status(leaf)),
            Some(crl) if crl.next_update.as_secs() <= now.as_secs() => Err(out_of_date(leaf)),
            _ => Ok(()),
        }
    }

    /// Fails if a CRL of its issuer revokes `certificate`. Without the `issuer` certificate, CRLs
    /// are matched by name only.
    pub(crate) fn check(
        &self,
        certificate: &Certificate,
        issuer: Option<&Certificate>,
    ) -> Result<(), Error> {
        let name = certificate.issuer_content();
        let revokes = |crl: &Crl| {
            crl.content.issuer() == name
                && is_listed(&crl.content, certificate.serial())
                && issuer.is_none_or(|issuer| self.is_issued_by(crl, issuer))
        };
        match self.crls.iter().any(revokes) {
            true => Err(revoked(certificate)),
            false => Ok(()),
        }
    }

    fn is_issued_by(&self, crl: &Crl, issuer: &Certificate) -> bool {
        crl.content.issuer() == issuer.subject_content()
            && match &crl.signer {
                Signer::Known(key) => key == issuer.key(),
                Signer::Unknown(der) => is_signed_by(der, issuer.key(), &self.algorithms),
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

pub(crate) fn unknown_status(leaf: &Certificate) -> Error {
    let detail = format!("no revocation list covers what {} issued", leaf.issuer());
    Error::with_detail(ErrorKind::BadCertificate, detail)
}

pub(crate) fn out_of_date(leaf: &Certificate) -> Error {
    let detail = format!("the revocation list of {} is out of date", leaf.issuer());
    Error::with_detail(ErrorKind::BadCertificate, detail)
        .with_remedy("fetch the next list into the verifier's crl_paths")
}

/// Whether `serial` is on the CRL. webpki compares encoded serial numbers, which may have a leading
/// zero byte to stay positive, so both forms are tried.
fn is_listed(crl: &CertRevocationList<'_>, serial: &[u8]) -> bool {
    let found = |serial: &[u8]| !matches!(crl.find_serial(serial), Ok(None));
    found(serial) || found(&[&[0], serial].concat())
}

/// Parses a CRL. Unless it is the node's own, it is no mistake that no trusted CA signed it.
fn read(
    der: Vec<u8>,
    anchors: &Anchors,
    algorithms: &WebPkiSupportedAlgorithms,
    now: UnixTime,
    is_own: bool,
) -> Result<(Crl, Option<String>), String> {
    let parsed: CertificateList =
        CertificateList::from_der(&der).map_err(|_| MALFORMED.to_owned())?;
    let fields = &parsed.tbs_cert_list;
    let next_update = check_next_update(fields.next_update.as_ref(), now)?;
    let content = OwnedCertRevocationList::from_der(&der).map_err(|error| unusable(&error))?;
    let named: Vec<_> = anchors.cas_named(&fields.issuer).collect();
    let signed = |ca: &&&Certificate| is_signed_by(&der, ca.key(), algorithms);
    let (signer, issuer) = (named.iter().find(signed), &fields.issuer);
    if is_own && signer.is_none() && !named.is_empty() {
        return Err(format!("holds a list that {issuer} did not sign"));
    }
    if signer.is_some_and(|one| one.key_usage().is_some_and(|usage| !usage.crl_sign())) {
        return Err(format!(
            "holds a list of {issuer}, whose key usage lacks cRLSign"
        ));
    }
    let warning = format!(
        "holds a list of {issuer}, which is not a trusted CA; trust it, or remove the list"
    );
    let warning = (is_own && signer.is_none()).then_some(warning);
    let crl = Crl {
        content: content.into(),
        this_update: fields.this_update.to_unix_duration(),
        next_update,
        signer: match signer {
            Some(signer) => Signer::Known(signer.key().clone()),
            None => Signer::Unknown(der),
        },
    };
    Ok((crl, warning))
}

fn check_next_update(next_update: Option<&Time>, now: UnixTime) -> Result<Duration, String> {
    match next_update {
        None => Err("holds a list without a nextUpdate time".to_owned()),
        Some(end) if end.to_unix_duration().as_secs() < now.as_secs() => Err(format!(
            "holds a list that expired at {end}; fetch the next one"
        )),
        Some(end) => Ok(end.to_unix_duration()),
    }
}

fn unusable(error: &webpki::Error) -> String {
    format!("holds a list that cannot be used ({error})")
}
