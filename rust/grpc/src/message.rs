//! Length-prefixed messages and their compression.

use std::io::{Read, Write};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::Compression;
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use flate2::write::{GzEncoder, ZlibEncoder};

use crate::limits::PREFIX_BYTES;
use crate::status::{INTERNAL, RESOURCE_EXHAUSTED, Status, UNIMPLEMENTED};

/// A value of `grpc-encoding` other than `identity`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Gzip,
    Deflate,
}

impl Encoding {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Deflate => "deflate",
        }
    }

    pub(crate) fn parse(name: &[u8]) -> Result<Option<Self>, Status> {
        match name {
            b"identity" => Ok(None),
            b"gzip" => Ok(Some(Self::Gzip)),
            b"deflate" => Ok(Some(Self::Deflate)),
            other => {
                let name = String::from_utf8_lossy(other);
                let text = format!("the compression {name} is not supported: use gzip or deflate");
                Err(Status::new(UNIMPLEMENTED, text))
            }
        }
    }

    /// Compresses `message` and adds its prefix. Returns `None` if compression does not make it
    /// shorter.
    pub(crate) fn compress(self, message: &[u8]) -> Option<Bytes> {
        let (wire, level) = (vec![0; PREFIX_BYTES], Compression::fast());
        let wire = match self {
            Self::Gzip => {
                let mut encoder = GzEncoder::new(wire, level);
                encoder.write_all(message).and_then(|()| encoder.finish())
            }
            Self::Deflate => {
                let mut encoder = ZlibEncoder::new(wire, level);
                encoder.write_all(message).and_then(|()| encoder.finish())
            }
        };
        let mut wire = wire.ok()?;
        let length = wire.len() - PREFIX_BYTES;
        wire[..PREFIX_BYTES].copy_from_slice(&prefix(true, length));
        (length < message.len()).then(|| wire.into())
    }

    /// Decompresses a message. Stops and returns `None` as soon as the output exceeds `max` bytes.
    fn inflate(self, mut compressed: &[u8], max: u64) -> Result<Option<Vec<u8>>, Status> {
        let (mut message, input) = (Vec::new(), &mut compressed);
        let read = match self {
            Self::Gzip => (MultiGzDecoder::new(input).take(max + 1)).read_to_end(&mut message),
            Self::Deflate => (ZlibDecoder::new(input).take(max + 1)).read_to_end(&mut message),
        };
        match read {
            Ok(count) if count as u64 > max => Ok(None),
            Ok(_) if compressed.is_empty() => Ok(Some(message)),
            _ => {
                let text = format!("a message is not valid {}", self.name());
                Err(Status::new(INTERNAL, text))
            }
        }
    }
}

/// Reassembles the length-prefixed messages of one stream, one at a time.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    prefix: [u8; PREFIX_BYTES],
    /// Bytes of the prefix that have arrived.
    prefix_bytes: usize,
    message: Vec<u8>,
    encoding: Option<Encoding>,
}

impl Reader {
    /// Creates a reader for the given `grpc-encoding` header. Fails if that is unsupported.
    pub(crate) fn new(encoding: Option<&[u8]>) -> Result<Self, Status> {
        Ok(Self {
            encoding: encoding.map_or(Ok(None), Encoding::parse)?,
            ..Self::default()
        })
    }

    /// The length of the current message, once its prefix has arrived.
    pub(crate) fn length(&self) -> Option<usize> {
        let [_, length @ ..] = self.prefix;
        let is_known = self.prefix_bytes == PREFIX_BYTES;
        is_known.then(|| u32::from_be_bytes(length) as usize)
    }

