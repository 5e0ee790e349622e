//! The subset of Kryo 5 that Zeebe's membership uses: member records, pairs and lists of them, and
//! the gossip datagram.
//!
//! Classes are registered by number and references are off. Objects are written in chunks, preceded
//! by their field names, so that fields of newer releases can be skipped. The output is
//! byte-identical to a JVM's; the input may be chunked in any way.

pub mod limits;

mod datagram;
mod names;
mod reader;
mod record;
mod value;
mod writer;

pub use datagram::{Datagram, preamble};
pub use record::{HostPort, MemberState, Record, Release};
pub use value::{
    decode_boolean, decode_list, decode_pair, decode_record, encode_boolean, encode_list,
    encode_pair, encode_record,
};
