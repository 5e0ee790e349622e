//! Finds the CRLs in a file.
//!
//! A CRL that was skipped would leave revoked peers admitted. So the file may also hold comments,
//! certificates and keys, but anything else that could be a CRL is an error. Errors are worded to
//! follow the file's name.

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode, Tag, Tagged};

use crate::files::certificates::first_element;
use crate::files::pem::{self, BASE64_LINE_MIN, Part, Stray, is_base64_der};
use crate::x509::asn1::elements;

const LABEL: &str = "X509 CRL";
/// The depth at which a PKCS#7 bundle has its CRLs.
const NESTING_MAX: usize = 4;

const NO_SECTION: &str = "holds no PEM section X509 CRL";
const NOT_A_CRL: &str = "is neither PEM nor complete DER, so perhaps an error page or a malformed \
     download; fetch the list again";
const BARE_BASE64: &str = "is neither PEM nor complete DER, but bare base64, as cfssl gencrl prints \
     it; decode it with base64 -d";
const AFTER_DER: &str = "holds more data after a list in DER; give each list its own file, or \
     convert them to PEM with openssl crl -inform DER before you join them";
const BINARY: &str = "holds binary data outside its PEM sections, perhaps a list in DER or UTF-16; \
     give each list its own file, or convert them all to PEM in UTF-8";
const UNMARKED: &str = "holds base64 or an END line outside its PEM sections, perhaps of a damaged \
     list; put each BEGIN and END marker on a line of its own, or fetch the list again";
const OTHER_LABEL: &str = "holds a list in a PEM section other than X509 CRL, such as PKCS7; give it \
     that label, or extract it with openssl pkcs7 -print_certs";

/// Whether a file has a PEM section with a CRL.
pub(crate) fn holds_crl(bytes: &[u8]) -> bool {
    let sections = pem::sections(bytes).unwrap_or_default();
    sections.iter().any(|section| section.label == LABEL)
}

/// Returns the DER of each CRL, and then an error if the file has none or may have more. After a
/// failed reload, the CRLs before that error still apply.
pub(crate) fn split(bytes: &[u8]) -> Vec<Result<Vec<u8>, &'static str>> {
    if !pem::is_pem(bytes) {
        return vec![whole_der(bytes)];
    }
    let (mut crls, mut defect) = (Vec::new(), None);
    for part in pem::parts(pem::without_terminator(bytes)) {
        let found = match part {
            Ok(Part::Section(section)) if section.label == LABEL => {
                crls.push(Ok(section.der.to_vec()));
                None
            }
            Ok(Part::Section(section)) => AnyRef::from_der(&section.der)
                .is_ok_and(|der| contains_crl(der, NESTING_MAX))
                .then_some(OTHER_LABEL),
            Ok(Part::Text(line)) => pem::check_comment(line).err().map(|stray| match stray {
                Stray::Binary => BINARY,
                Stray::Unmarked => UNMARKED,
            }),
            Err(reason) => Some(reason),
        };
        defect = defect.or(found);
    }
    let defect = defect.or(crls.is_empty().then_some(NO_SECTION));
    crls.extend(defect.map(Err));
    crls
}

fn whole_der(bytes: &[u8]) -> Result<Vec<u8>, &'static str> {
    let is_crl = |der| AnyRef::from_der(der).is_ok_and(|der| contains_crl(der, 0));
    match first_element(bytes) {
        Some(der) if der == bytes => Ok(der.to_vec()),
        Some(der) if is_crl(der) => Err(AFTER_DER),
        _ if pem::is_utf16(bytes) => Err(pem::UTF16),
        _ if bytes.get(..BASE64_LINE_MIN).is_some_and(is_base64_der) => Err(BARE_BASE64),
        _ => Err(NOT_A_CRL),
    }
}

/// Whether `der`, or an element up to `depth` levels inside it, has the shape of a CRL: its signed
/// part has a time among its first fields, whereas a certificate nests its times.
fn contains_crl(der: AnyRef<'_>, depth: usize) -> bool {
    let is_time = |field: AnyRef<'_>| matches!(field.tag(), Tag::UtcTime | Tag::GeneralizedTime);
    let mut fields = elements(der).take(1).flat_map(elements).skip(2).take(2);
    der.tag().is_constructed()
        && (fields.any(is_time)
            || depth > 0 && elements(der).any(|inner| contains_crl(inner, depth - 1)))
}
