//! Reads certificates from PEM, DER and PKCS#12.

use p12_keystore::Pkcs12Archive;
use rustls::pki_types::CertificateDer;
use x509_cert::der::{Decode, Encode, Header, Reader, SliceReader};

use crate::config::{Password, Source};
use crate::error::Error;
use crate::files::key_store::open_store;
use crate::files::pem::{self, Section, Stray};
use crate::files::private_key::{check_not_java_store, is_pkcs12};
use crate::files::source::{Content, TRUST_NOBODY};
use crate::files::store_entries::{self, Selection};
use crate::x509::defect::Defect;
use crate::x509::unreadable::is_pkcs7;

const TRUSTED_LABEL: &str = "TRUSTED CERTIFICATE";
const IGNORED_SETTINGS: &str = "holds a TRUSTED CERTIFICATE whose trust settings are ignored, so \
     trusting it admits both clients and servers; remove it if they should restrict it, or else \
     strip them with openssl x509 -in FILE";
const TRAILING_BYTES: &str = "is a DER certificate with more bytes after it, such as a line break; \
     convert it with openssl x509 -inform DER -in FILE";
const NO_SECTION: &str = "holds no PEM section CERTIFICATE";
const BINARY: &str = "holds binary data, which is ignored, perhaps a certificate in DER or UTF-16; \
     convert it to PEM in UTF-8, or remove it";
const UNMARKED: &str = "holds base64 or an END line outside a PEM section, which is ignored; \
     decode it to PEM, repair the certificate's BEGIN line, or remove it";
const EMPTY_DER_SEQUENCE: &[u8] = &[0x30, 0];
const EMPTY_STORE: &str = "is a PKCS#12 store without a certificate; export it with the chain";

/// One of the functions of [`store_entries`], which choose among a PKCS#12 store's certificates.
type Select = fn(&Pkcs12Archive) -> Selection;

/// Reads the certificates of a file, in order. Fails if there is none.
pub(crate) fn read(
    content: &Content,
    password: Option<&Password>,
    select: Select,
) -> Result<Selection, Error> {
    if is_pkcs7(&content.bytes) {
        return Err(content.error(Defect::Pkcs7.explained()));
    }
    let found = parse(&content.bytes, password, select).map_err(|reason| content.error(reason))?;
    match found.certificates.is_empty() {
        true => Err(content.error(EMPTY_STORE)),
        false => Ok(found),
    }
}

/// Reads all certificates of `source` as DER, accepting the same formats as `certificate_chain`.
///
/// # Errors
/// [`ErrorKind::Configuration`](crate::ErrorKind::Configuration) if the source is unreadable or has
/// no certificate.
pub fn read_certificates(
    source: &Source,
    password: Option<&Password>,
) -> Result<Vec<Vec<u8>>, Error> {
    read_der(source, password, store_entries::all)
}

/// Reads the chain that a node would present: of a PKCS#12 store, only that of its first key.
///
/// # Errors
/// As for [`read_certificates`].
pub fn read_chain(source: &Source, password: Option<&Password>) -> Result<Vec<Vec<u8>>, Error> {
    read_der(source, password, store_entries::chain)
}

fn read_der(
    source: &Source,
    password: Option<&Password>,
    select: Select,
) -> Result<Vec<Vec<u8>>, Error> {
    let found = read(&Content::read(source, "certificates")?, password, select)?;
    Ok(found.certificates.iter().map(|der| der.to_vec()).collect())
}

