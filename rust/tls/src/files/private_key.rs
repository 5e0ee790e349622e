//! Detects, decrypts and validates private keys in the formats that tools write.

use pkcs8::PrivateKeyInfoRef;
use pkcs8::der::asn1::{AnyRef, ObjectIdentifier, OctetStringRef};
use pkcs8::der::{Decode, Reader, SliceReader, Tag, Tagged};
use pkcs8::pkcs5::pbes2::{Kdf, PBES2_OID, Parameters};
use pkcs8::spki::AlgorithmIdentifierRef;
use rustls::pki_types::PrivateKeyDer;
use zeroize::Zeroizing;

use crate::config::Password;
use crate::error::Error;
use crate::files::key_store::{NO_PASSWORD, WRONG_PASSWORD, open_store};
use crate::files::pem::{self, Section};
use crate::files::source::Content;
use crate::files::store_entries::{self, Selection};
use crate::x509::asn1::elements;

/// Maximum PBKDF2 iteration count of an encrypted key.
const PBKDF2_ROUNDS_MAX: u32 = 10_000_000;
/// Maximum scrypt memory cost of an encrypted key, in bytes.
const SCRYPT_BYTES_MAX: u64 = 256 << 20;
/// Maximum scrypt parallelization parameter, which is the number of passes over its memory.
const SCRYPT_PASSES_MAX: u16 = 16;

/// The size of the longest RSA modulus, with its sign byte.
const MODULUS_BYTES_MAX: usize = 8192 / 8 + 1;

const ID_DSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10040.4.1");

const ID_RSASSA_PSS: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.10");

const NO_KEY: &str = "holds no private key: neither a PEM section of one nor DER nor PKCS#12";
const NOT_DER: &str = "holds a private key that is not well-formed";
const OLD_PASSWORD_FORMAT: &str = "is encrypted with a weak legacy scheme (PBES1 or DEK-Info); \
     convert it with openssl pkcs8 -topk8 -v2 aes-256-cbc";
const OLD_ALGORITHM: &str = "is encrypted with a cipher other than AES, or a digest older than \
     SHA-2; convert it with openssl pkcs8 -topk8 -v2 aes-256-cbc";
const JAVA_STORE: &str = "is a Java key store (JKS or JCEKS); convert it with keytool \
     -importkeystore -srckeystore FILE -destkeystore FILE.p12 -deststoretype PKCS12";
const DSA: &str = "is a DSA key, which TLS 1.3 does not support; make an ECDSA, Ed25519 or RSA key";
const RSASSA_PSS: &str = "is an RSASSA-PSS key, which is not supported; make a plain RSA key, which \
     TLS 1.3 uses with PSS as well, or an ECDSA one";
const MULTI_PRIME: &str = "is an RSA key with more than two primes, which is not supported; make a \
     key with two primes, and issue a certificate for it";
const LONG_RSA: &str = "is an RSA key of more than 8192 bits, which is not supported; make a shorter \
     key, and issue a certificate for it";
const OTHER_ALGORITHM: &str = "is neither an RSA (2048 bits or more), an ECDSA (P-256, P-384, P-521) \
     nor an Ed25519 key, or is damaged; make such a key, and issue a certificate for it";
const OPENSSH: &str = "is an OpenSSH key; convert a copy with ssh-keygen -p -m PKCS8";

/// A decrypted private key, with its chain if it came from a PKCS#12 store.
pub(crate) struct PrivateKey {
    format: KeyFormat,
    der: Zeroizing<Vec<u8>>,
    pub(crate) chain: Selection,
}

#[derive(Clone, Copy)]
enum KeyFormat {
    Pkcs8,
    Pkcs1,
    Sec1,
}

impl PrivateKey {
    /// Parses the single private key in `content`, decrypting it if necessary.
    pub(crate) fn open(content: &Content, password: Option<&Password>) -> Result<Self, Error> {
        let opened = match pem::is_pem(&content.bytes) {
            true => from_pem(&content.bytes, password),
            false => from_der(&content.bytes, password),
        };
        opened.map_err(|reason| content.error(reason))
    }

