//! Finds the CA or signature because of which a chain is refused, to name it in errors.
//!
//! webpki does not say which certificate an error is about. If it is a CA, neither a new leaf nor a
//! change of the trust store helps. This module only explains refusals, and decides none.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::CertificateDer;

use crate::anchors::Anchors;
use crate::config::{CHAIN_CERTIFICATES_MAX, Profile};
use crate::error::{Error, ErrorKind};
use crate::policy::profile::{self, unfit_ca};
use crate::x509::certificate::Certificate;
use crate::x509::defect::{Defect, SIGN_AGAIN};
use crate::x509::purpose::Purpose;
use crate::x509::signed::{has_supported_algorithm, is_signed_by};
use crate::x509::weakness;

/// A certificate and its encoding.
type Link<'a> = (&'a [u8], &'a Certificate);

/// What a chain is verified against, and for which role.
pub(crate) struct Verifier<'a> {
    pub(crate) anchors: &'a Anchors,
    pub(crate) algorithms: &'a WebPkiSupportedAlgorithms,
    pub(crate) profile: Profile,
    pub(crate) purpose: Purpose,
}

impl Verifier<'_> {
    /// Follows the issuers' names upwards from `leaf`, and returns the first fault that no other CA
    /// of the same name avoids.
    pub(crate) fn fault(&self, leaf: Link<'_>, presented: &[CertificateDer<'_>]) -> Option<Error> {
        let presented = presented.iter();
        let presented = presented.filter_map(|der| Some((der.as_ref(), Certificate::parse(der)?)));
        let presented: Vec<_> = presented.collect();
        let trusted = self.anchors.cas().map(|ca| (&*ca.der, &ca.certificate));
        let presented = presented.iter().map(|(der, parsed)| (*der, parsed));
        let cas: Vec<Link<'_>> = trusted.chain(presented).collect();
        let mut child = leaf;
        for depth in 0..CHAIN_CERTIFICATES_MAX {
            if child.1.is_self_issued() || self.anchors.is_anchor(child.0) {
                break;
            }
            let named = cas.iter().filter(|ca| child.1.names_issuer(ca.1));
            let checked = named.map(|ca| self.check(child, *ca, depth).map(|()| *ca));
            match checked.reduce(|first, next| first.or_else(|error| next.map_err(|_| error))) {
                Some(Ok(ca)) => child = ca,
                Some(Err(error)) => return Some(error),
                None => return self.check_algorithm(child).err(),
            }
        }
        None
    }

    /// Checks the CA that `child` names, which has `depth` intermediates below it.
    fn check(&self, child: Link<'_>, (der, ca): Link<'_>, depth: usize) -> Result<(), Error> {
        if let Some(weakness) = weakness::of_key(ca.key())
            && !is_signed_by(child.0, ca.key(), self.algorithms)
        {
            // webpki takes a signature by a short RSA key for a wrong one.
            let kind = match weakness::is_rsa(ca.key()) {
                true => ErrorKind::UntrustedIssuer,
                false => ErrorKind::BadCertificate,
            };
            return Err(profile::defective_ca(kind, ca, &Defect::WeakKey(weakness)));
        }
        self.check_algorithm(child)?;
        if self.anchors.is_anchor(der) || ca.is_self_issued() {
            return profile::check_anchor(self.profile, ca, depth, self.purpose);
        }
        if ca.is_version_3() && !ca.has_ca_flag() {
            return Err(unfit_ca(ErrorKind::UntrustedIssuer, ca, "lacks CA:TRUE"));
        }
        profile::check_path_length(ca, depth)?;
        profile::check_role(ErrorKind::WrongKeyUsage, ca, self.purpose)?;
        profile::check_intermediate(self.profile, ca)
    }

    fn check_algorithm(&self, (der, certificate): Link<'_>) -> Result<(), Error> {
        if has_supported_algorithm(der, self.algorithms) {
            return Ok(());
        }
        let algorithm = weakness::signature_name(certificate.signature_algorithm());
        let subject = certificate.subject();
        let detail = format!("{subject} is signed with {algorithm}, which is not supported");
        Err(Error::with_detail(ErrorKind::BadCertificate, detail).with_remedy(SIGN_AGAIN))
    }
}
