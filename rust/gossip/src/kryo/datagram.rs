//! Zeebe's UDP datagram: a four-byte hash of the cluster name (the preamble), a length, and a
//! message in Kryo, a Java serialisation format.

use super::limits::DATAGRAM_BYTES_MAX;
use super::names::{Class, NamesRead, NamesWritten};
use super::reader::{Reader, string};
use super::record::{HostPort, expect_class, read_address, write_address};
use super::writer::Writer;
use crate::wire::Malformed;

const HEADER_BYTES: usize = 8;

/// The four bytes that start every message of a Zeebe cluster: Java's `String.hashCode` of the
/// cluster name.
#[must_use]
pub fn preamble(cluster: &str) -> [u8; 4] {
    let hash = |hash: u32, unit| hash.wrapping_mul(31).wrapping_add(u32::from(unit));
    cluster.encode_utf16().fold(0, hash).to_be_bytes()
}

/// A UDP message of Zeebe's unicast service, which carries its gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// The address that the sender advertises; it is not verified.
    pub source: Option<HostPort>,
    /// The subject that selects the receiver's handler.
    pub subject: String,
    /// The message body, which the handler selected by `subject` decodes.
    pub payload: Vec<u8>,
}

impl Datagram {
    /// Encodes the datagram for the cluster that `preamble` identifies.
    #[must_use]
    pub fn encode(&self, preamble: [u8; 4]) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.varint(Class::Datagram.number());
        NamesWritten::default().next(Class::Datagram, &mut writer);
        writer.field(|out| {
            out.varint(self.payload.len() as u32 + 1);
            out.bytes(&self.payload);
        });
        writer.field(|out| write_address(self.source.as_ref(), out));
        writer.field(|out| out.string(Some(&self.subject)));
        let body = writer.finish();
        let length = (body.len() as u32).to_be_bytes();
        [&preamble[..], &length, &body].concat()
    }

    /// Decodes a datagram. Its length field must match its real length, so that a peer cannot cause
    /// an allocation larger than its input.
    ///
    /// # Errors
    /// [`Malformed`] if the datagram belongs to another cluster or cannot be decoded.
    pub fn decode(preamble: [u8; 4], bytes: &[u8]) -> Result<Self, Malformed> {
        if bytes.len() > DATAGRAM_BYTES_MAX {
            return Err(Malformed("a datagram is too long"));
        }
        let mut reader = Reader::new(bytes);
        if reader.bytes(4)? != preamble {
            return Err(Malformed("a datagram is from another cluster"));
        }
        let length = reader.bytes(4)?;
        let body = (bytes.len() - HEADER_BYTES) as u32;
        if length != body.to_be_bytes() {
            return Err(Malformed("a datagram does not match its length field"));
        }
        let datagram = Self::read(&mut reader)?;
        reader.end()?;
        Ok(datagram)
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        expect_class(reader, Class::Datagram.number())?;
        let (mut source, mut subject, mut payload) = (None, None, None);
        for name in NamesRead::default().next(Class::Datagram, reader)? {
            match name {
                "payload" => payload = reader.field(read_bytes)?,
                "source" => source = reader.field(read_address)?,
                "subject" => subject = reader.field(string)?,
                _ => reader.skip_field()?,
            }
        }
        let (subject, payload) = subject
            .zip(payload)
            .ok_or(Malformed("a datagram has no subject or no payload"))?;
        Ok(Self {
            source,
            subject,
            payload,
        })
    }
}

fn read_bytes(reader: &mut Reader<'_>) -> Result<Option<Vec<u8>>, Malformed> {
    match reader.varint()? as usize {
        0 => Ok(None),
        length => reader.bytes(length - 1).map(|bytes| Some(bytes.to_vec())),
    }
}
