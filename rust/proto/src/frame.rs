//! The wire format of ZT/1 frames: the header, types, flags and the bodies of control frames.

use strum::VariantArray;

use crate::buffer::Reader;
use crate::error::{Error, Reason};
use crate::fault::{FaultCode, Retry};
use crate::limits::{HEADER_BYTES, PREFACE_BYTES, TEXT_BYTES_MAX};

/// The first bytes that a dialer sends (W-1). As in PNG's signature, the line endings expose a
/// proxy that rewrites text.
pub const PREFACE: [u8; PREFACE_BYTES] = *b"ZT/1\r\n\x1a\n";

/// Flag: the message ends with this frame.
pub const LAST: u8 = 1;
/// Flag: a metadata block precedes the payload.
pub const METADATA: u8 = 1 << 1;
/// Flag: not the first fragment of its message.
pub const CONTINUED: u8 = 1 << 2;
/// Flag: the stream that is being reset has caused no work, so it is safe to open it again.
pub const REFUSED: u8 = 1 << 3;

/// The type of a frame (W-6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::VariantArray)]
#[repr(u8)]
pub enum Kind {
    /// The first frame of each side, with its identity and limits.
    Hello = 0x01,
    /// Assigns a number to a subject name.
    Subject = 0x02,
    /// A request, or a fragment of one.
    Request = 0x03,
    /// A successful reply, or a fragment of one.
    Reply = 0x04,
    /// Fails a request or, with id 0, the connection.
    Fault = 0x05,
    /// Cancels a request.
    Cancel = 0x06,
    /// A one-way message.
    Send = 0x07,
    /// Opens a stream.
    StreamOpen = 0x08,
    /// A message on a stream.
    StreamData = 0x09,
    /// The sender has finished sending on a stream.
    StreamEnd = 0x0a,
    /// Aborts a stream in both directions.
    StreamReset = 0x0b,
    /// Flow-control credit: the messages and bytes consumed so far on a subject or stream.
    Credit = 0x0c,
    /// A keepalive probe, which also measures the round-trip time.
    Ping = 0x0d,
    /// The response to a PING.
    Pong = 0x0e,
    /// Starts a graceful shutdown: its receiver must start no new request, one-way message or
    /// stream.
    GoAway = 0x0f,
    /// The number of one-way messages delivered so far, sent during a graceful shutdown.
    Confirm = 0x10,
    /// Asks for flow-control credit: the frame's sender has a message to send but no credit for it.
    Blocked = 0x11,
}

impl Kind {
    /// Decodes a frame type; `None` if the number is not defined.
    #[must_use]
    pub fn from_wire(kind: u8) -> Option<Self> {
        Self::VARIANTS
            .get(usize::from(kind).wrapping_sub(1))
            .copied()
    }
}

/// The lowest frame type that a receiver skips if it does not know it. An unknown type below this
/// is an error (W-7).
pub const SKIPPABLE_MIN: u8 = 0x80;

/// The skippable frame type that reports how many bytes its sender has received.
pub const PROGRESS: u8 = 0xc0;

/// The skippable frame type that permits a stream's reader to acknowledge lazily, or withdraws that.
pub const LAZY: u8 = 0xc1;

/// The skippable frame type with which a stream's reader makes its acknowledged count final.
pub const LEAVE: u8 = 0xc2;

/// The skippable frame type that asks for the progress of the streams that its receiver forwards.
pub const INQUIRY: u8 = 0xc3;

/// The skippable frame type that reports the progress of forwarded streams on their later hops.
pub const ONWARD: u8 = 0xc4;

/// The 16-byte header of every frame (W-4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The length of the body in bytes.
    pub length: u32,
    /// The frame type: see [`Kind`].
    pub kind: u8,
    /// A combination of [`LAST`], [`METADATA`], [`CONTINUED`] and [`REFUSED`].
    pub flags: u8,
    /// The number that stands for the message's subject name, or 0 if the frame has no subject.
    pub subject: u16,
    /// The id of a request or stream, or 0.
    pub id: u64,
}

impl Header {
    /// Creates a header with length 0. The length is filled in when the frame is written.
    #[inline]
    #[must_use]
    pub const fn new(kind: Kind, flags: u8, subject: u16, id: u64) -> Self {
        Self {
            length: 0,
            kind: kind as u8,
            flags,
            subject,
            id,
        }
    }

    /// Decodes a header without validating it.
    #[inline]
    #[must_use]
    pub const fn from_bytes(bytes: &[u8; HEADER_BYTES]) -> Self {
        let all = u128::from_le_bytes(*bytes);
        Self {
            length: all as u32,
            kind: (all >> 32) as u8,
            flags: (all >> 40) as u8,
            subject: (all >> 48) as u16,
            id: (all >> 64) as u64,
        }
    }

    /// Encodes the header.
    #[inline]
    #[must_use]
    pub const fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let low = self.length as u64
            | (self.kind as u64) << 32
            | (self.flags as u64) << 40
            | (self.subject as u64) << 48;
        (low as u128 | (self.id as u128) << 64).to_le_bytes()
    }

    /// Whether a flag is set.
    #[inline]
    #[must_use]
    pub const fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Appends a frame to `out`, setting the header's length from `body`.
pub fn put(out: &mut Vec<u8>, header: Header, body: &[u8]) {
    let length = body.len() as u32;
    out.extend_from_slice(&Header { length, ..header }.to_bytes());
    out.extend_from_slice(body);
}

