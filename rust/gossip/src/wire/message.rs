//! The messages of a body, each `type:u8 length:varint fields`.
//!
//! For forward compatibility, decoding skips messages of unknown type, and trailing fields of known
//! ones.

use crate::limits::{BUCKETS, NAME_BYTES_MAX};

use super::code::*;
use super::cursor::put_varint;
use super::summary::Summaries;
use super::{Address, Properties};

/// A member's state. Between two reports with the same generation and incarnation number, the later
/// variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantArray)]
#[repr(u8)]
pub enum State {
    /// The member is not known to have failed a probe.
    Alive = 0,
    /// The member has failed a probe, and may still refute the suspicion.
    Suspect = 1,
    /// The member did not refute a suspicion in time.
    Dead = 2,
    /// The member announced that it is leaving. It can return only under a new id.
    Left = 3,
}

impl State {
    /// Whether the member counts as part of the cluster ("present"): it is alive or suspected.
    #[inline]
    #[must_use]
    pub const fn is_present(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// Everything that a member advertises about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Description<'a> {
    /// The member's random id, which changes whenever the member restarts.
    pub sid: u64,
    /// Orders the runs of processes with this name: a later run has a higher generation.
    pub generation: u64,
    /// SWIM's incarnation number. The member raises it to refute an accusation or to publish a
    /// change.
    pub incarnation: u32,
    /// The incarnation number at which the member last changed the other fields, so that receivers
    /// can tell which of two copies is newer.
    pub version: u32,
    /// The transports on which the member receives gossip: bit 0 for UDP, bit 1 for connections.
    /// Bit 2 says that the member advertises a `fingerprint`. Unknown bits are preserved.
    pub reach: u8,
    /// The number (epoch), modulo 256, of the newest cluster key that the member has installed.
    pub installed: u8,
    /// The number (epoch) of the newest cluster key that the member has seen all members install.
    pub ready: u8,
    /// The address at which the member receives datagrams.
    pub address: Address,
    /// The member's name, 1 to 255 bytes.
    pub name: &'a str,
    /// The key-value pairs that the member's application advertises.
    pub properties: Properties<'a>,
    /// The fingerprint of the cluster key of the epoch `installed`. The public codec writes
    /// none.
    pub fingerprint: Option<u64>,
}

/// One message in the body of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// A direct probe, which requests a [`Message::Ack`] with the same sequence number.
    Ping {
        /// The sequence number, chosen by the sender.
        seq: u32,
        /// A hash of the sender's member table. If it keeps differing from the receiver's, the two
        /// reconcile their tables.
        digest: u64,
    },
    /// Acknowledges a ping, or reports that the target of a [`Message::PingReq`] responded.
    Ack {
        /// The sequence number of the ping or ping request.
        seq: u32,
        /// A hash of the sender's member table. If it keeps differing from the receiver's, the two
        /// reconcile their tables.
        digest: u64,
    },
    /// An indirect probe: requests that the receiver ping a third member.
    PingReq {
        /// The sequence number, chosen by the sender.
        seq: u32,
        /// The id of the member to ping.
        target: u64,
    },
    /// Lifeguard's negative ack: the sender was asked to ping a third member, but has no ack from
    /// it yet.
    Nack {
        /// The sequence number of the ping request.
        seq: u32,
    },
    /// Announces a live member, with its name, address and properties.
    Alive(Description<'a>),
    /// Reports that a member has failed a probe.
    Suspect {
        /// The id of the suspected member.
        sid: u64,
        /// The member's incarnation number when it was suspected. It refutes the suspicion by
        /// raising that number.
        incarnation: u32,
        /// The id of the member whose probe failed.
        accuser: u64,
        /// The accuser's Lifeguard health score at the time. Above 0, the accuser may itself be the
        /// slow one.
        health: u8,
    },
    /// Reports that a member did not refute a suspicion in time.
    Dead {
        /// The id of the dead member.
        sid: u64,
        /// The incarnation in which the member was declared dead.
        incarnation: u32,
        /// The id of the member whose suspicion timer expired.
        reporter: u64,
    },
    /// Reports that a member has left voluntarily.
    Left {
        /// The id of the departed member.
        sid: u64,
        /// The incarnation in which the member left.
        incarnation: u32,
    },
    /// Reports that a member is alive with a higher incarnation number, which overrides a suspicion
    /// or death. It omits the member's name, address and properties.
    Refute {
        /// The id of the refuting member.
        sid: u64,
        /// The member's new incarnation.
        incarnation: u32,
        /// The incarnation number at which the member last changed what it advertises, so that
        /// receivers can detect an outdated copy.
        version: u32,
    },
    /// An anti-entropy request. The sender's member table is split into hash buckets, and this
    /// carries 32 bits of each bucket's hash. The response lists the members of the buckets that
    /// differ.
    Digest {
        /// Says which half of each bucket's 64-bit hash is sent: 0 for the lower 32 bits, 1 for the
        /// upper.
        half: u8,
        /// The selected half of the hash of each bucket of the member table, as little-endian
        /// `u32`s.
        buckets: &'a [u8; BUCKETS * 4],
    },
    /// Marks the rest of the datagram as part of an anti-entropy response, whose content is merged
    /// but not gossiped.
    Part {
        /// Whether this is the response's last datagram.
        last: bool,
        /// Whether the response was truncated at its size limit.
        more: bool,
    },
    /// Part of an anti-entropy response: the states of the members in the hash buckets where the
    /// two member tables differ.
    Summaries(Summaries<'a>),
    /// Requests the full `alive` messages of some members, given as a sequence of little-endian
    /// ids.
    Want(&'a [u8]),
    /// Starts a join: discovers the id of the member at a seed address.
    Hello {
        /// The sender's generation, which orders its restarts: normally its start time.
        generation: u64,
        /// The sender's name.
        name: &'a str,
    },
    /// The reply to a [`Message::Hello`].
    HelloReply {
        /// The datagram counter of the join request (hello) that this answers, which proves that
        /// the reply is not a replay.
        echo: u64,
        /// The seed's verdict on the join. 0: go ahead. 1: the joiner's id has left or was
        /// superseded, so it needs a new one. 2: its cluster key is about to be discarded. 3: the
        /// seed has the same name.
        status: u8,
        /// The generation of another member with the joiner's name, if the seed knows one;
        /// otherwise 0. The joiner must exceed it to replace that member.
        generation: u64,
    },
}

/// The fields of a join request (hello) are padded to the size of its reply's, so that spoofed
/// requests cannot amplify traffic.
const HELLO_FIELDS_MIN: usize = 8 + 1 + 8;
impl Message<'_> {
    /// Appends the message's encoding to `out`.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[self.type_code(), 0]);
        self.encode_fields(out);
        let length = out.len() - start - 2;
        if length < 0x80 {
            out[start + 1] = length as u8;
        } else {
            lengthen(out, start + 1, length);
        }
    }

    const fn type_code(&self) -> u8 {
        match self {
            Self::Ping { .. } => PING,
            Self::Ack { .. } => ACK,
            Self::PingReq { .. } => PING_REQ,
            Self::Nack { .. } => NACK,
            Self::Alive(_) => ALIVE,
            Self::Suspect { .. } => SUSPECT,
            Self::Dead { .. } => DEAD,
            Self::Left { .. } => LEFT,
            Self::Refute { .. } => REFUTE,
            Self::Digest { .. } => DIGEST,
            Self::Part { .. } => PART,
            Self::Summaries(_) => SUMMARIES,
            Self::Want(_) => WANT,
            Self::Hello { .. } => HELLO,
            Self::HelloReply { .. } => HELLO_REPLY,
        }
    }

    #[inline]
    fn encode_fields(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Ping { seq, digest } | Self::Ack { seq, digest } => put_probe(out, seq, digest),
            Self::PingReq { seq, target } => put_probe(out, seq, target),
            Self::Nack { seq } => out.extend_from_slice(&seq.to_le_bytes()),
            Self::Suspect {
                sid,
                incarnation,
                accuser,
                health,
            } => {
                put_accusation(out, sid, incarnation, accuser);
                out.push(health);
            }
            Self::Dead {
                sid,
                incarnation,
                reporter,
            } => put_accusation(out, sid, incarnation, reporter),
            Self::Left { sid, incarnation } => put_member(out, sid, incarnation),
            Self::Refute {
                sid,
                incarnation,
                version,
            } => {
                put_member(out, sid, incarnation);
                put_varint(out, version);
            }
            _ => self.encode_rare_fields(out),
        }
    }

