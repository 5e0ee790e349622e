//! Reads, decrypts and parses input, one connection at a time, and handles connection timeouts.

use slab::Slab;
use ztransport_proto::codec::append;
use ztransport_proto::error::{Error as ProtocolError, Reason};
use ztransport_proto::limits::REQUESTS_AT_ONCE;
use ztransport_proto::protocol::HalfClose;
use ztransport_proto::table::Role;
use ztransport_proto::time::Time;

use super::connection::{Arrived, Connection};
use super::state::{Close, CloseReason, Phase, ReadHalf};
use super::{ConnectionEvent, Connections, Verdict};
use crate::batch::Batch;
use crate::error::{Failure, FailureKind};
use crate::keys::ConnectionKey;
use crate::limits::BATCH_MESSAGES_MAX;
use crate::os::{Os, Ready, Socket};

impl<O: Os> Connections<O> {
    /// Takes what a connection is ready for and leaves what came in the batch. Once that was handed
    /// out, [`conclude`](Links::conclude) needs the verdict.
    pub(crate) fn serve(&mut self, ready: Ready, key: ConnectionKey, batch: &mut Batch) -> Verdict {
        let slot = key.slot as usize;
        let is_here = |connections: &Slab<Connection<O>>| {
            connections.get(slot).is_some_and(|link| link.key == key)
        };
        if !is_here(&self.connections) {
            return Verdict::GoesOn;
        }
        if ready.writable && matches!(self.connections[slot].watched, Some((_, true))) {
            match self.connections[slot].phase {
                Phase::Connecting => self.connected(slot),
                _ => self.flush(slot),
            }
            if !is_here(&self.connections) {
                return Verdict::GoesOn;
            }
        }
        let link = &self.connections[slot];
        let (phase, is_unwatched) = (link.phase, link.read_half != ReadHalf::Open);
        match phase {
            Phase::Connecting => Verdict::GoesOn,
            Phase::Lingering => {
                if ready.readable {
                    self.discard(slot);
                }
                Verdict::GoesOn
            }
            _ if is_unwatched && !ready.broken => Verdict::GoesOn,
            _ if is_unwatched => self.broke_unread(slot),
            _ => self.read(slot, ready.readable, batch),
        }
    }

    /// A socket has broken while it was not read.
    fn broke_unread(&mut self, slot: usize) -> Verdict {
        let text = "the peer disconnected while its requests were running";
        let failure = Failure::new(FailureKind::ConnectionLost, text);
        self.connections[slot].break_write_half(self.reactor.now(), failure);
        Verdict::GoesOn
    }

    /// Parses on what a connection has carried over from an earlier turn.
    pub(crate) fn resume(&mut self, key: ConnectionKey, batch: &mut Batch) -> Verdict {
        let slot = self.slot_of(key);
        match slot.filter(|slot| self.connections[*slot].read_half != ReadHalf::Paused) {
            Some(slot) => self.read(slot, false, batch),
            None => Verdict::GoesOn,
        }
    }

    /// Reads one share of a socket and parses it.
    fn read(&mut self, slot: usize, readable: bool, batch: &mut Batch) -> Verdict {
        self.keep_rest(batch);
        let now = self.reactor.now();
        let link = &mut self.connections[slot];
        link.take_carry(&mut batch.input);
        (batch.base, batch.parsed, batch.link) = (0, 0, Some(link.key));
        let arrived = match readable {
            true => link.read(now, &mut self.cipher, &mut batch.input),
            false => Ok(Arrived::Nothing),
        };
        if let Ok(Arrived::Bytes(count)) = arrived {
            self.used.bytes += count;
            self.last_traffic = now;
        }
        match (self.parse(batch), arrived) {
            (Verdict::GoesOn, Err(failure)) => self.failed(slot, failure),
            // Frames that are still to be parsed come first: the end will be read again after them.
            (Verdict::GoesOn, Ok(Arrived::End))
                if batch.link.is_none() && self.connections[slot].read_half != ReadHalf::Paused =>
            {
                self.ended(slot, batch)
            }
            (verdict, _) => verdict,
        }
    }