/// Reads the certificates of a trust file.
///
/// A file of nothing but comments trusts nobody. A failed job leaves an empty file or an error page,
/// perhaps below a heading, which must not shut out every peer.
pub(crate) fn read_trusted(
    content: &Content,
    password: Option<&Password>,
) -> Result<Selection, Error> {
    if is_pkcs7(&content.bytes) {
        // Like a malformed certificate, it does not invalidate the other sources of trust.
        return Ok(Selection {
            certificates: Vec::new(),
            warning: Some(Defect::Pkcs7.explained()),
        });
    }
    if pem::has_only_comments(&content.bytes) {
        return Ok(Selection::default());
    }
    // Try to open the trust file without the password first, because the password may be meant only
    // for the private key.
    let open = |password| parse(&content.bytes, password, store_entries::trusted);
    let opened = open(None).or_else(|reason| password.map_or(Err(reason), |_| open(password)));
    opened.map_err(|reason| match reason.as_str() {
        NO_SECTION => content.error(format!("{reason}; {TRUST_NOBODY}")),
        _ => content.error(reason),
    })
}

/// Describes the first line of a PEM file that is neither in a section nor a comment. Reading skips
/// such lines, so that they cannot keep a reload from removing trust.
pub(crate) fn stray_line(content: &Content) -> Option<String> {
    let is_text = pem::is_pem(&content.bytes);
    let (number, stray) = pem::first_stray(&content.bytes).filter(|_| is_text)?;
    let reason = match stray {
        Stray::Binary => BINARY,
        Stray::Unmarked => UNMARKED,
    };
    Some(format!("{}: line {number} {reason}", content.name))
}

fn parse(bytes: &[u8], password: Option<&Password>, select: Select) -> Result<Selection, String> {
    check_not_java_store(bytes)?;
    if !pem::is_pem(bytes) && is_pkcs12(bytes) {
        return Ok(select(&open_store(bytes, password)?));
    }
    if !pem::is_pem(bytes) && first_element(bytes) == Some(bytes) {
        return Ok(Selection::of(vec![bytes.to_vec().into()]));
    }
    let sections = pem::sections(bytes)?;
    let certificates: Vec<_> = sections.iter().filter_map(certificate).collect();
    let has_pkcs7 = sections.iter().any(|section| section.label == "PKCS7");
    let has_settings = sections.iter().any(has_trust_settings);
    let left_out = || format!("a section is left out: {}", Defect::Pkcs7.explained());
    let ignored = || has_settings.then(|| IGNORED_SETTINGS.to_owned());
    match certificates.is_empty() {
        true if has_pkcs7 => Err(Defect::Pkcs7.explained()),
        true if pem::is_utf16(bytes) => Err(pem::UTF16.into()),
        true if begins_with_certificate(bytes) => Err(TRAILING_BYTES.into()),
        true => Err(NO_SECTION.into()),
        false => Ok(Selection {
            certificates,
            warning: has_pkcs7.then(left_out).or_else(ignored),
        }),
    }
}

fn begins_with_certificate(bytes: &[u8]) -> bool {
    first_element(bytes).is_some_and(|der| x509_cert::Certificate::from_der(der).is_ok())
}

fn has_trust_settings(section: &Section) -> bool {
    let settings = first_element(&section.der).and_then(|der| section.der.strip_prefix(der));
    section.label == TRUSTED_LABEL && !matches!(settings, None | Some([] | EMPTY_DER_SEQUENCE))
}

fn certificate(section: &Section) -> Option<CertificateDer<'static>> {
    match section.label.as_str() {
        "CERTIFICATE" | "X509 CERTIFICATE" => Some(section.der.to_vec().into()),
        // OpenSSL appends its own trust settings to the certificate. They are ignored, because our
        // options decide what is trusted.
        TRUSTED_LABEL => {
            let der = first_element(&section.der).unwrap_or(&section.der);
            Some(der.to_vec().into())
        }
        _ => None,
    }
}

/// Returns the first DER element of `der`, including its tag and length.
pub(crate) fn first_element(der: &[u8]) -> Option<&[u8]> {
    let mut reader = SliceReader::new(der).ok()?;
    let header = Header::peek(&reader).ok()?;
    let length = (header.encoded_len().ok()? + header.length()).ok()?;
    reader.read_slice(length).ok()
}