    fn encode_rare_fields(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Alive(ref description) => description.encode(out),
            Self::Digest { half, buckets } => {
                out.push(half);
                out.extend_from_slice(buckets);
            }
            Self::Part { last, more } => {
                out.push((u8::from(last) * PART_LAST) | (u8::from(more) * PART_MORE));
            }
            Self::Summaries(summaries) => out.extend_from_slice(summaries.as_bytes()),
            Self::Want(bytes) => out.extend_from_slice(bytes),
            Self::Hello { generation, name } => {
                let start = out.len();
                out.extend_from_slice(&generation.to_le_bytes());
                put_name(out, name);
                out.resize(out.len().max(start + HELLO_FIELDS_MIN), 0);
            }
            Self::HelloReply {
                echo,
                status,
                generation,
            } => {
                out.extend_from_slice(&echo.to_le_bytes());
                out.push(status);
                out.extend_from_slice(&generation.to_le_bytes());
            }
            _ => {}
        }
    }
}

#[cold]
fn lengthen(out: &mut Vec<u8>, at: usize, length: usize) {
    let mut field = Vec::with_capacity(3);
    put_varint(&mut field, length as u32);
    out.splice(at..=at, field);
}

fn put_probe(out: &mut Vec<u8>, seq: u32, word: u64) {
    out.extend_from_slice(&seq.to_le_bytes());
    out.extend_from_slice(&word.to_le_bytes());
}

#[inline]
fn put_member(out: &mut Vec<u8>, sid: u64, incarnation: u32) {
    out.extend_from_slice(&sid.to_le_bytes());
    put_varint(out, incarnation);
}

#[inline]
fn put_accusation(out: &mut Vec<u8>, sid: u64, incarnation: u32, by: u64) {
    put_member(out, sid, incarnation);
    out.extend_from_slice(&by.to_le_bytes());
}

fn put_name(out: &mut Vec<u8>, name: &str) {
    debug_assert!(!name.is_empty() && name.len() <= NAME_BYTES_MAX);
    out.push(name.len() as u8);
    out.extend_from_slice(name.as_bytes());
}

impl<'a> Description<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.sid.to_le_bytes());
        out.extend_from_slice(&self.generation.to_le_bytes());
        put_varint(out, self.incarnation);
        put_varint(out, self.version);
        out.extend_from_slice(&[self.reach, self.installed, self.ready]);
        self.address.encode(out);
        put_name(out, self.name);
        out.extend_from_slice(&(self.properties.as_bytes().len() as u16).to_le_bytes());
        out.extend_from_slice(self.properties.as_bytes());
        if let Some(fingerprint) = self.fingerprint {
            out.extend_from_slice(&fingerprint.to_le_bytes());
        }
    }
}
