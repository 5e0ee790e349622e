//! Verifies the signature of a single certificate or CRL.
//!
//! webpki does this only while building a certification path, and only for X.509 version 3.
//! Certificates and CRLs have the same outer structure (RFC 5280 sections 4.1 and 5.1): signed
//! data, algorithm and signature.

use rustls::crypto::WebPkiSupportedAlgorithms;
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::{Decode, Encode, Reader, SliceReader};
use x509_cert::spki::{AlgorithmIdentifierRef, SubjectPublicKeyInfoOwned};

/// Whether the certificate or CRL `der` has a valid signature for the public key `key`.
pub(crate) fn is_signed_by(
    der: &[u8],
    key: &SubjectPublicKeyInfoOwned,
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let Ok((message, algorithm, signature)) = parts(der) else {
        return false;
    };
    let (Some(bits), Some(kind)) = (key.subject_public_key.as_bytes(), content(&key.algorithm))
    else {
        return false;
    };
    let Some(algorithm) = content(&algorithm) else {
        return false;
    };
    algorithms.all.iter().any(|known| {
        known.signature_alg_id().as_ref() == algorithm
            && known.public_key_alg_id().as_ref() == kind
            && known.verify_signature(bits, message, signature).is_ok()
    })
}

/// Whether the signature of the certificate or CRL `der` uses one of `algorithms`.
pub(crate) fn has_supported_algorithm(der: &[u8], algorithms: &WebPkiSupportedAlgorithms) -> bool {
    let used = parts(der).ok().and_then(|(_, used, _)| content(&used));
    let mut known = algorithms
        .all
        .iter()
        .map(|algorithm| algorithm.signature_alg_id());
    used.is_some_and(|used| known.any(|id| id.as_ref() == used))
}

type Parts<'a> = (&'a [u8], AlgorithmIdentifierRef<'a>, &'a [u8]);

fn parts(der: &[u8]) -> Result<Parts<'_>, x509_cert::der::Error> {
    SliceReader::new(der)?.sequence(|inner| {
        let message = inner.tlv_bytes()?;
        let algorithm = AlgorithmIdentifierRef::decode(inner)?;
        let signature = BitStringRef::decode(inner)?;
        Ok::<_, x509_cert::der::Error>((message, algorithm, signature.raw_bytes()))
    })
}

/// Encodes an algorithm or a key without its outer tag and length, the form in which rustls has them.
pub(crate) fn content(value: &impl Encode) -> Option<Vec<u8>> {
    let der = value.to_der().ok()?;
    Some(AnyRef::from_der(&der).ok()?.value().to_vec())
}
