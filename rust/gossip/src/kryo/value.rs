//! Top-level values: requests, replies and datagram payloads.

use super::limits::{RECORD_BYTES_MIN, RECORDS_MAX, VALUE_BYTES_MAX};
use super::names::{Class, NamesRead, NamesWritten};
use super::reader::Reader;
use super::record::{Record, expect_class};
use super::writer::Writer;
use crate::wire::Malformed;

const ARRAY_LIST: u32 = 38;
const BOOLEAN: u32 = 5;

fn decode_value<T>(
    bytes: &[u8],
    read: impl FnOnce(&mut Reader<'_>, &mut NamesRead) -> Result<T, Malformed>,
) -> Result<T, Malformed> {
    if bytes.len() > VALUE_BYTES_MAX {
        return Err(Malformed("a value is too large"));
    }
    let mut reader = Reader::new(bytes);
    let value = read(&mut reader, &mut NamesRead::default())?;
    reader.end()?;
    Ok(value)
}

fn encode_value(write: impl FnOnce(&mut Writer, &mut NamesWritten)) -> Vec<u8> {
    let mut writer = Writer::default();
    write(&mut writer, &mut NamesWritten::default());
    writer.finish()
}

/// Encodes a single member record.
#[must_use]
pub fn encode_record(record: &Record) -> Vec<u8> {
    encode_value(|out, names| write_tagged(record, out, names))
}

/// Decodes a single member record, such as the reply to a probe.
///
/// # Errors
/// [`Malformed`] if the bytes are not exactly one record.
pub fn decode_record(bytes: &[u8]) -> Result<Record, Malformed> {
    decode_value(bytes, read_tagged)
}

/// Encodes a probe request: the prober's record and its record of the target.
#[must_use]
pub fn encode_pair(left: &Record, right: &Record) -> Vec<u8> {
    encode_value(|out, names| {
        out.varint(Class::Pair.number());
        names.next(Class::Pair, out);
        out.field(|inner| write_tagged(left, inner, names));
        out.field(|inner| write_tagged(right, inner, names));
    })
}

/// Decodes a probe request: the prober's record and its record of the target.
///
/// # Errors
/// [`Malformed`] if the bytes are not exactly one pair of records.
pub fn decode_pair(bytes: &[u8]) -> Result<(Record, Record), Malformed> {
    decode_value(bytes, |reader, names| {
        expect_class(reader, Class::Pair.number())?;
        let (mut left, mut right) = (None, None);
        for name in names.next(Class::Pair, reader)? {
            match name {
                "left" => left = Some(reader.field(|input| read_tagged(input, names))?),
                "right" => right = Some(reader.field(|input| read_tagged(input, names))?),
                _ => reader.skip_field()?,
            }
        }
        let both = left.zip(right);
        both.ok_or(Malformed("a pair has one side only"))
    })
}

/// Encodes a list of records: the payload of a gossip datagram or of a sync reply.
#[must_use]
pub fn encode_list<'a>(records: impl ExactSizeIterator<Item = &'a Record>) -> Vec<u8> {
    encode_value(|out, names| {
        out.varint(ARRAY_LIST);
        let count = records.len() as u32;
        if count == 0 {
            return out.varint(1);
        }
        out.flagged(true, count + 1);
        out.varint(Class::Record.number());
        out.byte(0);
        for record in records {
            record.write(out, names);
        }
    })
}

/// Decodes a list of records.
///
/// # Errors
/// [`Malformed`] if the bytes are not exactly one list, or it exceeds [`RECORDS_MAX`].
pub fn decode_list(bytes: &[u8]) -> Result<Vec<Record>, Malformed> {
    decode_value(bytes, |reader, names| {
        expect_class(reader, ARRAY_LIST)?;
        let (same_class, count) = reader.flagged()?;
        let count = (count as usize).checked_sub(1);
        let count = count.ok_or(Malformed("a list is null"))?;
        if count > RECORDS_MAX || count > reader.rest().len() / RECORD_BYTES_MIN {
            return Err(Malformed("a list is too long or truncated"));
        }
        let nullable = same_class && read_list_head(reader)?;
        let mut records = Vec::with_capacity(count);
        for _ in 0..count {
            let tagged = !same_class;
            records.extend(read_element(reader, names, tagged, nullable)?);
        }
        Ok(records)
    })
}

/// Reads the header of a list whose elements all have the same class. Returns whether elements may
/// be null.
fn read_list_head(reader: &mut Reader<'_>) -> Result<bool, Malformed> {
    expect_class(reader, Class::Record.number())?;
    match reader.byte()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("a flag is neither true nor false")),
    }
}

fn read_element(
    reader: &mut Reader<'_>,
    names: &mut NamesRead,
    tagged: bool,
    nullable: bool,
) -> Result<Option<Record>, Malformed> {
    if tagged {
        return read_tagged(reader, names).map(Some);
    }
    if nullable && reader.byte()? == 0 {
        return Ok(None);
    }
    Record::read(reader, names).map(Some)
}

/// Encodes the reply to an indirect probe request: whether the target responded.
#[must_use]
pub fn encode_boolean(value: bool) -> Vec<u8> {
    vec![BOOLEAN as u8, u8::from(value)]
}

/// Decodes the reply to an indirect probe request: whether the target responded.
///
/// # Errors
/// [`Malformed`] if the bytes are not a Kryo boolean.
pub fn decode_boolean(bytes: &[u8]) -> Result<bool, Malformed> {
    match bytes {
        [5, 0] => Ok(false),
        [5, 1] => Ok(true),
        _ => Err(Malformed("a reply is neither true nor false")),
    }
}

fn write_tagged(record: &Record, out: &mut Writer, names: &mut NamesWritten) {
    out.varint(Class::Record.number());
    record.write(out, names);
}

fn read_tagged(reader: &mut Reader<'_>, names: &mut NamesRead) -> Result<Record, Malformed> {
    expect_class(reader, Class::Record.number())?;
    Record::read(reader, names)
}
