//! The subset of Kryo 5, a Java serialisation format, that Zeebe's membership uses: member records,
//! pairs and lists of them, and the gossip datagram.
//!
//! Zeebe identifies classes by registered numbers, and turns Kryo's tracking of object references
//! off. Each field of an object is written in length-prefixed chunks, and the field names precede
//! the first object of a class, so a reader can skip the fields of newer releases. The output is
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
