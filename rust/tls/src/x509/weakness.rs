//! Refuses weak keys and signatures that webpki would accept.
//!
//! RFC 9325 section 4.5 and NIST SP 800-57 require RSA keys of at least 2048 bits, elliptic curves
//! of at least 224 bits, and SHA-2. RSA keys with exponent 3, or with a bit length that is not a
//! multiple of 8, are refused because they come from broken generators.

use x509_cert::der::asn1::{ObjectIdentifier, UintRef};
use x509_cert::der::{Decode, Reader, SliceReader, Tag, Tagged};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const RSASSA_PSS: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.10");
const EC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const ED25519: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");

/// The accepted elliptic curves: P-256, P-384 and P-521.
const CURVES: [ObjectIdentifier; 3] = [
    ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7"),
    ObjectIdentifier::new_unwrap("1.3.132.0.34"),
    ObjectIdentifier::new_unwrap("1.3.132.0.35"),
];

/// The refused signature algorithms: MD5 and SHA-1 with RSA, and SHA-1 with ECDSA and DSA.
const OLD_SIGNATURES: [ObjectIdentifier; 4] = [
    ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.4"),
    ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.5"),
    ObjectIdentifier::new_unwrap("1.2.840.10045.4.1"),
    ObjectIdentifier::new_unwrap("1.2.840.10040.4.3"),
];

const RSA_BITS_MIN: usize = 2048;
const RSA_BITS_MAX: usize = 8192;
const RSA_EXPONENT_MIN: &[u8] = &[1, 0, 1];

/// Describes why `key` is weak or unsupported; `None` if it is acceptable.
pub(crate) fn of_key(key: &SubjectPublicKeyInfoOwned) -> Option<String> {
    match key.algorithm.oid {
        RSA => of_rsa(key.subject_public_key.raw_bytes()),
        ED25519 => None,
        EC if has_explicit_curve(key) => {
            Some("its key has explicit curve parameters instead of a named curve".to_owned())
        }
        EC => {
            let curve = key.algorithm.parameters.as_ref();
            let curve = curve.and_then(|curve| curve.decode_as::<ObjectIdentifier>().ok());
            match curve.is_some_and(|curve| CURVES.contains(&curve)) {
                true => None,
                false => Some("its curve is none of P-256, P-384 and P-521".to_owned()),
            }
        }
        RSASSA_PSS => Some("its key is for RSASSA-PSS alone; use a plain RSA key".to_owned()),
        _ => Some("its key is neither RSA nor ECDSA nor Ed25519".to_owned()),
    }
}

pub(crate) fn is_rsa(key: &SubjectPublicKeyInfoOwned) -> bool {
    key.algorithm.oid == RSA
}

/// Whether an elliptic key spells out its curve, which RFC 5480 section 2.1.1 forbids.
pub(crate) fn has_explicit_curve(key: &SubjectPublicKeyInfoOwned) -> bool {
    let parameters = key.algorithm.parameters.as_ref();
    key.algorithm.oid == EC && parameters.is_some_and(|curve| curve.tag() == Tag::Sequence)
}

/// Whether an elliptic key's point is in compressed or hybrid form (SEC 1 section 2.3.3).
pub(crate) fn has_compressed_point(key: &SubjectPublicKeyInfoOwned) -> bool {
    key.algorithm.oid == EC && matches!(key.subject_public_key.raw_bytes(), [2 | 3 | 6 | 7, ..])
}

/// Names a signature algorithm that webpki does not support.
pub(crate) fn signature_name(algorithm: ObjectIdentifier) -> String {
    let arcs: Vec<u32> = algorithm.arcs().collect();
    let name = match arcs[..] {
        [1, 2, 840, 113_549, 1, 1, 4] => "MD5",
        [1, 2, 840, 113_549, 1, 1, 5] | [1, 2, 840, 10_045, 4, 1] => "SHA-1",
        [1, 2, 840, 113_549, 1, 1, 14] | [1, 2, 840, 10_045, 4, 3, 1] => "SHA-224",
        [1, 2, 840, 113_549, 1, 1, 15 | 16] => "a truncated SHA-512",
        [1, 2, 840, 113_549, 1, 1, 10] => "RSA-PSS with an unusual salt length or digest",
        [1, 2, 840, 10_040, 4, 3] | [2, 16, 840, 1, 101, 3, 4, 3, 1..=8] => "DSA",
        [2, 16, 840, 1, 101, 3, 4, 3, 9..=16] => "SHA-3",
        [1, 3, 101, 113] => "Ed448",
        _ => return format!("the algorithm {algorithm}"),
    };
    name.to_owned()
}

/// Whether a signature algorithm uses SHA-1 or MD5.
pub(crate) fn is_old_signature(algorithm: ObjectIdentifier) -> bool {
    OLD_SIGNATURES.contains(&algorithm)
}

