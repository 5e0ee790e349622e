//! Reads certificates and CRLs from PEM, DER and PKCS#12.

use rustls::pki_types::CertificateDer;
use x509_cert::der::{Encode, Header, Reader, SliceReader};

use crate::config::{Password, Source};
use crate::error::Error;
use crate::key_store::pkcs12_certificates;
use crate::pem::{self, Section};
use crate::private_key::{check_not_java_store, is_pkcs12};
use crate::source::Content;

const CRL_LABEL: &str = "X509 CRL";
const EMPTY_STORE: &str = "is a PKCS#12 store without a certificate; export it with the chain";

/// Reads all certificates of `source`, in order. Fails if there is none.
pub(crate) fn read(
    source: &Source,
    option: &str,
    password: Option<&Password>,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let content = Content::read(source, option)?;
    let found = parse(&content.bytes, password).map_err(|reason| content.error(reason))?;
    match found.is_empty() {
        true => Err(content.error(EMPTY_STORE)),
        false => Ok(found),
    }
}

/// Reads the certificates of `source` as DER, accepting the same formats as `certificate_chain`.
///
/// # Errors
/// [`ErrorKind::Configuration`](crate::ErrorKind::Configuration) if the source is unreadable or has
/// no certificate.
pub fn read_certificates(
    source: &Source,
    password: Option<&Password>,
) -> Result<Vec<Vec<u8>>, Error> {
    let certificates = read(source, "certificates", password)?;
    Ok(certificates.iter().map(|der| der.to_vec()).collect())
}

/// Reads the certificates of a trust file. A CRL in that file has no effect, so it is an error
/// unless CRLs are also configured through their own option (`has_crls`).
pub(crate) fn read_trusted(
    source: &Source,
    option: &str,
    has_crls: bool,
    password: Option<&Password>,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let content = Content::read(source, option)?;
    let sections = pem::sections(&content.bytes).unwrap_or_default();
    if !has_crls && sections.iter().any(|section| section.label == CRL_LABEL) {
        let reason = "holds a revocation list, which has no effect here; also name it in crl_paths";
        return Err(content.error(reason));
    }
    // Try to open the trust file without the password first, because the password may be meant only
    // for the private key.
    let opened = parse(&content.bytes, None).or_else(|reason| match password {
        Some(_) => parse(&content.bytes, password),
        None => Err(reason),
    });
    opened.map_err(|reason| content.error(reason))
}

fn parse(
    bytes: &[u8],
    password: Option<&Password>,
) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    check_not_java_store(bytes)?;
    if !pem::is_pem(bytes) && is_pkcs12(bytes) {
        return pkcs12_certificates(bytes, password);
    }
    if !pem::is_pem(bytes) && first_element(bytes) == Some(bytes) {
        return Ok(vec![bytes.to_vec().into()]);
    }
    let sections = pem::sections(bytes)?;
    let certificates: Vec<_> = sections.iter().filter_map(certificate).collect();
    match certificates.is_empty() {
        true => Err("holds no PEM section CERTIFICATE"),
        false => Ok(certificates),
    }
}

fn certificate(section: &Section) -> Option<CertificateDer<'static>> {
    match section.label.as_str() {
        "CERTIFICATE" | "X509 CERTIFICATE" => Some(section.der.to_vec().into()),
        // OpenSSL appends its own trust settings to the certificate. They are ignored, because our
        // options decide what is trusted.
        "TRUSTED CERTIFICATE" => {
            let der = first_element(&section.der).unwrap_or(&section.der);
            Some(der.to_vec().into())
        }
        _ => None,
    }
}

/// Returns the first DER element of `der`, including its tag and length.
fn first_element(der: &[u8]) -> Option<&[u8]> {
    let mut reader = SliceReader::new(der).ok()?;
    let header = Header::peek(&reader).ok()?;
    let length = (header.encoded_len().ok()? + header.length()).ok()?;
    reader.read_slice(length).ok()
}

/// Reads all CRLs of a source as DER. Fails if there is none.
pub(crate) fn read_crls(content: &Content) -> Result<Vec<Vec<u8>>, Error> {
    if !pem::is_pem(&content.bytes) {
        return Ok(vec![content.bytes.to_vec()]);
    }
    let mut sections = pem::sections(&content.bytes).map_err(|reason| content.error(reason))?;
    sections.retain(|section| section.label == CRL_LABEL);
    match sections.is_empty() {
        true => Err(content.error(format!("holds no PEM section {CRL_LABEL}"))),
        false => Ok(sections.iter().map(|one| one.der.to_vec()).collect()),
    }
}
