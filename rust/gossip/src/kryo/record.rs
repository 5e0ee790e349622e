//! The Kryo encoding of a Zeebe member's record.

use std::collections::BTreeMap;

use super::limits::{PROPERTIES_BYTES_MAX, PROPERTIES_MAX, STRING_UNITS_MAX};
use super::names::{Class, NamesRead, NamesWritten};
use super::reader::{Reader, int, long, string};
use super::writer::Writer;
use crate::wire::Malformed;

const STRING: u32 = 3;
const PROPERTIES: u32 = 54;
const NULL: u32 = 0;
const NOT_NULL: u8 = 1;

/// A member's address: a host and a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort {
    /// A host name or an IP address.
    pub name: String,
    /// The port, which serves both TCP and UDP.
    pub port: u16,
}

/// A Zeebe member's state. If two records have the same incarnation number, the one with the later
/// variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberState {
    /// The member responds to probes.
    Alive,
    /// The member has failed a probe, and may still refute the suspicion.
    Suspect,
    /// The member has failed or left.
    Dead,
}

/// The semantic version of Zeebe that a member runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Release {
    /// The major version.
    pub major: i32,
    /// The minor version.
    pub minor: i32,
    /// The patch version.
    pub patch: i32,
    /// The pre-release suffix after a hyphen, such as `SNAPSHOT`.
    pub build: Option<String>,
    /// The build metadata after a plus sign.
    pub metadata: Option<String>,
}

/// The description and state of one member, as Zeebe's membership protocol exchanges it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The member's unique id in the cluster.
    pub id: String,
    /// The address at which the member receives requests and datagrams.
    pub address: Option<HostPort>,
    /// The machine name that the member advertises.
    pub host: Option<String>,
    /// The rack that the member advertises.
    pub rack: Option<String>,
    /// The availability zone that the member advertises.
    pub zone: Option<String>,
    /// SWIM's incarnation number, which orders the records of one member. It starts at the
    /// wall-clock time in milliseconds, and only that member raises it.
    pub incarnation: i64,
    /// The start time of the member's process, in wall-clock milliseconds. It identifies a restart.
    pub timestamp: i64,
    /// The member's state; `None` in the placeholder record for a seed address (a contact point)
    /// that has never replied.
    pub state: Option<MemberState>,
    /// The Zeebe version that the member runs.
    pub release: Option<Release>,
    /// The key-value pairs that the member advertises.
    pub properties: BTreeMap<String, String>,
}

impl Record {
    /// Checks that properties are within the limits on their number and size.
    ///
    /// # Errors
    /// [`Malformed`], naming the exceeded limit.
    pub fn check_properties(properties: &BTreeMap<String, String>) -> Result<(), Malformed> {
        if properties.len() > PROPERTIES_MAX {
            return Err(Malformed("a member has too many properties"));
        }
        let bytes: usize = properties.iter().map(|(k, v)| k.len() + v.len()).sum();
        let is_long = |text: &String| text.encode_utf16().count() > STRING_UNITS_MAX;
        if bytes > PROPERTIES_BYTES_MAX || properties.iter().any(|(k, v)| is_long(k) || is_long(v))
        {
            return Err(Malformed("a member's properties are too large"));
        }
        Ok(())
    }

    pub(super) fn write(&self, writer: &mut Writer, names: &mut NamesWritten) {
        names.next(Class::Record, writer);
        writer.field(|out| write_address(self.address.as_ref(), out));
        writer.field(|out| out.string(self.host.as_deref()));
        writer.field(|out| write_member_id(&self.id, out, names));
        writer.field(|out| write_member_id(&self.id, out, names));
        writer.field(|out| out.long(self.incarnation));
        writer.field(|out| write_properties(&self.properties, out));
        writer.field(|out| out.string(self.rack.as_deref()));
        let ordinal = self.state.map_or(0, |state| state as u32 + 1);
        writer.field(|out| out.varint(ordinal));
        writer.field(|out| out.long(self.timestamp));
        writer.field(|out| write_release(self.release.as_ref(), out, names));
        writer.field(|out| out.string(self.zone.as_deref()));
    }

    pub(super) fn read(reader: &mut Reader<'_>, names: &mut NamesRead) -> Result<Self, Malformed> {
        let mut record = Self::default();
        for name in names.next(Class::Record, reader)? {
            record.read_field(name, reader, names)?;
        }
        if record.id.is_empty() {
            return Err(Malformed("a member has no id"));
        }
        Ok(record)
    }

    fn read_field(
        &mut self,
        name: &str,
        reader: &mut Reader<'_>,
        names: &mut NamesRead,
    ) -> Result<(), Malformed> {
        match name {
            "address" => self.address = reader.field(read_address)?,
            "host" => self.host = reader.field(string)?,
            "id" => self.id = reader.field(|input| read_member_id(input, names))?,
            "incarnationNumber" => self.incarnation = reader.field(long)?,
            "properties" => self.properties = reader.field(read_properties)?,
            "rack" => self.rack = reader.field(string)?,
            "state" => self.state = reader.field(read_state)?,
            "timestamp" => self.timestamp = reader.field(long)?,
            "version" => self.release = reader.field(|input| read_release(input, names))?,
            "zone" => self.zone = reader.field(string)?,
            _ => reader.skip_field()?,
        }
        Ok(())
    }
}

