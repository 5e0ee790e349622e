//! The buffers that hold the payloads and metadata of outgoing and incoming messages.

use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use bytes::Bytes;

/// The payload of a message to send.
#[derive(Clone, Debug)]
pub enum Body<'a> {
    /// Bytes that are copied during the call that sends them.
    Borrowed(&'a [u8]),
    /// Bytes that the codec may keep, and copy to the output one fragment at a time.
    Owned(Bytes),
    /// Bytes that are read only once flow control has accepted the message, so that a refused
    /// message costs no copy.
    Deferred(&'a dyn DeferredBytes),
}

/// A payload whose size is known up front, but whose bytes must be copied before they can be read.
pub trait DeferredBytes {
    /// The number of bytes.
    fn size(&self) -> usize;

    /// Returns the payload's bytes. The first call copies them from their source.
    fn bytes(&self) -> &Bytes;
}

impl fmt::Debug for dyn DeferredBytes + '_ {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.size())
    }
}

impl Body<'_> {
    /// The payload's size in bytes. Limit checks use this method because, unlike `as_slice`, it
    /// does not make a `Deferred` payload copy its bytes.
    #[inline]
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Borrowed(bytes) => bytes.len(),
            Self::Owned(bytes) => bytes.len(),
            Self::Deferred(source) => source.size(),
        }
    }

    /// The payload's bytes. For a `Deferred` payload, this triggers the copy from its source.
    #[inline]
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Owned(bytes) => bytes,
            Self::Deferred(source) => source.bytes(),
        }
    }

    /// The payload as reference-counted bytes that can be kept without another copy; `None` if it
    /// is borrowed.
    #[inline]
    #[must_use]
    pub fn shared(&self) -> Option<&Bytes> {
        match self {
            Self::Borrowed(_) => None,
            Self::Owned(bytes) => Some(bytes),
            Self::Deferred(source) => Some(source.bytes()),
        }
    }

    /// Converts the payload to owned bytes. This is free for `Owned`, and copies the other
    /// variants.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        match self {
            Self::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Self::Owned(bytes) => bytes,
            Self::Deferred(source) => source.bytes().clone(),
        }
    }
}

/// The bytes of a received message or error text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The range `start..end` of the `input` passed to the `handle_input` call that produced the
    /// event.
    Span {
        /// The offset of the first byte.
        start: u32,
        /// The offset after the last byte.
        end: u32,
    },
    /// Bytes in a buffer of their own, such as a message reassembled from fragments. The engine
    /// may reuse the buffer once this handle is dropped.
    Whole(Arc<Vec<u8>>),
}

impl Payload {
    /// The empty payload.
    pub const EMPTY: Self = Self::Span { start: 0, end: 0 };

    /// Returns the bytes. `input` must be the input of the `handle_input` call that produced the
    /// event.
    #[inline]
    #[must_use]
    pub fn as_slice<'a>(&'a self, input: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Span { start, end } => &input[*start as usize..*end as usize],
            Self::Whole(bytes) => bytes,
        }
    }

    /// The length in bytes.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Span { start, end } => (end - start) as usize,
            Self::Whole(bytes) => bytes.len(),
        }
    }

    /// Whether the length is zero.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl From<Range<usize>> for Payload {
    /// Refers to a range of the input. The casts to `u32` are lossless, because an input has at
    /// most [`crate::limits::INPUT_BYTES_MAX`] bytes.
    #[inline]
    fn from(range: Range<usize>) -> Self {
        Self::Span {
            start: range.start as u32,
            end: range.end as u32,
        }
    }
}

/// The encoded key-value pairs of a message; [`crate::metadata`] reads them.
///
/// The bytes are behind one thin pointer to keep [`Event`](crate::Event) small, since few messages have metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata(Box<Block>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Block {
    bytes: Box<[u8]>,
}

impl Metadata {
    /// Returns the metadata's key-value pairs in their wire encoding.
    #[must_use]
    pub fn into_boxed_slice(self) -> Box<[u8]> {
        self.0.bytes
    }
}

impl From<&[u8]> for Metadata {
    fn from(bytes: &[u8]) -> Self {
        Self(Box::new(Block {
            bytes: bytes.into(),
        }))
    }
}

impl Deref for Metadata {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0.bytes
    }
}
