//! Decodes `brokerInfo`, the property that lists a Zeebe broker's partitions and roles. It is
//! Base64 of a Simple Binary Encoding message (template 201 of schema 0).

use std::collections::BTreeMap;

use crate::wire::Malformed;

/// The key of the member property that holds a broker's encoded [`BrokerInfo`].
pub const BROKER_INFO: &str = "brokerInfo";
/// Maximum length of the Base64 text; longer values are rejected before decoding.
pub const BROKER_INFO_CHARS_MAX: usize = 32 << 10;

const TEMPLATE: u16 = 201;
const SCHEMA: u16 = 0;
const FIXED_BYTES: usize = 16;
const SHORT: Malformed = Malformed("brokerInfo is truncated");

/// A broker's role in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The broker is the partition's Raft leader.
    Leader,
    /// The broker replicates the partition from its leader.
    Follower,
    /// The broker has the partition, but is neither leader nor follower.
    Inactive,
    /// A role number that this release does not know.
    Unknown(u8),
}

/// A partition's health on a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The partition has failed, but may recover.
    Unhealthy,
    /// The partition is working.
    Healthy,
    /// The partition has failed permanently.
    Dead,
    /// A health number that this release does not know.
    Unknown(u8),
}

/// The topology that a Zeebe broker advertises: its addresses and its role in each partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerInfo {
    /// The broker's numeric id in the cluster.
    pub node_id: i32,
    /// Number of partitions in the cluster.
    pub partitions_count: i32,
    /// Number of brokers in the cluster.
    pub cluster_size: i32,
    /// Number of brokers that replicate each partition.
    pub replication_factor: i32,
    /// The broker's Zeebe version, such as `8.5.8`.
    pub version: String,
    /// The broker's addresses by API name. Gateways send commands to `commandApi`.
    pub addresses: BTreeMap<String, String>,
    /// The broker's role, by partition id.
    pub roles: BTreeMap<i32, Role>,
    /// The Raft term of each partition that the broker leads, by partition id.
    pub terms: BTreeMap<i32, i64>,
    /// The health of the broker's replicas, by partition id.
    pub health: BTreeMap<i32, Health>,
}

impl BrokerInfo {
    /// Decodes the property's value, skipping fields that newer Zeebe versions append.
    ///
    /// # Errors
    /// [`Malformed`] if the value is not Base64, has another template, or is truncated.
    pub fn decode(property: &[u8]) -> Result<Self, Malformed> {
        let bytes = from_base64(property)?;
        let mut reader = Reader(&bytes);
        let [block, template, schema] = [reader.u16()?, reader.u16()?, reader.u16()?];
        if (template, schema) != (TEMPLATE, SCHEMA) {
            return Err(Malformed("brokerInfo has an unknown template"));
        }
        reader.u16()?; // Skip the schema version: the lengths show which fields are present.
        let mut info = Self::read_fixed(reader.bytes(block.into())?)?;
        info.read_addresses(&mut reader)?;
        reader.group(|entry| {
            info.roles.insert(entry.i32()?, role(entry.u8()?));
            Ok(())
        })?;
        reader.group(|entry| {
            info.terms.insert(entry.i32()?, entry.i64()?);
            Ok(())
        })?;
        info.version = reader.text()?;
        if !reader.0.is_empty() {
            reader.group(|entry| {
                info.health.insert(entry.i32()?, health(entry.u8()?));
                Ok(())
            })?;
        }
        Ok(info)
    }

    fn read_fixed(block: &[u8]) -> Result<Self, Malformed> {
        if block.len() < FIXED_BYTES {
            return Err(SHORT);
        }
        let mut fixed = Reader(block);
        Ok(Self {
            node_id: fixed.i32()?,
            partitions_count: fixed.i32()?,
            cluster_size: fixed.i32()?,
            replication_factor: fixed.i32()?,
            ..Self::default()
        })
    }

    fn read_addresses(&mut self, reader: &mut Reader<'_>) -> Result<(), Malformed> {
        let (block, count) = (reader.u16()?, reader.u8()?);
        for _ in 0..count {
            reader.bytes(block.into())?;
            let name = reader.text()?;
            self.addresses.insert(name, reader.text()?);
        }
        Ok(())
    }
}

const fn role(number: u8) -> Role {
    match number {
        0 => Role::Leader,
        1 => Role::Follower,
        2 => Role::Inactive,
        other => Role::Unknown(other),
    }
}

const fn health(number: u8) -> Health {
    match number {
        0 => Health::Unhealthy,
        1 => Health::Healthy,
        2 => Health::Dead,
        other => Health::Unknown(other),
    }
}

