//! A member's properties: a small map from short strings to bytes.

use crate::error::Misuse;
use crate::limits::PROPERTIES_BYTES_MAX;

use super::Malformed;
use super::cursor::Reader;

/// Encoded properties: pairs `key_length:u8 value_length:u16 key value` with ascending UTF-8 keys,
/// at most 768 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Properties<'a> {
    bytes: &'a [u8],
}

impl<'a> Properties<'a> {
    /// Validates encoded properties and wraps them.
    pub fn new(bytes: &'a [u8]) -> Result<Self, Malformed> {
        if bytes.len() > PROPERTIES_BYTES_MAX {
            return Err(Malformed("properties have more than 768 bytes"));
        }
        let mut reader = Reader::new(bytes);
        let mut last: Option<&[u8]> = None;
        while !reader.rest().is_empty() {
            let key = pair(&mut reader)?.0;
            if key.is_empty() || last.is_some_and(|last| last >= key) {
                return Err(Malformed("property keys are empty or do not ascend"));
            }
            std::str::from_utf8(key).map_err(|_| Malformed("a property key is not UTF-8"))?;
            last = Some(key);
        }
        Ok(Self { bytes })
    }

    /// Wraps bytes that [`Properties::new`] has already accepted.
    #[inline]
    pub(crate) const fn from_validated(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    /// Encodes key-value pairs, which may be given in any order.
    ///
    /// # Errors
    /// [`Misuse::Properties`] for an empty, overlong or duplicate key, a value above 65,535 bytes,
    /// or more than 768 bytes in total.
    pub fn encode<K: AsRef<str>, V: AsRef<[u8]>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Vec<u8>, Misuse> {
        let mut pairs: Vec<(K, V)> = pairs.into_iter().collect();
        let mut out = Vec::new();
        Properties::encode_into(&mut pairs, &mut out)?;
        Ok(out)
    }

    /// Sorts key-value pairs, and encodes them in place of the content of `out`.
    ///
    /// # Errors
    /// As for [`Properties::encode`].
    pub fn encode_into<K: AsRef<str>, V: AsRef<[u8]>>(
        pairs: &mut [(K, V)],
        out: &'a mut Vec<u8>,
    ) -> Result<Self, Misuse> {
        pairs.sort_unstable_by(|a, b| a.0.as_ref().cmp(b.0.as_ref()));
        out.clear();
        for (key, value) in &*pairs {
            put_pair(out, key.as_ref(), value.as_ref())?;
        }
        Self::new(out).map_err(|error| Misuse::Properties(error.0))
    }

    /// Iterates over the key-value pairs in key order.
    #[must_use]
    pub const fn pairs(&self) -> Pairs<'a> {
        Pairs {
            reader: Reader::new(self.bytes),
        }
    }

    /// Looks up the value of `key`.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&'a [u8]> {
        let mut pairs = self.pairs();
        pairs.find(|(name, _)| *name == key).map(|(_, value)| value)
    }

    /// The wire encoding of the properties.
    #[must_use]
    pub const fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }
}

fn put_pair(out: &mut Vec<u8>, key: &str, value: &[u8]) -> Result<(), Misuse> {
    let long = |_| Misuse::Properties("a key must have at most 255 bytes, a value at most 65,535");
    out.push(u8::try_from(key.len()).map_err(long)?);
    out.extend_from_slice(&u16::try_from(value.len()).map_err(long)?.to_le_bytes());
    out.extend_from_slice(key.as_bytes());
    out.extend_from_slice(value);
    Ok(())
}

fn pair<'a>(reader: &mut Reader<'a>) -> Result<(&'a [u8], &'a [u8]), Malformed> {
    let (key, value) = (reader.u8()?, reader.u16()?);
    Ok((reader.bytes(key.into())?, reader.bytes(value.into())?))
}

/// An iterator over the key-value pairs of validated [`Properties`].
#[derive(Clone, Debug)]
pub struct Pairs<'a> {
    reader: Reader<'a>,
}

impl<'a> Iterator for Pairs<'a> {
    type Item = (&'a str, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, value) = pair(&mut self.reader).ok()?;
        std::str::from_utf8(key).ok().map(|key| (key, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn g_14_properties_round_trip_sorted_by_key() {
        let bytes = Properties::encode([("role", "broker"), ("a", ""), ("é", "x")]).unwrap();
        let properties = Properties::new(&bytes).unwrap();
        let keys: Vec<&str> = properties.pairs().map(|(key, _)| key).collect();
        assert_eq!(keys, ["a", "role", "é"]);
        assert_eq!(properties.get("role"), Some(&b"broker"[..]));
        assert_eq!(properties.get("b"), None);
        for end in 1..bytes.len() {
            let cut = Properties::new(&bytes[..end]);
            assert!(cut.is_err() || cut.unwrap().pairs().count() < 3);
        }
    }

    #[test]
    fn g_14_oversized_properties_and_invalid_keys_are_rejected() {
        let value = |bytes: usize| Properties::encode([("k", vec![7; bytes])]);
        assert!(value(PROPERTIES_BYTES_MAX - 4).is_ok());
        assert!(value(PROPERTIES_BYTES_MAX - 3).is_err());
        assert!(Properties::encode([("k".repeat(256), "")]).is_err());
        assert!(Properties::encode([("k", ""), ("k", "")]).is_err());
        assert!(Properties::encode([("", "")]).is_err());
        assert!(Properties::new(&[1, 0, 0, 0xFF]).is_err());
    }
}
