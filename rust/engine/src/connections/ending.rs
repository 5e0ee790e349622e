//! Closing connections: gracefully with [`Connections::shut_down`], or immediately with
//! [`Connections::close`].

use std::sync::Arc;

use ztransport_proto::Codec;
use ztransport_proto::error::{DISPLACED, Error as ProtocolError, REVOKED, Reason};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::spares::Spares;
use ztransport_proto::table::{Role, State};
use ztransport_proto::time::Time;
use ztransport_tls::Material;

use super::connection::{Connection, Flushed};
use super::state::{Close, CloseReason, Graceful, Phase, ReadHalf, Shutdown, WriteHalf};
use super::{ConnectionEvent, Connections, Ended, Filter, Verdict};
use crate::close_reasons::{CLOSED_IN_ORDER, CONNECTION_AGE, TRUST_REMOVED};
use crate::error::{Failure, FailureKind};
use crate::keys::ConnectionKey;
use crate::limits::{
    LINGER_BYTES_MAX, READ_BYTES_PER_TURN, TRUST_REMOVAL_DELAY_MS, TRUST_REMOVAL_INTERVAL_MS,
};
use crate::os::{Os, Socket};

// The dialer reads these two texts of GOAWAY, so they are part of the protocol (W-44).
const REPLACED: &str = "the connection is being replaced";
const EXPIRED: &str = "the certificate has expired";

/// The remedy for a dial that the listener ends before it has sent a byte.
const TURNED_AWAY: &str = "the server sent nothing, so it may be full (Limits.connections_max), \
    stopping, or behind a proxy that cannot reach it: check its log";
/// The same for a plaintext dial, which many TLS servers end without an alert.
const TURNED_AWAY_PLAINTEXT: &str = "the server sent nothing, so it may be full \
    (Limits.connections_max), stopping, or behind a proxy that cannot reach it, or expect TLS: \
    check its log";

impl Graceful {
    /// Whether the text of a GOAWAY says that its sender stays, and expects a new connection.
    pub(crate) fn invites_successor(text: &[u8]) -> bool {
        text == REPLACED.as_bytes() || text == EXPIRED.as_bytes()
    }
}

impl<O: Os> Connections<O> {
    /// Starts a graceful shutdown by sending GOAWAY. The connection closes when its running calls
    /// and streams have ended, or after a timeout.
    pub(crate) fn shut_down(&mut self, key: ConnectionKey, why: Graceful) {
        self.with(key, |conn, now| conn.shut_down(now, why));
    }

    /// Records the peer's GOAWAY. Returns `true` if the peer began the shutdown, and not this side.
    pub(crate) fn note_goaway(&mut self, key: ConnectionKey, invites_successor: bool) -> bool {
        let is_first = self.with(key, |conn, _| {
            conn.gossip.is_peer_draining = !invites_successor;
            let codec = conn.codec.as_ref();
            let is_first = conn.shutdown < Shutdown::Draining
                && codec.is_some_and(|codec| codec.state() == State::Draining);
            if is_first {
                let failure = match invites_successor {
                    true => Failure::replaced(),
                    false => Failure::new(FailureKind::ShuttingDown, "the peer is shutting down"),
                };
                conn.close_reason = Some(CloseReason::Failed(failure));
            }
            is_first
        });
        is_first.unwrap_or_default()
    }

