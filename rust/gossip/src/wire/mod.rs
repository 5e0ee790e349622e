//! The datagram format: a plaintext header, and a body of type-length-value messages.
//!
//! The whole body is validated in one pass, without allocating, before any of it takes effect.

mod address;
mod code;
mod cursor;
mod decode;
mod header;
mod message;
mod properties;
mod summary;

pub use address::Address;
pub use decode::{Claim, Messages, validate};
pub use header::{Header, Kind};
pub use message::{Description, Message, State};
pub use properties::{Pairs, Properties};
pub use summary::{Summaries, Summary};

/// A decoding error, with a description of the violated rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "malformed datagram: {}", self.0)
    }
}

impl std::error::Error for Malformed {}