/// Reads little-endian fields from the front of a slice.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let (bytes, rest) = self.0.split_at_checked(count).ok_or(SHORT)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (bytes, rest) = self.0.split_first_chunk::<N>().ok_or(SHORT)?;
        self.0 = rest;
        Ok(*bytes)
    }

    fn u8(&mut self) -> Result<u8, Malformed> {
        self.array().map(|[byte]| byte)
    }

    fn u16(&mut self) -> Result<u16, Malformed> {
        self.array().map(u16::from_le_bytes)
    }

    fn i32(&mut self) -> Result<i32, Malformed> {
        self.array().map(i32::from_le_bytes)
    }

    fn i64(&mut self) -> Result<i64, Malformed> {
        self.array().map(i64::from_le_bytes)
    }

    fn text(&mut self) -> Result<String, Malformed> {
        let length = u32::from_le_bytes(self.array()?) as usize;
        let bytes = self.bytes(length)?;
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }

    /// Reads an SBE repeating group (entry length, entry count, entries), calling `read` per entry.
    fn group(
        &mut self,
        mut read: impl FnMut(&mut Reader<'_>) -> Result<(), Malformed>,
    ) -> Result<(), Malformed> {
        let (block, count) = (self.u16()?, self.u8()?);
        for _ in 0..count {
            read(&mut Reader(self.bytes(block.into())?))?;
        }
        Ok(())
    }
}

fn from_base64(text: &[u8]) -> Result<Vec<u8>, Malformed> {
    if text.len() > BROKER_INFO_CHARS_MAX {
        return Err(Malformed("brokerInfo is too large"));
    }
    let end = text.len() - text.iter().rev().take_while(|byte| **byte == b'=').count();
    let mut bytes = Vec::with_capacity(text.len() / 4 * 3);
    let (mut bits, mut count) = (0_u32, 0);
    for &character in &text[..end] {
        bits = bits << 6 | sextet(character)?;
        count += 6;
        if count >= 8 {
            count -= 8;
            bytes.push((bits >> count) as u8);
        }
        bits &= 0xFF;
    }
    Ok(bytes)
}

fn sextet(character: u8) -> Result<u32, Malformed> {
    let value = match character {
        b'A'..=b'Z' => character - b'A',
        b'a'..=b'z' => character - b'a' + 26,
        b'0'..=b'9' => character - b'0' + 52,
        b'+' => 62,
        b'/' => 63,
        _ => return Err(Malformed("brokerInfo is not Base64")),
    };
    Ok(value.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The encoding of broker 1, which leads partition 1 in term 7 and follows in partition 2.
    const PROPERTY: &[u8] =
        b"EADJAAAABAABAAAAAgAAAAMAAAADAAAAAAABCgAAAGNvbW1hbmRBcGkPAAAAMTI3LjAuMC\
        4xOjI2NTAxBQACAQAAAAACAAAAAQwAAQEAAAAHAAAAAAAAAAUAAAA4LjUuOAUAAgEAAAAB\
        AgAAAAI=";

    fn info() -> BrokerInfo {
        BrokerInfo {
            node_id: 1,
            partitions_count: 2,
            cluster_size: 3,
            replication_factor: 3,
            version: "8.5.8".into(),
            addresses: BTreeMap::from([("commandApi".into(), "127.0.0.1:26501".into())]),
            roles: BTreeMap::from([(1, Role::Leader), (2, Role::Follower)]),
            terms: BTreeMap::from([(1, 7)]),
            health: BTreeMap::from([(1, Health::Healthy), (2, Health::Dead)]),
        }
    }

    #[test]
    fn broker_info_decodes_partitions_roles_terms_and_health() {
        assert_eq!(BrokerInfo::decode(PROPERTY), Ok(info()));
    }

    #[test]
    fn truncated_or_corrupt_broker_info_never_panics() {
        for end in (0..PROPERTY.len() - 4).step_by(4) {
            let decoded = BrokerInfo::decode(&PROPERTY[..end]);
            // Older Zeebe versions do not send the final list of partition health, so input that is
            // cut just before that list is still valid.
            assert!(decoded.is_err() || decoded.is_ok_and(|info| info.health.is_empty()));
        }
        for at in 0..PROPERTY.len() {
            let mut changed = PROPERTY.to_vec();
            changed[at] = b'/';
            let _ = BrokerInfo::decode(&changed);
        }
        assert!(BrokerInfo::decode(b"not base 64!").is_err());
        assert!(BrokerInfo::decode(&[b'A'; BROKER_INFO_CHARS_MAX + 1]).is_err());
    }
}
