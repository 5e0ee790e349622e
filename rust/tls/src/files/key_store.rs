//! Opens PKCS#12 stores, and explains why one cannot be opened.

use hmac::{Hmac, KeyInit, Mac};
use p12_keystore::Pkcs12Archive;
use p12_keystore::error::Error as StoreError;
use pkcs8::der::oid::AssociatedOid;
use pkcs8::der::{Decode, Encode};
use pkcs12::kdf::{Pkcs12KeyType, derive_key};
use pkcs12::{MacData, pfx::Pfx};
use sha1::Sha1;
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512, Sha512_224, Sha512_256};
use zeroize::Zeroizing;

use crate::config::Password;

pub(crate) const NO_PASSWORD: &str = "is encrypted; give private_key_password";
pub(crate) const WRONG_PASSWORD: &str = "cannot be opened with this private_key_password: it is wrong, or the file is damaged; in \
     YAML, quote a password that looks like a number";
const OLD_STORE: &str = "is a PKCS#12 store with legacy encryption (RC2 or 3DES with SHA-1); \
     convert it with openssl pkcs12 -export, or keytool of Java 17 and later; in cert-manager, \
     set keystores.pkcs12.profile: Modern2023";
const OLD_DIGEST: &str = "is a PKCS#12 store that is encrypted with a cipher other than AES, or a \
     digest older than SHA-2; convert it with openssl pkcs12 -export, or keytool of Java 17 and later";
const UNKNOWN_MAC: &str = "is a PKCS#12 store with an unsupported kind of checksum (MAC), such as \
     PBMAC1; convert it with openssl pkcs12 -export -macalg sha256";
const TOO_MANY_ROUNDS: &str = "asks for too many rounds to open it";
const MALFORMED: &str = "is not a well-formed PKCS#12 store";

/// The most iterations of a checksum's key derivation, as in p12-keystore.
const MAC_ROUNDS_MAX: i32 = 1_000_000;

/// Opens a store with `password`, or without one: the same setting serves the key and the trust
/// store, and only one of them may need it.
pub(crate) fn open_store(
    der: &[u8],
    password: Option<&Password>,
) -> Result<Pkcs12Archive, &'static str> {
    let given = password.map_or(&[][..], Password::as_bytes);
    let words = std::str::from_utf8(given).map_err(|_| "needs a password that is UTF-8")?;
    let mut store = Pfx::from_der(der).map_err(|_| MALFORMED)?;
    let mac = store.mac_data.take();
    let wrong = password.map_or(NO_PASSWORD, |_| WRONG_PASSWORD);
    let is_made_with = |password: &[u8]| match &mac {
        Some(mac) => verify_mac(mac, password, store.auth_safe.content.value()),
        None => Ok(true),
    };
    // Tools write "no password" in two ways: as empty text with its terminator, or as no bytes.
    let words = match is_made_with(&bmp_string(words))? {
        true => words,
        false if is_made_with(&bmp_string(""))? || is_made_with(&[])? => "",
        false => return Err(wrong),
    };
    let verified = store.to_der().map_err(|_| MALFORMED)?;
    Pkcs12Archive::from_pkcs12(&verified, words).map_err(|error| match error {
        StoreError::UnsupportedEncryptionScheme => OLD_STORE,
        StoreError::InvalidParameters => TOO_MANY_ROUNDS,
        // The library passes on only the text of this error.
        StoreError::Pkcs5Error(text) if text.contains("unsupported") => OLD_DIGEST,
        StoreError::Pkcs5Error(_) => wrong,
        _ => MALFORMED,
    })
}

/// Encodes a password as RFC 7292, appendix B.1 requires: UTF-16, with a terminator.
fn bmp_string(password: &str) -> Zeroizing<Vec<u8>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(2 * password.len() + 2));
    bytes.extend(
        password
            .encode_utf16()
            .chain([0])
            .flat_map(u16::to_be_bytes),
    );
    bytes
}

/// Whether a store's checksum over `content` was made with this encoded password.
fn verify_mac(mac: &MacData, password: &[u8], content: &[u8]) -> Result<bool, &'static str> {
    if mac.iterations > MAC_ROUNDS_MAX {
        return Err(TOO_MANY_ROUNDS);
    }
    let (salt, expected) = (mac.mac_salt.as_bytes(), mac.mac.digest.as_bytes());
    macro_rules! verify_with {
        ($($digest:ty),+) => {$(
            if mac.mac.algorithm.oid == <$digest>::OID {
                let (purpose, size) = (Pkcs12KeyType::Mac, <$digest>::output_size());
                let key = Zeroizing::new(derive_key::<$digest>(password, salt, purpose, mac.iterations, size));
                let hmac = Hmac::<$digest>::new_from_slice(&key).map_err(|_| MALFORMED)?;
                return Ok(hmac.chain_update(content).verify_slice(expected).is_ok());
            }
        )+};
    }
    verify_with!(Sha1, Sha224, Sha256, Sha384, Sha512, Sha512_224, Sha512_256);
    Err(UNKNOWN_MAC)
}