fn of_rsa(der: &[u8]) -> Option<String> {
    let Ok((modulus, exponent)) = rsa_numbers(der) else {
        return Some("its RSA key is malformed".to_owned());
    };
    let first = modulus.first().copied().unwrap_or_default();
    let bits = modulus.len() * 8 - first.leading_zeros() as usize;
    let size_defect = match bits {
        ..RSA_BITS_MIN => Some(format!("fewer than {RSA_BITS_MIN}")),
        _ if bits > RSA_BITS_MAX => Some(format!("more than {RSA_BITS_MAX}")),
        _ if !bits.is_multiple_of(8) => Some("which is not a multiple of 8".to_owned()),
        _ => None,
    };
    if let Some(defect) = size_defect {
        return Some(format!("its RSA key has {bits} bits, {defect}"));
    }
    let is_small = (exponent.len(), exponent) < (RSA_EXPONENT_MIN.len(), RSA_EXPONENT_MIN);
    is_small.then(|| "its RSA exponent is below 65537".to_owned())
}

/// Parses an RSA public key into its modulus and exponent, without leading zeros (RFC 8017 appendix
/// A.1.1).
fn rsa_numbers(der: &[u8]) -> Result<(&[u8], &[u8]), x509_cert::der::Error> {
    SliceReader::new(der)?.sequence(|inner| {
        let modulus = UintRef::decode(inner)?.as_bytes();
        Ok::<_, x509_cert::der::Error>((modulus, UintRef::decode(inner)?.as_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use x509_cert::der::Any;
    use x509_cert::der::asn1::BitString;
    use x509_cert::spki::AlgorithmIdentifierOwned;

    fn key(
        oid: ObjectIdentifier,
        curve: Option<ObjectIdentifier>,
        bits: &[u8],
    ) -> SubjectPublicKeyInfoOwned {
        let parameters = curve.map(|curve| Any::encode_from(&curve).unwrap());
        SubjectPublicKeyInfoOwned {
            algorithm: AlgorithmIdentifierOwned { oid, parameters },
            subject_public_key: BitString::from_bytes(bits).unwrap(),
        }
    }

    fn element(tag: u8, body: &[u8]) -> Vec<u8> {
        let [high, low] = u16::try_from(body.len()).unwrap().to_be_bytes();
        let header = match body.len() {
            0..=127 => vec![tag, low],
            128..=255 => vec![tag, 0x81, low],
            _ => vec![tag, 0x82, high, low],
        };
        [header, body.to_vec()].concat()
    }

    fn rsa(bits: usize, exponent: &[u8]) -> Option<String> {
        let mut modulus = vec![0xff; bits.div_ceil(8)];
        modulus[0] >>= bits.next_multiple_of(8) - bits;
        if modulus[0] >= 0x80 {
            modulus.insert(0, 0);
        }
        let numbers = [element(2, &modulus), element(2, exponent)].concat();
        of_key(&key(RSA, None, &element(0x30, &numbers)))
    }

    #[test]
    fn rsa_key_size_and_exponent_limits_are_enforced() {
        for bits in [2048, 2056, 3072, 4096, 8192] {
            assert_eq!(rsa(bits, &[1, 0, 1]), None, "{bits} bits");
        }
        for bits in [512, 1024, 2040, 2047, 2049, 2052, 8200] {
            assert!(rsa(bits, &[1, 0, 1]).is_some(), "{bits} bits");
        }
        for exponent in [&[3][..], &[17], &[0, 255], &[0, 255, 255]] {
            assert!(rsa(2048, exponent).is_some(), "{exponent:?}");
        }
        assert_eq!(rsa(2048, &[1, 0, 3]), None);
        assert!(of_key(&key(RSA, None, b"junk")).is_some());
    }

    #[test]
    fn a_refused_rsa_key_size_is_described_by_the_one_rule_that_it_breaks() {
        for (bits, rule) in [
            (1024, "fewer than 2048"),
            (2052, "which is not a multiple of 8"),
            (8200, "more than 8192"),
        ] {
            let expected = format!("its RSA key has {bits} bits, {rule}");
            assert_eq!(rsa(bits, &[1, 0, 1]), Some(expected));
        }
    }

    #[test]
    fn only_nist_curves_and_ed25519_are_accepted_as_elliptic_keys() {
        for curve in CURVES {
            assert_eq!(of_key(&key(EC, Some(curve), &[4])), None);
        }
        let p192 = ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.1");
        assert!(of_key(&key(EC, Some(p192), &[4])).is_some());
        assert!(of_key(&key(EC, None, &[4])).is_some());
        assert_eq!(of_key(&key(ED25519, None, &[1])), None);
        for other in ["1.3.101.113", "1.2.840.10040.4.1"] {
            let other = ObjectIdentifier::new_unwrap(other);
            assert!(of_key(&key(other, None, &[1])).is_some());
        }
    }

    #[test]
    fn signatures_older_than_sha_2_are_weak() {
        for old in OLD_SIGNATURES {
            assert!(is_old_signature(old));
        }
        assert!(!is_old_signature(ED25519));
    }
}