    /// Borrows the key in the form from which rustls makes a signing key.
    pub(crate) fn der(&self) -> PrivateKeyDer<'_> {
        match self.format {
            KeyFormat::Pkcs8 => PrivateKeyDer::Pkcs8(self.der[..].into()),
            KeyFormat::Pkcs1 => PrivateKeyDer::Pkcs1(self.der[..].into()),
            KeyFormat::Sec1 => PrivateKeyDer::Sec1(self.der[..].into()),
        }
    }

    /// Explains why rustls makes no signing key of this one.
    pub(crate) fn refusal(&self) -> &'static str {
        let wrapped = PrivateKeyInfoRef::from_der(&self.der);
        let inner = wrapped.map_or(&self.der[..], |info| info.private_key.as_bytes());
        let fields = AnyRef::from_der(inner).into_iter().flat_map(elements);
        // An RSA key begins with its version and modulus (RFC 8017 appendix A.1.2).
        let mut numbers = fields
            .filter(|field| field.tag() == Tag::Integer)
            .map(AnyRef::value);
        match (numbers.next(), numbers.next()) {
            (Some([1]), Some(_)) => MULTI_PRIME,
            (_, Some(modulus)) if modulus.len() > MODULUS_BYTES_MAX => LONG_RSA,
            _ => OTHER_ALGORITHM,
        }
    }

    fn new(format: KeyFormat, der: Zeroizing<Vec<u8>>) -> Self {
        Self {
            format,
            der,
            chain: Selection::default(),
        }
    }
}

/// Refuses Java's own key store formats, which their first four bytes identify.
pub(crate) fn check_not_java_store(bytes: &[u8]) -> Result<(), &'static str> {
    match bytes {
        [0xFE, 0xED, 0xFE, 0xED, ..] | [0xCE, 0xCE, 0xCE, 0xCE, ..] => Err(JAVA_STORE),
        _ => Ok(()),
    }
}

/// Whether `der` is a PKCS#12 store: a SEQUENCE that begins with version 3.
pub(crate) fn is_pkcs12(der: &[u8]) -> bool {
    matches!(first_element(der), Some((Tag::Integer, [3])))
}

fn from_pem(text: &[u8], password: Option<&Password>) -> Result<PrivateKey, &'static str> {
    let mut keys = pem::sections(text)?;
    keys.retain(|section| section.label.ends_with("PRIVATE KEY"));
    match keys.pop() {
        None => Err("holds no PEM section of a private key"),
        Some(_) if !keys.is_empty() => Err("holds more than one private key; keep one"),
        Some(key) => from_section(key, password),
    }
}

fn from_section(section: Section, password: Option<&Password>) -> Result<PrivateKey, &'static str> {
    match section.label.as_str() {
        "OPENSSH PRIVATE KEY" => Err(OPENSSH),
        "DSA PRIVATE KEY" => Err(DSA),
        _ if section.is_encrypted => Err(OLD_PASSWORD_FORMAT),
        "ENCRYPTED PRIVATE KEY" => decrypt(&section.der, password),
        "PRIVATE KEY" => from_pkcs8(section.der),
        "RSA PRIVATE KEY" => Ok(PrivateKey::new(KeyFormat::Pkcs1, section.der)),
        "EC PRIVATE KEY" => Ok(PrivateKey::new(KeyFormat::Sec1, section.der)),
        _ => Err("holds a private key of an unknown kind"),
    }
}

/// Parses a private key in DER. Unlike PEM, DER has no label, so the format is detected from the
/// first two ASN.1 elements.
fn from_der(der: &[u8], password: Option<&Password>) -> Result<PrivateKey, &'static str> {
    check_not_java_store(der)?;
    let copy = || Zeroizing::new(der.to_vec());
    match (first_element(der), second_tag(der)) {
        (Some((Tag::Integer, [3])), _) => from_store(der, password),
        (Some((Tag::Sequence, _)), Some(Tag::OctetString)) => decrypt(der, password),
        (Some((Tag::Integer, _)), Some(Tag::Sequence)) => from_pkcs8(copy()),
        (Some((Tag::Integer, _)), Some(Tag::Integer)) => {
            Ok(PrivateKey::new(KeyFormat::Pkcs1, copy()))
        }
        (Some((Tag::Integer, [1])), Some(Tag::OctetString)) => {
            Ok(PrivateKey::new(KeyFormat::Sec1, copy()))
        }
        _ if pem::is_utf16(der) => Err(pem::UTF16),
        _ => Err(NO_KEY),
    }
}