    /// Parses on where the last batch of this turn stopped.
    pub(crate) fn parse(&mut self, batch: &mut Batch) -> Verdict {
        let slot = batch.link.and_then(|key| self.slot_of(key));
        let Some(slot) = slot.filter(|slot| self.connections[*slot].codec.is_some()) else {
            batch.link = None;
            return Verdict::GoesOn;
        };
        let now = self.reactor.now();
        let link = &mut self.connections[slot];
        let Some(codec) = &mut link.codec else {
            return Verdict::GoesOn;
        };
        assert!(batch.is_empty(), "a batch belongs to one connection");
        batch.base = batch.parsed;
        let input = &batch.input[batch.base..];
        let parsed = codec.handle_input(now, input, &mut batch.events, BATCH_MESSAGES_MAX);
        link.read_half = match link.read_half {
            ReadHalf::Closed => ReadHalf::Closed,
            _ if codec.is_full() => ReadHalf::Paused,
            _ => ReadHalf::Open,
        };
        link.note_progress(now);
        batch.parsed += *parsed.as_ref().unwrap_or(&input.len());
        let is_full = batch.events.len() >= REQUESTS_AT_ONCE;
        if !is_full || parsed.is_err() {
            self.carry_rest(batch);
        }
        if let Err(error) = parsed {
            return Verdict::Close(Close::Refused(Failure::protocol(&error)));
        }
        let link = &self.connections[slot];
        let is_all = batch.link.is_none() && link.read_half == ReadHalf::Open;
        if is_all && link.filter.peer_has_closed() {
            return self.ended(slot, batch);
        }
        Verdict::GoesOn
    }

    /// Gives an unfinished batch back to its link, to be parsed on in the next turn.
    pub(crate) fn keep_rest(&mut self, batch: &mut Batch) {
        if let Some(key) = self.carry_rest(batch) {
            self.backlog.push_back(key);
        }
    }

    /// Gives the unparsed rest back to its link, to be parsed when more has come.
    fn carry_rest(&mut self, batch: &mut Batch) -> Option<ConnectionKey> {
        let key = batch.link.take()?;
        let slot = self.slot_of(key)?;
        let carry = &mut self.connections[slot].carry;
        append(carry, batch.unparsed());
        Some(key)
    }

    /// The next connection whose carried bytes may hold whole frames.
    pub(crate) fn pop_backlog(&mut self) -> Option<ConnectionKey> {
        self.backlog.pop_front()
    }

    /// The peer will send no more. Answers it still waits for are sent before the link closes.
    fn ended(&mut self, slot: usize, batch: &mut Batch) -> Verdict {
        let now = self.reactor.now();
        let link = &mut self.connections[slot];
        link.read_half = ReadHalf::Closed;
        link.note_progress(now);
        let leftover = link.carry.len();
        let Some(codec) = &mut link.codec else {
            let text = "the peer closed the connection before the handshake was complete";
            let early = || Failure::new(FailureKind::ConnectionLost, text);
            return Verdict::Close(Close::Lost(link.take_failure().unwrap_or_else(early)));
        };
        let result = codec.handle_end(now, leftover, &mut batch.events);
        let is_awaited =
            codec.half_close() != HalfClose::Cancel && codec.statistics().requests_running > 0;
        match result {
            Err(error) => Verdict::Close(Close::Refused(Failure::protocol(&error))),
            Ok(()) if is_awaited => Verdict::GoesOn,
            Ok(()) => Verdict::Close(Close::Finished(None)),
        }
    }

    fn failed(&mut self, slot: usize, failure: Failure) -> Verdict {
        let link = &mut self.connections[slot];
        let failure = link.take_failure().unwrap_or(failure);
        match failure.kind() {
            FailureKind::ConnectionLost => Verdict::Close(Close::Lost(failure)),
            FailureKind::TlsPeer if link.role == Role::Acceptor => {
                // The answer is a ZT/1 fault in plaintext, by which the dialer knows what it met.
                let detail = "a plaintext listener received TLS";
                if let Some(codec) = &mut link.codec {
                    codec.refuse(&ProtocolError::new(Reason::BadPreface, detail));
                }
                Verdict::Close(Close::Refused(failure))
            }
            _ => Verdict::Close(Close::Refused(failure)),
        }
    }

