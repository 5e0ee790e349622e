//! Queues and encodes outgoing datagrams.

use crate::limits::{BUCKETS, ENVELOPE_BYTES, HEADER_BYTES, OUTPUT_DATAGRAMS_MAX, TAG_BYTES};
use crate::member::{REACH_DATAGRAM, REACH_STREAM};
use crate::wire::{Address, Kind, Message, State};

use super::Node;
use super::rumours::{Rank, Rumour};

/// Encoded size of an anti-entropy request (a `Digest` message): the type, the length, one byte
/// that selects a half of each bucket's 64-bit hash, and that `u32` half for every bucket.
const DIGEST_BYTES: usize = 1 + 2 + 1 + BUCKETS * 4;

/// The transport that carries a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Via {
    /// UDP, the normal path.
    Datagram,
    /// The TCP connection to the member, which carries each datagram as one message. It is the
    /// fallback where UDP is blocked.
    Stream,
}

/// The destination of the datagram that [`Node::poll_transmit`] has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The receiver's gossip address.
    pub to: Address,
    /// The transport to send the datagram on.
    pub via: Via,
    /// The receiver's id, or 0 if it is not known.
    pub sid: u64,
}

/// A datagram's recipient.
#[derive(Clone, Copy, Debug)]
pub(super) enum To {
    /// A known member, by its slot in the member table and its id. The id detects that the slot was
    /// given to another member while the datagram was queued.
    Member(u32, u64),
    /// A member id with an explicit address, for a recipient that is not in the member table, such
    /// as a seed, and the epoch of the cluster key to use.
    Contact(u64, Address, u8),
    /// An address at which the member's id is not known yet, and the epoch of the cluster key to
    /// use. Only join requests (hellos) are sent this way.
    Address(Address, u8),
}

/// The content of a queued datagram. It is encoded when it is sent, so that rumours are current.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Ping(u32),
    Ack(u32),
    PingReq(u32, u64),
    Nack(u32),
    Gossip,
    /// An anti-entropy request with hashes of the member table. The local member's `alive` message
    /// precedes it if the receiver may not know this member.
    Digest(Introduction),
    /// A body that is already encoded.
    Body(Vec<u8>),
    Hello,
    /// The reply to a join request (hello): the request's datagram counter, the status, and the
    /// generation known for the joiner's name.
    HelloReply(u64, u8, u64),
}

/// Whether an anti-entropy request is preceded by an `alive` message that introduces the local
/// member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Introduction {
    With,
    Without,
}

/// A queued datagram.
#[derive(Clone, Debug)]
pub(super) struct Outgoing {
    to: To,
    /// The preferred transport. UDP falls back to a connection if either member lacks UDP.
    via: Via,
    pub(super) content: Content,
}

/// A datagram's resolved destination, and the number (epoch) of the cluster key to encrypt it with.
struct Route {
    transmit: Transmit,
    slot: Option<u32>,
    epoch: u8,
}

impl Node {
    /// Queues a datagram for UDP, or for a connection if the two members cannot use UDP.
    pub(super) fn send(&mut self, to: To, content: Content) {
        self.send_by(Via::Datagram, to, content);
    }

    pub(super) fn send_by(&mut self, via: Via, to: To, content: Content) {
        if self.output.len() >= OUTPUT_DATAGRAMS_MAX {
            self.statistics.output_dropped += 1;
            return;
        }
        self.output.push_back(Outgoing { to, via, content });
    }

    pub(super) fn send_to_slot(&mut self, slot: u32, content: Content) {
        if let Some(record) = self.table.get(slot) {
            let to = To::Member(slot, record.sid);
            self.send(to, content);
        }
    }

    /// Overwrites `out` with the next datagram to send, and returns its destination.
    pub fn poll_transmit(&mut self, out: &mut Vec<u8>) -> Option<Transmit> {
        while let Some(outgoing) = self.output.pop_front() {
            let Some(transmit) = self.write(&outgoing, out) else {
                continue;
            };
            self.statistics.datagrams_sent += 1;
            self.statistics.bytes_sent += out.len() as u64;
            return Some(transmit);
        }
        None
    }

    fn write(&mut self, outgoing: &Outgoing, out: &mut Vec<u8>) -> Option<Transmit> {
        if self.departed {
            return None;
        }
        let route = self.route(outgoing)?;
        out.clear();
        out.resize(HEADER_BYTES, 0);
        self.write_body(&outgoing.content, &route, out);
        if out.len() == HEADER_BYTES {
            return None;
        }
        self.counter += 1;
        let kind = match outgoing.content {
            Content::Hello => Kind::Hello,
            Content::HelloReply(..) => Kind::HelloReply,
            _ => Kind::Sealed,
        };
        let receiver = match kind {
            Kind::Hello => 0,
            _ => route.transmit.sid,
        };
        self.keyring
            .seal(kind, route.epoch, self.counter, receiver, out);
        debug_assert!(out.len() <= self.settings.datagram_bytes_max);
        Some(route.transmit)
    }

    fn route(&self, outgoing: &Outgoing) -> Option<Route> {
        let via = outgoing.via;
        let (sid, to, epoch) = match outgoing.to {
            To::Member(slot, sid) => return self.route_to_member(slot, sid, via),
            To::Contact(sid, to, epoch) => (sid, to, epoch),
            To::Address(to, epoch) => (0, to, epoch),
        };
        // The key may have been discarded while the datagram was queued.
        let has_key = !self.keyring.is_sealed() || self.keyring.holds(epoch);
        has_key.then_some(Route {
            transmit: Transmit { to, via, sid },
            slot: None,
            epoch,
        })
    }