fn first_element(der: &[u8]) -> Option<(Tag, &[u8])> {
    let inner = AnyRef::from_der(der)
        .ok()
        .filter(|field| field.tag() == Tag::Sequence)?;
    let first = AnyRef::decode(&mut SliceReader::new(inner.value()).ok()?).ok()?;
    Some((first.tag(), first.value()))
}

fn second_tag(der: &[u8]) -> Option<Tag> {
    let inner = AnyRef::from_der(der).ok()?;
    let mut reader = SliceReader::new(inner.value()).ok()?;
    AnyRef::decode(&mut reader).ok()?;
    AnyRef::decode(&mut reader).ok().map(|second| second.tag())
}

fn from_store(der: &[u8], password: Option<&Password>) -> Result<PrivateKey, &'static str> {
    let store = open_store(der, password)?;
    let key = store
        .keys
        .first()
        .ok_or("is a PKCS#12 store without a private key")?;
    let copy = Zeroizing::new(key.key.as_der().to_vec());
    Ok(PrivateKey {
        chain: store_entries::chain(&store),
        ..from_pkcs8(copy)?
    })
}

fn from_pkcs8(der: Zeroizing<Vec<u8>>) -> Result<PrivateKey, &'static str> {
    let algorithm = PrivateKeyInfoRef::from_der(&der)
        .map_err(|_| NOT_DER)?
        .algorithm
        .oid;
    match algorithm {
        ID_DSA => Err(DSA),
        ID_RSASSA_PSS => Err(RSASSA_PSS),
        _ => Ok(PrivateKey::new(KeyFormat::Pkcs8, der)),
    }
}

/// Decrypts an `EncryptedPrivateKeyInfo` (RFC 5958 section 3).
fn decrypt(der: &[u8], password: Option<&Password>) -> Result<PrivateKey, &'static str> {
    let (algorithm, sealed) = encrypted_info(der).map_err(|_| NOT_DER)?;
    let parameters = match algorithm.parameters {
        Some(parameters) if algorithm.oid == PBES2_OID => parameters,
        _ => return Err(OLD_PASSWORD_FORMAT),
    };
    let parameters: Parameters = parameters.decode_as().map_err(|_| OLD_ALGORITHM)?;
    check_kdf_cost(&parameters.kdf)?;
    let password = password.ok_or(NO_PASSWORD)?;
    let opened = parameters
        .decrypt(password.as_bytes(), sealed)
        .map(Zeroizing::new)
        .map_err(|error| match error {
            pkcs8::pkcs5::Error::UnsupportedAlgorithm { .. } => OLD_ALGORITHM,
            _ => WRONG_PASSWORD,
        })?;
    // About one wrong password in 256 yields valid padding, so decryption succeeds and only parsing
    // the key fails. That is reported as a wrong password too.
    from_pkcs8(opened).map_err(|reason| match reason {
        NOT_DER => WRONG_PASSWORD,
        other => other,
    })
}

fn encrypted_info(der: &[u8]) -> Result<(AlgorithmIdentifierRef<'_>, &[u8]), pkcs8::der::Error> {
    let mut reader = SliceReader::new(der)?;
    reader.sequence(|inner| {
        let algorithm = AlgorithmIdentifierRef::decode(inner)?;
        Ok((algorithm, <&OctetStringRef>::decode(inner)?.as_bytes()))
    })
}

/// Limits the cost of key derivation, which the key file could set arbitrarily high.
fn check_kdf_cost(kdf: &Kdf) -> Result<(), &'static str> {
    let is_within_limits = match kdf {
        Kdf::Pbkdf2(params) => params.iteration_count <= PBKDF2_ROUNDS_MAX,
        Kdf::Scrypt(params) => {
            let bytes = params
                .cost_parameter
                .checked_mul(128 * u64::from(params.block_size));
            bytes.is_some_and(|bytes| bytes <= SCRYPT_BYTES_MAX)
                && params.parallelization <= SCRYPT_PASSES_MAX
        }
        _ => false,
    };
    match is_within_limits {
        true => Ok(()),
        false => Err("asks for more work to open it than is allowed"),
    }
}
