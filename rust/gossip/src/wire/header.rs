//! The unencrypted header of a datagram.

use strum::VariantArray;

use crate::limits::{COUNTER_MAX, HEADER_BYTES};

/// The first byte of every datagram.
pub(super) const MAGIC: u8 = 0x5A;
const VERSION: u8 = 1;

/// The kind of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
#[repr(u8)]
pub enum Kind {
    /// A sealed datagram between members.
    Sealed = 0,
    /// A join request, sent to an address whose member id is not known yet. It is authenticated
    /// with 0 in place of the receiver's id.
    Hello = 1,
    /// The reply to a join request, encrypted for the member that sent the request.
    HelloReply = 2,
    /// The plaintext form of [`Kind::Sealed`].
    Plain = 3,
    /// The plaintext form of [`Kind::Hello`].
    PlainHello = 4,
    /// The plaintext form of [`Kind::HelloReply`].
    PlainHelloReply = 5,
}

impl Kind {
    /// Whether datagrams of this kind are plaintext.
    #[must_use]
    pub const fn is_plain(self) -> bool {
        self as u8 >= Self::Plain as u8
    }

    /// The plaintext form of this kind.
    #[must_use]
    pub const fn to_plain(self) -> Self {
        match self {
            Self::Sealed | Self::Plain => Self::Plain,
            Self::Hello | Self::PlainHello => Self::PlainHello,
            Self::HelloReply | Self::PlainHelloReply => Self::PlainHelloReply,
        }
    }
}

/// The unencrypted start of a datagram: its kind, its sender, the number of its cluster key, and
/// its counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The datagram's kind: ordinary, hello or hello reply, and sealed or plaintext.
    pub kind: Kind,
    /// The number, modulo 256, of the cluster key under which the datagram is encrypted.
    pub epoch: u8,
    /// The sender's id, which is never 0.
    pub sid: u64,
    /// The sender's datagram counter, 1 to 2^48 - 1. It serves as the nonce and for replay
    /// protection.
    pub counter: u64,
}

impl Header {
    /// Encodes the header in its 18-byte wire form.
    #[inline]
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[0] = MAGIC;
        out[1] = VERSION << 4 | self.kind as u8;
        out[2] = self.epoch;
        out[4..12].copy_from_slice(&self.sid.to_le_bytes());
        out[12..18].copy_from_slice(&self.counter.to_le_bytes()[..6]);
        out
    }

    /// Decodes the header of a datagram. Returns `None` if it is truncated, has an unexpected magic
    /// byte, version, kind or flag, or has an id or counter of 0.
    #[inline]
    #[must_use]
    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let bytes = datagram.first_chunk::<HEADER_BYTES>()?;
        if bytes[0] != MAGIC || bytes[1] >> 4 != VERSION || bytes[3] != 0 {
            return None;
        }
        let kind = *Kind::VARIANTS.get(usize::from(bytes[1] & 0x0F))?;
        let sid = u64::from_le_bytes(*bytes[4..].first_chunk()?);
        let counter = u64::from_le_bytes(*bytes[10..].first_chunk()?) >> 16;
        (sid != 0 && counter != 0).then_some(Self {
            kind,
            epoch: bytes[2],
            sid,
            counter,
        })
    }
}

const _: () = assert!(COUNTER_MAX >> 48 == 0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn g_2_a_header_round_trips_in_eighteen_bytes() {
        for (&kind, counter) in Kind::VARIANTS
            .iter()
            .zip([1, 2, 255, 256, 1 << 40, COUNTER_MAX])
        {
            let header = Header {
                kind,
                epoch: 7,
                sid: 0x0123_4567_89AB_CDEF,
                counter,
            };
            let bytes = header.encode();
            assert_eq!(Header::decode(&bytes), Some(header));
            assert_eq!(bytes[..4], [0x5A, 0x10 | kind as u8, 7, 0]);
            assert_eq!(Header::decode(&bytes[..17]), None);
        }
    }

    #[test]
    fn g_3_a_header_with_an_invalid_field_is_rejected() {
        let header = Header {
            kind: Kind::Sealed,
            epoch: 0,
            sid: 1,
            counter: 1,
        };
        let good = header.encode();
        for (at, value) in [(0, 0x5B), (1, 0x20), (1, 0x06), (1, 0x16), (3, 1), (4, 0)] {
            let mut bad = good;
            bad[at] = value;
            assert_eq!(Header::decode(&bad), None, "byte {at} as {value:#x}");
        }
        let mut uncounted = good;
        uncounted[12] = 0;
        assert_eq!(Header::decode(&uncounted), None);
    }
}