    /// Bytes of the current message received so far, including its prefix.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.prefix_bytes + self.message.len()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.length() == Some(self.message.len())
    }

    pub(crate) fn is_compressed(&self) -> bool {
        self.prefix[0] != 0
    }

    /// Allocates space for the whole current message. Otherwise the buffer grows only as bytes
    /// arrive.
    pub(crate) fn reserve(&mut self) {
        let missing = self.length().unwrap_or(0) - self.message.len();
        self.message.reserve_exact(missing);
    }

    /// Consumes `bytes` up to the end of the current message. Fails if its length exceeds `max` or
    /// its flags are invalid.
    pub(crate) fn fill(&mut self, bytes: &mut impl Buf, max: u32) -> Result<(), Status> {
        while self.prefix_bytes < PREFIX_BYTES && bytes.has_remaining() {
            self.prefix[self.prefix_bytes] = bytes.get_u8();
            self.prefix_bytes += 1;
        }
        let Some(length) = self.length() else {
            return Ok(());
        };
        if length > max as usize {
            return Err(too_long(&format!("a message of {length} bytes"), max));
        }
        let invalid = |text| Err(Status::new(INTERNAL, text));
        match (self.prefix[0], self.encoding) {
            (0, _) | (1, Some(_)) => {}
            (1, None) => return invalid("a message is compressed, but grpc-encoding is missing"),
            _ => return invalid("a message has unknown flags"),
        }
        self.message.put(bytes.take(length - self.message.len()));
        Ok(())
    }

    /// Takes the complete message out of the reader, decompressed. If it would exceed `max` bytes,
    /// returns `None` and keeps the compressed form for another attempt.
    pub(crate) fn finish(&mut self, max: u64) -> Result<Option<Vec<u8>>, Status> {
        let message = match self.encoding.filter(|_| self.is_compressed()) {
            Some(encoding) => encoding.inflate(&self.message, max)?,
            None => Some(std::mem::take(&mut self.message)),
        };
        if message.is_some() {
            (self.prefix_bytes, self.message) = (0, Vec::new());
        }
        Ok(message)
    }
}

pub(crate) fn too_long(what: &str, max: u32) -> Status {
    let text = format!("{what} exceeds message_bytes_max, which is {max}");
    Status::new(RESOURCE_EXHAUSTED, text)
}

pub(crate) fn prefix(is_compressed: bool, length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = (length as u32).to_be_bytes();
    [is_compressed.into(), a, b, c, d]
}

/// Returns `message` uncompressed, preceded by gRPC's 5-byte length prefix.
pub(crate) fn framed(message: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    framed.put_slice(&prefix(false, message.len()));
    framed.put_slice(message);
    framed.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(encoding: Option<&[u8]>, mut wire: &[u8], max: u32) -> Result<Option<Vec<u8>>, Status> {
        let mut reader = Reader::new(encoding)?;
        reader.fill(&mut wire, max)?;
        reader.finish(max.into())
    }

    #[test]
    fn messages_are_reassembled_for_any_read_size() {
        let wire = [framed(b"one"), framed(b""), framed(&[7; 300])].concat();
        for size in [1, 2, 5, 8, 100, wire.len()] {
            let (mut reader, mut messages) = (Reader::new(None).unwrap(), Vec::new());
            for mut piece in wire.chunks(size) {
                while !piece.is_empty() {
                    reader.fill(&mut piece, 300).unwrap();
                    if reader.is_complete() {
                        messages.extend(reader.finish(300).unwrap());
                    }
                }
            }
            assert_eq!(messages, [b"one".to_vec(), Vec::new(), vec![7; 300]]);
            assert_eq!(reader.partial_bytes(), 0);
        }
    }

    #[test]
    fn a_message_that_decompresses_beyond_the_size_limit_is_not_returned() {
        for encoding in [Encoding::Gzip, Encoding::Deflate] {
            let name = Some(encoding.name().as_bytes());
            let wire = encoding.compress(&[0; 1_000]).unwrap();
            assert_eq!(read(name, &wire, 1_000), Ok(Some(vec![0; 1_000])));
            assert_eq!(read(name, &wire, 999), Ok(None));
            assert_eq!(encoding.compress(b"short"), None);
        }
    }

    #[test]
    fn concatenated_gzip_members_are_all_decompressed() {
        let member = &Encoding::Gzip.compress(&[7; 100]).unwrap()[PREFIX_BYTES..];
        let wire = [&prefix(true, 2 * member.len()), member, member].concat();
        assert_eq!(read(Some(b"gzip"), &wire, 1_000), Ok(Some(vec![7; 200])));
    }

    #[test]
    fn a_bad_encoding_compression_flag_or_length_fails_with_the_matching_grpc_status() {
        let code = |encoding, wire: &[u8]| read(encoding, wire, 1_000).unwrap_err().code;
        assert_eq!(code(Some(b"snappy"), &[]), UNIMPLEMENTED);
        assert_eq!(code(None, &[1, 0, 0, 0, 0]), INTERNAL);
        assert_eq!(code(Some(b"gzip"), &[1, 0, 0, 0, 2, 9, 9]), INTERNAL);
        assert_eq!(code(None, &[0, 0, 0, 4, 0]), RESOURCE_EXHAUSTED);
    }
}