    /// What a connection has brought was handed out: now it goes on, or ends.
    pub(crate) fn conclude(&mut self, key: ConnectionKey, verdict: Verdict) {
        let Some(slot) = self.slot_of(key) else {
            return;
        };
        match verdict {
            Verdict::GoesOn => {
                self.note_output(slot);
                self.tend(slot);
            }
            Verdict::Close(how) => self.close_slot(slot, how),
        }
    }

    /// A deadline of a connection may have passed.
    pub(crate) fn due(&mut self, key: ConnectionKey, batch: &mut Batch) -> Verdict {
        let now = self.reactor.now();
        let link = self.connections.get_mut(key.slot as usize);
        let Some(link) = link.filter(|link| link.key == key) else {
            return Verdict::GoesOn;
        };
        link.wake_at = None;
        if link.phase == Phase::Lingering {
            return self.linger_on(key.slot as usize);
        }
        let has_passed = |at: Option<Time>| at.is_some_and(|at| at <= now);
        if has_passed(link.phase_deadline) {
            return self.overstayed(key.slot as usize);
        }
        if has_passed(link.retire_at) || has_passed(link.expire_at) {
            link.retire_at = None;
            let is_expired = link.expire_at.take_if(|end| *end <= now).is_some();
            if link.phase == Phase::Open && !link.is_shutting_down() {
                let connection = key;
                self.tell(ConnectionEvent::Old {
                    connection,
                    is_expired,
                });
            }
            return Verdict::GoesOn;
        }
        if has_passed(link.stall_at()) {
            let text =
                "the peer did not read what was sent to it in time: it is overloaded or stuck";
            link.socket.abandon();
            let failure = Failure::new(FailureKind::SlowConsumer, text).remedied(
                "raise Limits.write_stall_ms (gRPC: grpc_write_stall_ms) if it needs more time",
            );
            return Verdict::Close(Close::Lost(failure));
        }
        let codec = link.codec.as_mut();
        let Some(codec) = codec.filter(|codec| has_passed(codec.poll_timeout())) else {
            return Verdict::GoesOn;
        };
        batch.base = 0;
        match codec.handle_timeout(now, &mut batch.events) {
            Ok(()) => Verdict::GoesOn,
            Err(error) if error.kind() == Reason::Silent => {
                link.socket.abandon();
                Verdict::Close(Close::Lost(Failure::protocol(&error)))
            }
            Err(error) => Verdict::Close(Close::Refused(Failure::protocol(&error))),
        }
    }

    /// The time for a phase is over.
    fn overstayed(&mut self, slot: usize) -> Verdict {
        let link = &mut self.connections[slot];
        match link.phase {
            Phase::Connecting => {
                let error = std::io::Error::from(std::io::ErrorKind::TimedOut);
                Verdict::Close(Close::Lost(Failure::unreachable(&link.address(), &error)))
            }
            Phase::Handshaking => {
                let text = "the TLS handshake did not finish in time";
                let remedy = "check whether the peer is stuck, or does not speak TLS at all";
                let failure = Failure::new(FailureKind::HandshakeTimeout, text).remedied(remedy);
                // A dialer has no means to tell why it goes, before the listener has answered.
                if link.role == Role::Dialer {
                    return Verdict::Close(Close::Lost(failure));
                }
                link.filter.give_up();
                Verdict::Close(Close::Refused(failure))
            }
            Phase::Open if matches!(link.close_reason, Some(CloseReason::Retired(_))) => {
                let text = "the connection was replaced, and its running calls did not finish in time: raise retire_timeout_ms";
                let failure = Failure::new(FailureKind::ConnectionLost, text);
                link.close_reason = Some(CloseReason::Failed(failure));
                Verdict::Close(Close::Cancelled)
            }
            _ => Verdict::Close(Close::Lost(
                link.take_failure().unwrap_or_else(Failure::closed),
            )),
        }
    }
}