    /// Closes a connection because the application has closed its peer handle. If the remote side
    /// has not confirmed all one-way messages, the connection stays open to deliver them. In that
    /// case its outstanding calls are cancelled and returned here, and not with
    /// [`ConnectionEvent::Ended`].
    pub(crate) fn note_peer_closed(&mut self, key: ConnectionKey) -> Vec<(u64, Retry)> {
        let cancelled = self.with(key, |conn, now| {
            let codec = conn.codec.as_mut();
            let codec = codec.filter(|codec| conn.is_established && codec.has_pending_sends())?;
            codec.cancel_all(now);
            let outstanding = maybe_started(codec.take_outstanding());
            conn.shut_down(now, Graceful::Closed);
            Some(outstanding)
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
        let (now, conn) = (self.reactor.now(), &mut self.connections[slot]);
        self.may_resume_requests |= conn.has_paused_requests;
        let is_graceful = matches!(how, Close::Finished(_) | Close::Cancelled);
        let lingers = conn.write_half != WriteHalf::Closed && !matches!(how, Close::Lost(_));
        let is_broken = matches!(how, Close::Refused(_) | Close::Lost(_));
        if let Some(codec) = &mut conn.codec
            && (is_broken || conn.write_half == WriteHalf::Closed)
        {
            codec.note_broken();
        }
        let has_peer_closed = conn.read_half == ReadHalf::Closed;
        let failure = match how {
            Close::Unneeded => return self.remove_slot(slot),
            Close::Finished(failure) => conn.take_failure().or(failure),
            Close::Cancelled => {
                if let Some(codec) = &mut conn.codec {
                    codec.cancel_all(now);
                    codec.prepare_close();
                }
                conn.take_failure().or_else(|| Some(Failure::closed()))
            }
            Close::Refused(failure) | Close::Lost(failure) => Some(failure),
        };
        let ended = conn.ended(failure, is_graceful);
        let is_cut = ended
            .failure
            .as_ref()
            .is_some_and(Failure::is_connection_lost);
        if ended.unconfirmed > 0 && (is_broken || is_cut || has_peer_closed) {
            let closed = || {
                Failure::new(
                    FailureKind::ConnectionLost,
                    "the peer closed the connection",
                )
            };
            let error = ended.failure.clone().unwrap_or_else(closed);
            let (node, count) = (ended.node, ended.unconfirmed);
            self.push_event(ConnectionEvent::SendsFailed { node, count, error });
        }
        self.push_event(ConnectionEvent::Ended(Box::new(ended)));
        match lingers {
            true => self.linger(slot),
            false => self.remove_slot(slot),
        }
    }

    /// Closes a connection, and sends the peer a fault that explains why its identity is refused.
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

    /// Checks the peers' certificates against `material`, which may be newer than their handshakes.
    /// Closes the connections of revoked ones with a fault, and returns their number. Those that
    /// have lost their trust are retired in turn after a delay, unless a later call restores it.
    pub(crate) fn recheck(&mut self, keys: &[ConnectionKey], material: &Arc<Material>) -> usize {
        let mut retire_at = self.reactor.now().after_millis(TRUST_REMOVAL_DELAY_MS);
        keys.iter()
            .filter(|key| self.recheck_one(**key, material, &mut retire_at))
            .count()
    }

    fn recheck_one(
        &mut self,
        key: ConnectionKey,
        material: &Arc<Material>,
        retire_at: &mut Time,
    ) -> bool {
        let revocation = self.with(key, |conn, _| {
            let Filter::Tls(filter) = &mut conn.filter else {
                return None;
            };
            if !filter.is_distrusted_by(material) {
                conn.distrust_at = None;
            } else if conn.distrust_at.is_none() {
                conn.distrust_at = Some(*retire_at);
                *retire_at = retire_at.after_millis(TRUST_REMOVAL_INTERVAL_MS);
            }
            match filter.is_made_with(material) {
                true => None,
                false => filter.check_revocation(material).err(),
            }
        });
        let Some(error) = revocation.flatten() else {
            return false;
        };
        self.refuse_identity(key, REVOKED, Failure::tls(&error));
        true
    }

    /// Starts a lingering close: sends the queued output and FIN, then discards input until the
    /// peer closes too.
    fn linger(&mut self, slot: usize) {
        let (now, conn) = (self.reactor.now(), &mut self.connections[slot]);
        conn.phase = Phase::Lingering;
        conn.phase_deadline = Some(now.after_millis(conn.limits.linger_ms));
        conn.carry = Vec::new();
        if conn.read_half == ReadHalf::Paused {
            conn.read_half = ReadHalf::Open;
        }
        self.flush_lingering(slot);
        if self.connections.contains(slot) {
            self.watch(slot);
        }
    }

    /// Writes the remaining output of a lingering connection, then closes the write half. The
    /// connection is removed if the write fails or the peer has closed too.
    pub(super) fn flush_lingering(&mut self, slot: usize) {
        let now = self.reactor.now();
        let conn = &mut self.connections[slot];
        let flushed = conn.flush(now);
        if flushed == Ok(Flushed::All) {
            conn.filter.close();
            // Try once to write `close_notify`. If the socket is full, it closes without the alert.
            let _ = conn.flush(now);
            conn.write_half = WriteHalf::Closed;
            conn.socket.shutdown_write();
        }
        if flushed.is_err() || conn.is_closed_both_ways() {
            self.remove_slot(slot);
        }
    }

    /// Removes a closed connection that has waited `linger_ms` for the peer to close too. If time
    /// is left, reschedules the connection's timer.
    pub(super) fn check_linger_deadline(&mut self, slot: usize) -> Verdict {
        let now = self.reactor.now();
        match self.connections[slot]
            .phase_deadline
            .is_some_and(|end| end <= now)
        {
            true => self.remove_slot(slot),
            false => self.watch(slot),
        }
        Verdict::Continue
    }

    /// Reads and discards the input of a lingering connection. Closing with unread input would send
    /// a TCP reset, which could destroy data that the peer has not read yet.
    pub(super) fn discard(&mut self, slot: usize) {
        self.cipher.clear();
        let conn = &mut self.connections[slot];
        match conn.socket.read(&mut self.cipher, READ_BYTES_PER_TURN) {
            Ok(count) if count > 0 => {
                conn.lingered_bytes += count;
                if conn.lingered_bytes > LINGER_BYTES_MAX {
                    self.remove_slot(slot);
                }
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            _ => self.remove_slot(slot),
        }
    }

    pub(super) fn remove_slot(&mut self, slot: usize) {
        let conn = self.connections.remove(slot);
        self.reactor.os.remove(&conn.socket);
        if self.connections.is_empty() {
            // No timer is left that would expire them.
            self.spares = Spares::default();
        }
    }

    /// Removes those connections of a closing node that are already closed and only wait for the
    /// peer to close too.
    pub(crate) fn drop_lingering(&mut self, node: u32) {
        let os = &self.reactor.os;
        self.connections.retain(|_, conn| {
            let is_dropped = conn.node == node && conn.phase == Phase::Lingering;
            if is_dropped {
                os.remove(&conn.socket);
            }
            !is_dropped
        });
    }
}

impl<O: Os> Connection<O> {
    fn shut_down(&mut self, now: Time, why: Graceful) {
        let (mut code, mut timeout_ms) = (FaultCode::ShuttingDown, self.limits.retire_timeout_ms);
        // An acceptor has no other connection to its peer, and uses this one to the end.
        let retiring = match self.role {
            Role::Dialer => Shutdown::Fenced,
            Role::Acceptor => Shutdown::Draining,
        };
        let may_defer = self.role == Role::Dialer && matches!(why, Graceful::Replaced);
        let (state, reason, text) = match why {
            Graceful::Replaced | Graceful::Distrusted => {
                (retiring, CloseReason::Retired(CONNECTION_AGE), REPLACED)
            }
            Graceful::TrustRemoved => (retiring, CloseReason::Retired(TRUST_REMOVED), REPLACED),
            Graceful::Unused => (retiring, CloseReason::Retired("closed"), REPLACED),
            Graceful::Expired => (
                retiring,
                CloseReason::Retired("certificate_expired"),
                EXPIRED,
            ),
            Graceful::Drained => (
                Shutdown::Draining,
                CloseReason::Retired("shutting_down"),
                "the node is shutting down",
            ),
            Graceful::Displaced(failure) => {
                (code, timeout_ms) = (FaultCode::NotAuthorized, self.limits.handshake_timeout_ms);
                (Shutdown::Draining, CloseReason::Failed(failure), DISPLACED)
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
        // A dialer that has sent GOAWAY may go on calling, and only ours makes it move.
        let must_announce = is_failure || (self.has_aged && self.role == Role::Acceptor);
        if !must_announce && self.codec.as_ref().is_some_and(Codec::has_received_goaway) {
            self.shutdown = self.shutdown.max(Shutdown::ByPeer);
            return self.limit_peers_shutdown(now);
        }
        // Half the timeout is left for the peer to confirm the one-way messages sent meanwhile.
        let is_deferred = may_defer && !self.is_shutting_down() && self.may_be_called_back();
        self.goaway_at = is_deferred.then(|| now.after_millis(timeout_ms / 2));
        self.shutdown = self.shutdown.max(state);
        self.close_by(now.after_millis(timeout_ms));
        if let Some(codec) = self.codec.as_mut().filter(|_| !is_deferred) {
            codec.goaway(code, text);
        }
    }

    /// Sets a deadline for a shutdown that the peer has begun, once the connection has aged.
    /// Otherwise a peer that is no longer trusted could stay by sending GOAWAY.
    pub(super) fn limit_peers_shutdown(&mut self, now: Time) {
        if self.has_aged && self.shutdown == Shutdown::ByPeer {
            self.close_by(now.after_millis(self.limits.retire_timeout_ms));
        }
    }

    fn close_by(&mut self, end: Time) {
        self.phase_deadline = Some(self.phase_deadline.map_or(end, |earlier| earlier.min(end)));
    }

    /// Replaces the symptom of a connection's end, such as a reset, with the GOAWAY in which a gRPC
    /// server has given its reason. If the server has sent nothing, suggests the likely causes.
    fn explained(&self, failure: Failure) -> Failure {
        let has_left = self.has_input_ended() || failure.is_connection_lost();
        if has_left && self.role == Role::Dialer && self.bytes_received == 0 {
            return failure.with_remedy(match self.filter {
                Filter::Plain(_) => TURNED_AWAY_PLAINTEXT,
                _ => TURNED_AWAY,
            });
        }
        let is_symptom = self.shutdown <= Shutdown::ByPeer
            && matches!(
                failure.kind(),
                FailureKind::ShuttingDown | FailureKind::ConnectionLost
            );
        let goaway = match &self.codec {
            Some(Codec::External(codec)) if is_symptom && self.is_established => {
                codec.received_goaway()
            }
            _ => None,
        };
        goaway.map_or(failure, |goaway| match goaway.is_planned {
            true => Failure::new(FailureKind::ShuttingDown, goaway.cause),
            false => Failure::new(FailureKind::ConnectionLost, goaway.cause),
        })
    }

    /// Whether the peer's handlers work on our requests, and may send to us while they do.
    fn may_be_called_back(&self) -> bool {
        matches!(&self.codec, Some(codec @ Codec::Zt(_)) if codec.outstanding() > 0)
    }

    /// Whether the connection is being replaced, and the peer has not been sent GOAWAY yet.
    #[inline]
    pub(crate) fn is_goaway_deferred(&self) -> bool {
        self.goaway_at.is_some()
    }

    /// Sends the deferred GOAWAY once our requests have ended or its time has come.
    #[cold]
    pub(super) fn resume_goaway(&mut self, now: Time) {
        let is_idle = !self.may_be_called_back();
        let is_due = self.goaway_at.take_if(|at| is_idle || *at <= now).is_some();
        if let Some(codec) = self.codec.as_mut().filter(|_| is_due) {
            codec.goaway(FaultCode::ShuttingDown, REPLACED);
        }
    }

    /// Extracts the final state of a closing connection for `ConnectionEvent::Ended`.
    fn ended(&mut self, failure: Option<Failure>, is_graceful: bool) -> Ended {
        let failure = failure.map(|failure| self.explained(failure).at(|| self.describe_peer()));
        let outstanding = self.codec.as_mut().map(Codec::take_outstanding);
        let outstanding = outstanding.unwrap_or_default();
        let is_lost = failure.as_ref().is_some_and(Failure::is_connection_lost);
        let has_left = self.read_half == ReadHalf::Closed || is_lost;
        let statistics = self.codec.as_ref().map(Codec::statistics);
        Ended {
            was_port_probe: self.bytes_received == 0 && has_left,
            connection: self.key,
            node: self.node,
            peer: self.peer.take(),
            role: self.role,
            is_established: self.is_established,
            was_connecting: self.phase == Phase::Connecting,
            source: self.source,
            label: match (&failure, &self.close_reason) {
                _ if self.has_lost_trust => TRUST_REMOVED,
                (Some(failure), _) => failure.reason(),
                (None, Some(CloseReason::Retired(label))) => label,
                (None, _) => CLOSED_IN_ORDER,
            },
            failure,
            outstanding: match is_graceful {
                true => maybe_started(outstanding),
                false => outstanding,
            },
            unconfirmed: statistics.map_or(0, |counted| counted.unconfirmed),
            statistics,
            bytes_received: self.bytes_received,
            bytes_sent: self.bytes_sent,
            value: std::mem::take(&mut self.value),
        }
    }
}

/// Marks all calls as possibly started, because a connection that closes gracefully still sends its
/// queued output.
fn maybe_started(mut outstanding: Vec<(u64, Retry)>) -> Vec<(u64, Retry)> {
    outstanding
        .iter_mut()
        .for_each(|(_, retry)| *retry = Retry::Unknown);
    outstanding
}
