//! How connections end: gracefully by [`Connections::shut_down`], or at once by [`Connections::close`].

use std::sync::Arc;

use ztransport_proto::Codec;
use ztransport_proto::error::{Error as ProtocolError, Reason};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::table::State;
use ztransport_proto::time::Time;
use ztransport_tls::Material;

use super::connection::{Connection, Flushed};
use super::state::{Close, CloseReason, Graceful, Phase, ReadHalf, Shutdown, WriteHalf};
use super::{ConnectionEvent, Connections, Ended, Filter, Verdict};
use crate::error::{Failure, FailureKind};
use crate::keys::ConnectionKey;
use crate::limits::{LINGER_BYTES_MAX, READ_BYTES_PER_TURN};
use crate::os::{Os, Socket};

impl<O: Os> Connections<O> {
    /// Sends GOAWAY. The connection closes when what runs on it has ended, or after a timeout.
    pub(crate) fn shut_down(&mut self, key: ConnectionKey, why: Graceful) {
        self.with(key, |link, now| link.shut_down(now, why));
    }

    /// The peer has sent GOAWAY. Returns whether it did so before us.
    pub(crate) fn note_goaway(&mut self, key: ConnectionKey) -> bool {
        let is_first = self.with(key, |link, _| {
            let codec = link.codec.as_ref();
            let is_first = link.shutdown < Shutdown::Draining
                && codec.is_some_and(|codec| codec.state() == State::Draining);
            if is_first {
                let failure = Failure::new(FailureKind::ShuttingDown, "the peer is shutting down");
                link.close_reason = Some(CloseReason::Failed(failure));
            }
            is_first
        });
        is_first.unwrap_or_default()
    }

    /// The user has closed the peer: the connection stays only to deliver one-way messages. If it
    /// does, its calls are returned now and not with [`ConnectionEvent::Ended`].
    pub(crate) fn note_peer_closed(&mut self, key: ConnectionKey) -> Vec<(u64, Retry)> {
        let cancelled = self.with(key, |link, now| {
            let codec = link.codec.as_mut();
            let codec = codec.filter(|codec| link.greeted && codec.unconfirmed() > 0)?;
            codec.cancel_all(now);
            let unanswered = maybe_started(codec.take_outstanding());
            link.shut_down(now, Graceful::Closed);
            Some(unanswered)
        });
        cancelled.flatten().unwrap_or_else(|| {
            self.close(key, Close::Cancelled);
            Vec::new()
        })
    }

    /// Closes a connection now.
    pub(crate) fn close(&mut self, key: ConnectionKey, how: Close) {
        if let Some(slot) = self.slot_of(key) {
            self.close_slot(slot, how);
        }
    }

    pub(super) fn close_slot(&mut self, slot: usize, how: Close) {
        let (now, link) = (self.reactor.now(), &mut self.connections[slot]);
        let is_graceful = matches!(how, Close::Finished(_) | Close::Cancelled);
        let lingers = link.write_half != WriteHalf::Closed && !matches!(how, Close::Lost(_));
        let failure = match how {
            Close::Unneeded => return self.drop_link(slot),
            Close::Finished(failure) => link.take_failure().or(failure),
            Close::Cancelled => {
                if let Some(codec) = &mut link.codec {
                    codec.cancel_all(now);
                    codec.report();
                }
                link.take_failure().or_else(|| Some(Failure::closed()))
            }
            Close::Refused(failure) | Close::Lost(failure) => Some(failure),
        };
        let ended = link.ended(failure, is_graceful);
        self.tell(ConnectionEvent::Ended(Box::new(ended)));
        match lingers {
            true => self.linger(slot),
            false => self.drop_link(slot),
        }
    }

    /// Closes a connection with a fault that tells the peer why its identity is not accepted.
    pub(crate) fn refuse_identity(
        &mut self,
        key: ConnectionKey,
        detail: &'static str,
        failure: Failure,
    ) {
        let Some(slot) = self.slot_of(key) else {
            return;
        };
        if let Some(codec) = &mut self.connections[slot].codec {
            codec.refuse(&ProtocolError::new(Reason::IdentityNotAllowed, detail));
        }
        self.close_slot(slot, Close::Refused(failure));
    }

    /// Ends a connection whose peer's certificate is on the revocation lists of `material`, and tells
    /// the peer. Returns whether it was.
    pub(crate) fn refuse_revoked(&mut self, key: ConnectionKey, material: &Arc<Material>) -> bool {
        let Some(Filter::Tls(filter)) = self.get(key).map(|link| &link.filter) else {
            return false;
        };
        if filter.is_made_with(material) {
            return false;
        }
        let Err(error) = filter.check_revocation(material) else {
            return false;
        };
        let detail = "the certificate was revoked";
        self.refuse_identity(key, detail, Failure::tls(&error));
        true
    }

    /// Sends what is queued and the end of our side, then reads until the peer is gone too.
    fn linger(&mut self, slot: usize) {
        let (now, link) = (self.reactor.now(), &mut self.connections[slot]);
        link.phase = Phase::Lingering;
        link.phase_deadline = Some(now.after_millis(link.limits.linger_ms));
        link.carry = Vec::new();
        if link.read_half == ReadHalf::Paused {
            link.read_half = ReadHalf::Open;
        }
        self.write_last(slot);
        if self.connections.contains(slot) {
            self.watch(slot);
        }
    }