    fn route_to_member(&self, slot: u32, sid: u64, via: Via) -> Option<Route> {
        let record = self.table.get(slot).filter(|record| record.sid == sid)?;
        let both = record.profile.reach & self.profile().reach;
        let via = match via {
            Via::Datagram if both & REACH_DATAGRAM != 0 => Via::Datagram,
            Via::Datagram if both & REACH_STREAM == 0 => return None,
            _ => Via::Stream,
        };
        let to = record.profile.address;
        Some(Route {
            transmit: Transmit { to, via, sid },
            slot: Some(slot),
            epoch: self.epoch_for(record),
        })
    }

    fn write_body(&mut self, content: &Content, route: &Route, out: &mut Vec<u8>) {
        let digest = self.table.digest();
        match *content {
            Content::Ping(seq) => Message::Ping { seq, digest }.encode(out),
            Content::Ack(seq) => Message::Ack { seq, digest }.encode(out),
            Content::PingReq(seq, target) => Message::PingReq { seq, target }.encode(out),
            Content::Nack(seq) => Message::Nack { seq }.encode(out),
            Content::Gossip => {}
            Content::Digest(introduction) => return self.write_digest(introduction, out),
            Content::Body(ref body) => return out.extend_from_slice(body),
            Content::Hello => return self.write_hello(route, out),
            Content::HelloReply(echo, status, generation) => {
                let reply = Message::HelloReply {
                    echo,
                    status,
                    generation,
                };
                return reply.encode(out);
            }
        }
        if self.settings.piggyback || matches!(content, Content::Gossip) {
            self.write_rumours(route.slot, out);
        }
    }

    fn write_digest(&mut self, introduction: Introduction, out: &mut Vec<u8>) {
        if introduction == Introduction::With {
            self.write_self(out);
        }
        // A joiner omits itself, so that the response describes every member in full, including
        // those that share its bucket. Its view is then complete when the join ends.
        let hashes = if self.is_alone() {
            &[]
        } else {
            self.table.buckets()
        };
        self.sync.write(hashes, out);
    }

    pub(super) fn write_self(&self, out: &mut Vec<u8>) {
        let record = self.record();
        Message::Alive(record.profile.describe(record.incarnation)).encode(out);
    }

    /// Queues an anti-entropy request. A receiver that is not in the member table may not know this
    /// member either, so an `alive` message introduces it first, in the same datagram if that fits.
    pub(super) fn send_digest(&mut self, via: Via, to: To) {
        if matches!(to, To::Member(..)) {
            return self.send_by(via, to, Content::Digest(Introduction::Without));
        }
        let mut description = Vec::new();
        self.write_self(&mut description);
        if ENVELOPE_BYTES + description.len() + DIGEST_BYTES <= self.settings.datagram_bytes_max {
            return self.send_by(via, to, Content::Digest(Introduction::With));
        }
        self.send_by(via, to, Content::Body(description));
        self.send_by(via, to, Content::Digest(Introduction::Without));
    }

    fn write_hello(&mut self, route: &Route, out: &mut Vec<u8>) {
        self.join.record_hello(self.counter + 1, route.transmit.to);
        let profile = self.profile();
        let hello = Message::Hello {
            generation: profile.generation,
            name: &profile.name,
        };
        hello.encode(out);
    }

    /// Fills the rest of the datagram with rumours. If the receiver is considered suspected, dead
    /// or gone, that goes first; then come the queued rumours in priority order (G-50).
    fn write_rumours(&mut self, receiver: Option<u32>, out: &mut Vec<u8>) {
        if let Some(slot) = receiver {
            self.write_accusation(slot, out);
        }
        if self.rumours.is_empty() {
            return;
        }
        let limit = self.settings.datagram_bytes_max - TAG_BYTES;
        let mut rumours = std::mem::take(&mut self.rumours);
        let try_write = |slot, rumour| {
            let end = out.len();
            self.write_rumour(slot, rumour, out);
            let fits = out.len() <= limit;
            if !fits {
                out.truncate(end);
            }
            fits
        };
        let sent = rumours.offer(receiver, try_write, |rank| self.sends_max(rank));
        self.rumours = rumours;
        self.statistics.rumours_sent += sent;
        if self.leaving && self.rumours.get(self.own_slot).is_none() {
            self.departed_after_output();
        }
    }

    /// Tells the datagram's receiver if it is not considered alive, so that it can refute that at
    /// once. This is Lifeguard's buddy system.
    fn write_accusation(&self, slot: u32, out: &mut Vec<u8>) {
        let Some(record) = self.table.get(slot) else {
            return;
        };
        if record.state == State::Alive {
            return;
        }
        let rumour = Rumour {
            rank: Rank::Suspicion,
            with_description: false,
            by: self.suspicions.accuser(slot).unwrap_or(self.sid),
            health: 0,
        };
        self.write_rumour(slot, rumour, out);
    }

    fn write_rumour(&self, slot: u32, rumour: Rumour, out: &mut Vec<u8>) {
        let Some(record) = self.table.get(slot) else {
            return;
        };
        let (sid, incarnation) = (record.sid, record.incarnation);
        let by = if rumour.by == 0 { self.sid } else { rumour.by };
        let message = match record.state {
            State::Alive if rumour.with_description => {
                Message::Alive(record.profile.describe(incarnation))
            }
            State::Alive => Message::Refute {
                sid,
                incarnation,
                version: record.profile.version,
            },
            State::Suspect => Message::Suspect {
                sid,
                incarnation,
                accuser: by,
                health: rumour.health,
            },
            State::Dead => Message::Dead {
                sid,
                incarnation,
                reporter: by,
            },
            State::Left => Message::Left { sid, incarnation },
        };
        message.encode(out);
    }
}
