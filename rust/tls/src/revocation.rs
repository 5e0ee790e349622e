//! Certificate revocation lists (RFC 5280 section 5).
//!
//! webpki checks them along a path. Leaves without a path, pinned or of version 1, are checked
//! here.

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
use crate::certificates::read_lists;
use crate::config::Options;
use crate::error::{Error, ErrorKind};
use crate::keys;
use crate::signed::is_signed_by;
use crate::source::Content;

const LISTS_OPTION: &str = "crl_paths";

/// The CRLs of one node.
#[derive(Debug)]
pub(crate) struct Lists {
    /// The newest first: of several that cover a certificate webpki looks at the first.
    lists: Vec<List>,
    algorithms: WebPkiSupportedAlgorithms,
    /// What is in order, but may not be what was meant.
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug)]
struct List {
    content: CertRevocationList<'static>,
    signer: Signer,
    since: Duration,
}

/// The CA that signed a CRL. Its name is not enough, because a renewed CA keeps the old name.
#[derive(Debug)]
enum Signer {
    /// The key of a trusted authority.
    Known(SubjectPublicKeyInfoOwned),
    /// Somebody whose certificate peers may present; the list itself, to be compared with it.
    Unknown(Vec<u8>),
}

impl Lists {
    /// Reads all lists and checks dates, issuers and signatures as far as issuers are known.
    pub(crate) fn load(
        options: &Options,
        anchors: &Anchors,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Self, Error> {
        let mut lists = Self {
            lists: Vec::new(),
            algorithms: *algorithms,
            warnings: Vec::new(),
        };
        let now = keys::now(options)?;
        for source in &options.revocation_lists {
            let content = Content::read(source, LISTS_OPTION)?;
            for der in read_lists(&content)? {
                let (list, warning) =
                    read(der, anchors, algorithms, now).map_err(|reason| content.error(reason))?;
                lists.lists.push(list);
                lists
                    .warnings
                    .extend(warning.map(|w| format!("{}: {w}", content.name)));
            }
        }
        lists.lists.sort_by_key(|list| Reverse(list.since));
        Ok(lists)
    }

    /// Whether nothing is asked about revocation.
    pub(crate) fn are_none(&self) -> bool {
        self.lists.is_empty()
    }

    /// The lists that any of `issuers` signed, as webpki takes them.
    pub(crate) fn of(&self, issuers: &[&Certificate]) -> Vec<&CertRevocationList<'static>> {
        let is_of = |list: &&List| issuers.iter().any(|issuer| self.is_by(list, issuer));
        self.lists
            .iter()
            .filter(is_of)
            .map(|list| &list.content)
            .collect()
    }

    /// Errs if a list of its issuer has `certificate` on it. Where the issuer's certificate is not at
    /// hand, its name has to do.
    pub(crate) fn check(
        &self,
        certificate: &Certificate,
        issuer: Option<&Certificate>,
    ) -> Result<(), Error> {
        let name = certificate.issuer_der();
        let revokes = |list: &List| {
            list.content.issuer() == name
                && is_listed(&list.content, certificate.serial())
                && issuer.is_none_or(|issuer| self.is_by(list, issuer))
        };
        match self.lists.iter().any(revokes) {
            true => Err(revoked(certificate)),
            false => Ok(()),
        }
    }

    fn is_by(&self, list: &List, issuer: &Certificate) -> bool {
        list.content.issuer() == issuer.subject_content()
            && match &list.signer {
                Signer::Known(key) => key == issuer.key(),
                Signer::Unknown(der) => is_signed_by(der, issuer.key(), &self.algorithms),
            }
    }
}

/// What webpki asks of the lists: every certificate of the path is covered by a current one.
pub(crate) fn along_path<'a>(
    lists: &'a [&'a CertRevocationList<'a>],
) -> Option<RevocationOptions<'a>> {
    let builder = RevocationOptionsBuilder::new(lists).ok()?;
    Some(
        builder
            .with_depth(RevocationCheckDepth::Chain)
            .with_status_policy(UnknownStatusPolicy::Deny)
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

/// Serial numbers are compared as encoded, where a leading zero byte may keep them positive.
fn is_listed(list: &CertRevocationList<'_>, serial: &[u8]) -> bool {
    let found = |serial: &[u8]| !matches!(list.find_serial(serial), Ok(None));
    found(serial) || found(&[&[0], serial].concat())
}

fn read(
    der: Vec<u8>,
    anchors: &Anchors,
    algorithms: &WebPkiSupportedAlgorithms,
    now: UnixTime,
) -> Result<(List, Option<String>), String> {
    let parsed: CertificateList =
        CertificateList::from_der(&der).map_err(|_| "holds a malformed list".to_owned())?;
    let fields = &parsed.tbs_cert_list;
    check_end(fields.next_update.as_ref(), now)?;
    let content = OwnedCertRevocationList::from_der(&der).map_err(|error| unusable(&error))?;
    let named: Vec<_> = anchors.authorities_named(&fields.issuer).collect();
    let signed = |authority: &&&Certificate| is_signed_by(&der, authority.key(), algorithms);
    let (signer, issuer) = (named.iter().find(signed), &fields.issuer);
    if signer.is_none() && !named.is_empty() {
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
    let warning = signer.is_none().then_some(warning);
    let list = List {
        content: content.into(),
        since: fields.this_update.to_unix_duration(),
        signer: match signer {
            Some(signer) => Signer::Known(signer.key().clone()),
            None => Signer::Unknown(der),
        },
    };
    Ok((list, warning))
}

fn check_end(next_update: Option<&Time>, now: UnixTime) -> Result<(), String> {
    match next_update {
        None => Err("holds a list without a nextUpdate time".to_owned()),
        Some(end) if end.to_unix_duration().as_secs() < now.as_secs() => Err(format!(
            "holds a list that expired at {end}; fetch the next one"
        )),
        Some(_) => Ok(()),
    }
}

fn unusable(error: &webpki::Error) -> String {
    format!("holds a list that cannot be used ({error})")
}