    /// Writes what a lingering link still has, then closes our side once. One whose peer has ended, too,
    /// is over.
    pub(super) fn write_last(&mut self, slot: usize) {
        let now = self.reactor.now();
        let link = &mut self.connections[slot];
        let flushed = link.flush(now);
        if flushed == Ok(Flushed::All) {
            link.filter.close();
            // One more write for close_notify; a socket that is full now closes without it.
            let _ = link.flush(now);
            link.write_half = WriteHalf::Closed;
            link.socket.finish_writing();
        }
        if flushed.is_err() || link.is_closed_both_ways() {
            self.drop_link(slot);
        }
    }

    /// A lingering link is looked at: its time may be over.
    pub(super) fn linger_on(&mut self, slot: usize) -> Verdict {
        let now = self.reactor.now();
        match self.connections[slot]
            .phase_deadline
            .is_some_and(|end| end <= now)
        {
            true => self.drop_link(slot),
            false => self.watch(slot),
        }
        Verdict::GoesOn
    }

    /// Reads on after everything was said, so that no reset destroys what the peer has yet to read.
    pub(super) fn discard(&mut self, slot: usize) {
        self.cipher.clear();
        let link = &mut self.connections[slot];
        match link.socket.read(&mut self.cipher, READ_BYTES_PER_TURN) {
            Ok(count) if count > 0 => {
                link.lingered_bytes += count;
                if link.lingered_bytes > LINGER_BYTES_MAX {
                    self.drop_link(slot);
                }
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            _ => self.drop_link(slot),
        }
    }

    pub(super) fn drop_link(&mut self, slot: usize) {
        let link = self.connections.remove(slot);
        self.reactor.os.remove(&link.socket);
    }

    /// Drops what still lingers of a node that closes.
    pub(crate) fn drop_lingering(&mut self, node: u32) {
        let os = &self.reactor.os;
        self.connections.retain(|_, link| {
            let goes = link.node == node && link.phase == Phase::Lingering;
            if goes {
                os.remove(&link.socket);
            }
            !goes
        });
    }
}

impl<O: Os> Connection<O> {
    fn shut_down(&mut self, now: Time, why: Graceful) {
        let (mut code, mut timeout_ms) = (FaultCode::ShuttingDown, self.limits.retire_timeout_ms);
        let (state, reason, text) = match why {
            Graceful::Replaced => (
                Shutdown::Draining,
                CloseReason::Retired("connection_age"),
                "the connection is being replaced",
            ),
            Graceful::Expired { has_successor } => (
                if has_successor {
                    Shutdown::Fenced
                } else {
                    Shutdown::Draining
                },
                CloseReason::Retired("certificate_expired"),
                "the certificate has expired",
            ),
            Graceful::Displaced(failure) => {
                (code, timeout_ms) = (FaultCode::NotAuthorized, self.limits.handshake_timeout_ms);
                let text = "another peer has authenticated with this node id";
                (Shutdown::Draining, CloseReason::Failed(failure), text)
            }
            Graceful::Closed => (
                Shutdown::Flushing,
                CloseReason::Failed(self.take_failure().unwrap_or_else(Failure::closed)),
                "the peer was closed",
            ),
        };
        let is_failure = matches!(reason, CloseReason::Failed(_));
        if is_failure || self.close_reason.is_none() {
            self.close_reason = Some(reason);
        }
        if !is_failure && self.codec.as_ref().is_some_and(Codec::is_left) {
            self.shutdown = self.shutdown.max(Shutdown::ByPeer);
            return;
        }
        self.shutdown = self.shutdown.max(state);
        let end = now.after_millis(timeout_ms);
        self.phase_deadline = Some(self.phase_deadline.map_or(end, |earlier| earlier.min(end)));
        if let Some(codec) = &mut self.codec {
            codec.goaway(code, text);
        }
    }

    /// Takes out what the layers above need of a connection that closes.
    fn ended(&mut self, failure: Option<Failure>, is_graceful: bool) -> Ended {
        let failure = failure.map(|failure| failure.at(|| self.place()));
        let unanswered = self.codec.as_mut().map(Codec::take_outstanding);
        let unanswered = unanswered.unwrap_or_default();
        let is_lost = |failure: &Failure| *failure.kind() == FailureKind::ConnectionLost;
        let has_left = self.read_half == ReadHalf::Closed || failure.as_ref().is_some_and(is_lost);
        Ended {
            has_only_knocked: self.bytes_received == 0 && has_left,
            connection: self.key,
            node: self.node,
            peer: self.peer.take(),
            role: self.role,
            greeted: self.greeted,
            was_connecting: self.phase == Phase::Connecting,
            source: self.source,
            label: match (&failure, &self.close_reason) {
                (Some(failure), _) => failure.reason(),
                (None, Some(CloseReason::Retired(label))) => label,
                (None, _) => "closed_in_order",
            },
            failure,
            unanswered: match is_graceful {
                true => maybe_started(unanswered),
                false => unanswered,
            },
            unconfirmed: self.unconfirmed(),
            statistics: self.codec.as_ref().map(Codec::statistics),
            bytes_received: self.bytes_received,
            bytes_sent: self.bytes_sent,
            value: std::mem::take(&mut self.value),
        }
    }
}

/// A connection that closes gracefully still sends what is queued, so any call on it may start.
fn maybe_started(mut unanswered: Vec<(u64, Retry)>) -> Vec<(u64, Retry)> {
    unanswered
        .iter_mut()
        .for_each(|(_, retry)| *retry = Retry::Unknown);
    unanswered
}