pub(super) fn write_address(host: Option<&HostPort>, out: &mut Writer) {
    let Some(host) = host else {
        return out.byte(0);
    };
    out.byte(NOT_NULL);
    out.string(Some(&host.name));
    out.bytes(&u32::from(host.port).to_le_bytes());
}

pub(super) fn read_address(reader: &mut Reader<'_>) -> Result<Option<HostPort>, Malformed> {
    if is_null(reader)? {
        return Ok(None);
    }
    let name = reader.string()?.filter(|name| !name.is_empty());
    let name = name.ok_or(Malformed("an address has no host"))?;
    let port = u16::try_from(reader.fixed_int()?);
    let port = port.map_err(|_| Malformed("a port is not below 65,536"))?;
    Ok(Some(HostPort { name, port }))
}

fn is_null(reader: &mut Reader<'_>) -> Result<bool, Malformed> {
    match reader.byte()? {
        0 => Ok(true),
        NOT_NULL => Ok(false),
        _ => Err(Malformed("a value has an invalid null marker")),
    }
}

fn write_member_id(id: &str, out: &mut Writer, names: &mut NamesWritten) {
    out.varint(Class::MemberId.number());
    names.next(Class::MemberId, out);
    out.field(|inner| {
        inner.varint(STRING);
        inner.string(Some(id));
    });
}

fn read_member_id(reader: &mut Reader<'_>, names: &mut NamesRead) -> Result<String, Malformed> {
    expect_class(reader, Class::MemberId.number())?;
    let mut id = String::new();
    for name in names.next(Class::MemberId, reader)? {
        match name {
            "identifier" => id = reader.field(read_text)?,
            _ => reader.skip_field()?,
        }
    }
    Ok(id)
}

pub(super) fn expect_class(reader: &mut Reader<'_>, number: u32) -> Result<(), Malformed> {
    match reader.varint()? {
        found if found == number => Ok(()),
        _ => Err(Malformed("a value has an unexpected class")),
    }
}

fn read_text(reader: &mut Reader<'_>) -> Result<String, Malformed> {
    expect_class(reader, STRING)?;
    let text = reader.string()?;
    text.ok_or(Malformed("a text is null"))
}

fn read_state(reader: &mut Reader<'_>) -> Result<Option<MemberState>, Malformed> {
    match reader.varint()? {
        0 => Ok(None),
        1 => Ok(Some(MemberState::Alive)),
        2 => Ok(Some(MemberState::Suspect)),
        3 => Ok(Some(MemberState::Dead)),
        _ => Err(Malformed("a member's state is not known")),
    }
}

fn write_properties(properties: &BTreeMap<String, String>, out: &mut Writer) {
    out.varint(PROPERTIES);
    out.varint(properties.len() as u32 + 1);
    for text in properties.iter().flat_map(|(key, value)| [key, value]) {
        out.varint(STRING);
        out.string(Some(text));
    }
}

fn read_properties(reader: &mut Reader<'_>) -> Result<BTreeMap<String, String>, Malformed> {
    let mut properties = BTreeMap::new();
    match reader.varint()? {
        NULL => return Ok(properties),
        PROPERTIES => {}
        _ => return Err(Malformed("the properties have an unexpected class")),
    }
    let count = reader.varint()? as usize;
    if !(1..=PROPERTIES_MAX + 1).contains(&count) {
        return Err(Malformed("a member has too many properties"));
    }
    for _ in 1..count {
        let key = read_text(reader)?;
        properties.insert(key, read_text(reader)?);
    }
    Record::check_properties(&properties)?;
    Ok(properties)
}

fn write_release(release: Option<&Release>, out: &mut Writer, names: &mut NamesWritten) {
    let Some(release) = release else {
        return out.byte(0);
    };
    out.byte(NOT_NULL);
    names.next(Class::Version, out);
    out.field(|inner| inner.string(release.build.as_deref()));
    out.field(|inner| inner.int(release.major));
    out.field(|inner| inner.string(release.metadata.as_deref()));
    out.field(|inner| inner.int(release.minor));
    out.field(|inner| inner.int(release.patch));
}

fn read_release(
    reader: &mut Reader<'_>,
    names: &mut NamesRead,
) -> Result<Option<Release>, Malformed> {
    if is_null(reader)? {
        return Ok(None);
    }
    let mut release = Release::default();
    for name in names.next(Class::Version, reader)? {
        match name {
            "build" => release.build = reader.field(string)?,
            "major" => release.major = reader.field(int)?,
            "metadata" => release.metadata = reader.field(string)?,
            "minor" => release.minor = reader.field(int)?,
            "patch" => release.patch = reader.field(int)?,
            _ => reader.skip_field()?,
        }
    }
    Ok(Some(release))
}