/// Encodes the body of FAULT.
pub fn fault_body(code: FaultCode, retry: Retry, text: &str) -> Vec<u8> {
    let mut body = code.to_wire().to_le_bytes().to_vec();
    body.push(retry.to_wire());
    body.extend_from_slice(truncate_text(text).as_bytes());
    body
}

/// Encodes the body of STREAM_RESET or GOAWAY.
pub fn reason_body(code: FaultCode, text: &str) -> Vec<u8> {
    let mut body = code.to_wire().to_le_bytes().to_vec();
    body.extend_from_slice(truncate_text(text).as_bytes());
    body
}

/// Encodes the body of CREDIT: the cumulative messages and bytes consumed.
#[must_use]
pub fn credit_body(count: u64, bytes: u64) -> [u8; 16] {
    (u128::from(count) | u128::from(bytes) << 64).to_le_bytes()
}

/// Truncates an error text to the maximum length, at a character boundary (W-40).
pub(crate) fn truncate_text(text: &str) -> &str {
    let mut end = text.len().min(TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

fn check_text(text: &[u8]) -> Result<&str, Error> {
    match str::from_utf8(text) {
        Ok(text) if text.len() <= TEXT_BYTES_MAX => Ok(text),
        Ok(_) => Err(Error::new(
            Reason::Oversize,
            "a text is longer than 1,024 bytes",
        )),
        Err(_) => Err(Error::new(Reason::BadFrame, "a text is not UTF-8")),
    }
}

/// Reads the body of FAULT: code, retry class and text.
pub fn read_fault(body: &[u8]) -> Result<(FaultCode, Retry, &str), Error> {
    let mut reader = Reader::new(body);
    let code = reader.u16().map(FaultCode::from_wire);
    let retry = reader.u8().and_then(Retry::from_wire);
    let (Some(code), Some(retry)) = (code, retry) else {
        return Err(Error::new(
            Reason::BadFrame,
            "a fault has no code or no known retry class",
        ));
    };
    Ok((code, retry, check_text(reader.rest())?))
}

/// Reads the body of STREAM_RESET and GOAWAY: code and text.
pub fn read_reason(body: &[u8]) -> Result<(FaultCode, &str), Error> {
    let mut reader = Reader::new(body);
    let Some(code) = reader.u16().map(FaultCode::from_wire) else {
        return Err(Error::new(
            Reason::BadFrame,
            "a reset or GOAWAY has no code",
        ));
    };
    Ok((code, check_text(reader.rest())?))
}

/// Reads the body of CREDIT: count and bytes consumed.
pub fn read_credit(body: &[u8]) -> Result<(u64, u64), Error> {
    let mut reader = Reader::new(body);
    match (reader.u64(), reader.u64(), reader.rest()) {
        (Some(count), Some(bytes), []) => Ok((count, bytes)),
        _ => Err(Error::new(Reason::BadFrame, "a credit is not 16 bytes")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w_4_a_header_is_little_endian_in_sixteen_bytes() {
        let header = Header {
            length: 0x0102_0304,
            kind: 5,
            flags: 6,
            subject: 0x0708,
            id: 0x0a0b,
        };
        let bytes = [4, 3, 2, 1, 5, 6, 8, 7, 0x0b, 0x0a, 0, 0, 0, 0, 0, 0];
        assert_eq!(header.to_bytes(), bytes);
        assert_eq!(Header::from_bytes(&bytes), header);
    }

    #[test]
    fn w_6_exactly_the_frame_types_1_to_17_are_defined() {
        for wire in 0..=u8::MAX {
            let kind = Kind::from_wire(wire);
            assert_eq!(
                kind.map(|kind| kind as u8),
                (1..=17).contains(&wire).then_some(wire)
            );
        }
    }

    #[test]
    fn w_40_long_error_text_is_truncated_at_a_character_boundary() {
        let body = reason_body(FaultCode::Limit, &"é".repeat(600));
        let (code, text) = read_reason(&body).unwrap();
        assert_eq!((code, text.len()), (FaultCode::Limit, 1_024));
        assert_eq!(
            reason_body(FaultCode::Limit, &format!("a{}", "é".repeat(600))).len(),
            1_025
        );
    }

    #[test]
    fn w_40_fault_text_must_be_utf_8_of_at_most_1024_bytes() {
        for (bytes, accepted) in [(1_023, true), (1_024, true), (1_025, false)] {
            let body = [&[7, 0, 0][..], &vec![b'x'; bytes]].concat();
            assert_eq!(read_fault(&body).is_ok(), accepted, "{bytes} bytes");
        }
        assert!(read_fault(&[7, 0, 0, 0xff]).is_err());
        assert!(read_fault(&[7, 0, 3]).is_err());
    }

    #[test]
    fn truncated_control_frame_bodies_are_rejected() {
        let fault = fault_body(FaultCode::Protocol, Retry::Failed, "");
        let credit = credit_body(1, 2);
        for end in 0..=fault.len() {
            assert_eq!(read_fault(&fault[..end]).is_ok(), end == fault.len());
        }
        for end in 0..=credit.len() {
            assert_eq!(read_credit(&credit[..end]).is_ok(), end == credit.len());
        }
        assert_eq!(read_credit(&credit), Ok((1, 2)));
        assert!(read_reason(&[1]).is_err() && read_reason(&[1, 0]).is_ok());
    }
}
