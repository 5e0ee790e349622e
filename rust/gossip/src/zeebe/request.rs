//! Incoming and outgoing membership requests.

use super::merge::Source;
use super::settings::{CHECKS_MAX, RELAYS_MAX};
use super::{Node, PROBE, PROBE_REQUEST, SYNC};
use crate::kryo::{
    HostPort, MemberState, Record, decode_pair, decode_record, encode_boolean, encode_list,
    encode_pair, encode_record,
};
use crate::swim::EventKind;
use crate::time::Time;
use crate::wire::Malformed;

/// A membership request for the caller to send over Zeebe's TCP messaging protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Identifies the request in the matching call to `handle_reply`.
    pub token: u64,
    /// The address to send the request to.
    pub to: HostPort,
    /// The request's subject: probe, probe request or sync.
    pub subject: &'static str,
    /// The Kryo-encoded request body.
    pub payload: Vec<u8>,
    /// The time after which the caller must report the request as failed, including the time to
    /// connect.
    pub timeout_ms: u32,
}

/// How the caller must respond to an incoming membership request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// Reply immediately with these bytes.
    Reply(Vec<u8>),
    /// Send this request first, and reply with the bytes that `handle_reply` returns for it.
    After(Request),
}

/// The reason for rejecting an incoming request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The payload cannot be decoded, or the subject is not a membership subject.
    Malformed(Malformed),
    /// The local member has left the cluster.
    Departed,
}

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Malformed(error) => write!(f, "the peer's request is malformed: {}", error.0),
            Self::Departed => f.write_str("this member has left the cluster"),
        }
    }
}

impl std::error::Error for Refused {}

/// The purpose of an outstanding request.
#[derive(Debug)]
pub(super) enum Pending {
    /// The regular probe of the next member in the round-robin. The following one is scheduled when
    /// it completes.
    Probe(Record),
    /// The probe of a seed address (a contact point), sent at startup to join the cluster.
    ContactPoint,
    /// A request that another member probe `suspect`. Several members are asked at once, and their
    /// requests share a `group`.
    Indirect { suspect: Record, group: u64 },
    /// A request for the full member list of the member with this id.
    Sync(String),
    /// A probe that verifies a rumour of a member's death or return. If the probe fails and an
    /// event is given, the member is removed with that event.
    Check(Record, Option<EventKind>),
    /// A probe on behalf of another member.
    Relay(Record),
    /// A probe that announces the local member's leave.
    Leave,
}

impl Node {
    /// Returns the next request for the driver to send.
    pub fn poll_request(&mut self) -> Option<Request> {
        self.requests.pop_front()
    }

    /// Handles a membership request from another member.
    ///
    /// # Errors
    /// [`Refused`], in which case the view is unchanged.
    pub fn handle_request(
        &mut self,
        now: Time,
        subject: &str,
        payload: &[u8],
    ) -> Result<Response, Refused> {
        if self.leaving {
            return Err(Refused::Departed);
        }
        let response = match subject {
            PROBE => self.on_probe(now, payload),
            SYNC => self.on_sync(now, payload),
            PROBE_REQUEST => self.on_probe_request(payload),
            _ => Err(Malformed("the subject is not a membership subject")),
        };
        response.map_err(|error| {
            self.statistics.requests_malformed += 1;
            Refused::Malformed(error)
        })
    }

    /// Replies to a probe with the local record. The probe carries the prober's record of this
    /// member, which is refuted first if it is an accusation or has a later incarnation.
    fn on_probe(&mut self, now: Time, payload: &[u8]) -> Result<Response, Malformed> {
        let (prober, claim) = decode_pair(payload)?;
        // The record is about this member only if the ids match. They differ if the prober knew
        // just the address, or meant a previous member at this address.
        if claim.id == self.own.id {
            self.merge(now, claim, Source::SecondHand);
        }
        self.merge(now, prober, Source::FirstHand);
        Ok(Response::Reply(encode_record(&self.own)))
    }

    fn on_sync(&mut self, now: Time, payload: &[u8]) -> Result<Response, Malformed> {
        let requester = decode_record(payload)?;
        self.merge(now, requester, Source::FirstHand);
        let all: Vec<&Record> = self.members().chain([&self.own]).collect();
        Ok(Response::Reply(encode_list(all.into_iter())))
    }

    fn on_probe_request(&mut self, payload: &[u8]) -> Result<Response, Malformed> {
        let suspect = decode_record(payload)?;
        let relayed = |pending: &&Pending| matches!(pending, Pending::Relay(_));
        let full = self.pending.values().filter(relayed).count() >= RELAYS_MAX;
        let Some(to) = suspect.address.clone().filter(|_| !full) else {
            return Ok(Response::Reply(encode_boolean(false)));
        };
        let payload = encode_pair(&self.own, &suspect);
        let timeout_ms = self.settings.probe_timeout_ms;
        self.statistics.probes += 1;
        let token = self.register(Pending::Relay(suspect));
        Ok(Response::After(Request {
            token,
            to,
            subject: PROBE,
            payload,
            timeout_ms,
        }))
    }

    /// Completes an outgoing request; `reply` is `None` after any failure. If the request was a
    /// probe on behalf of another member, returns the reply to send to that member.
    pub fn handle_reply(&mut self, now: Time, token: u64, reply: Option<&[u8]>) -> Option<Vec<u8>> {
        match self.pending.remove(&token)? {
            Pending::Probe(record) => self.end_probe(now, &record, reply),
            Pending::ContactPoint => self.end_contact_probe(now, reply),
            Pending::Indirect { suspect, group } => {
                self.end_indirect_probe(now, &suspect, group, reply);
            }
            Pending::Sync(id) => self.end_sync(now, &id, reply),
            Pending::Check(record, removed) => self.end_check(now, &record, removed, reply),
            Pending::Relay(record) => {
                let responded = self.merge_probe_reply(now, &record.id, reply);
                return Some(encode_boolean(responded));
            }
            Pending::Leave => {}
        }
        None
    }

    /// Merges the record in a probe's reply into the member table, and returns whether it came from
    /// the member `id`.
    pub(super) fn merge_probe_reply(&mut self, now: Time, id: &str, reply: Option<&[u8]>) -> bool {
        let record = reply.and_then(|bytes| decode_record(bytes).ok());
        // Check the id, because another member may have taken over the address. Zeebe itself
        // accepts any reply.
        let responded = record.as_ref().is_some_and(|record| record.id == id);
        if let Some(record) = record {
            self.merge(now, record, Source::FirstHand);
        }
        if !responded {
            self.statistics.probes_failed += 1;
        }
        responded
    }

    /// Starts a probe that verifies a rumour of a member's death or return. Returns false if the
    /// member has no address or is already being verified, or if too many such probes are running.
    pub(super) fn begin_check(&mut self, record: Record, removed: Option<EventKind>) -> bool {
        let known = self.members.get(&record.id);
        let known = known.and_then(|member| member.record.address.clone());
        let Some(to) = known.or_else(|| record.address.clone()) else {
            return false;
        };
        let checks = self.pending.values().filter_map(|pending| match pending {
            Pending::Check(other, _) => Some(&*other.id),
            _ => None,
        });
        let ids: Vec<&str> = checks.collect();
        if ids.len() >= CHECKS_MAX || ids.contains(&&*record.id) {
            return false;
        }
        // Tell the member in the probe that it is suspected. If it is alive, it then raises its
        // incarnation number, which overrides the rumour.
        let claim = Record {
            state: Some(MemberState::Suspect),
            ..record.clone()
        };
        self.send_probe(to, &claim, Pending::Check(record, removed));
        true
    }

    fn end_check(
        &mut self,
        now: Time,
        record: &Record,
        removed: Option<EventKind>,
        reply: Option<&[u8]>,
    ) {
        if self.merge_probe_reply(now, &record.id, reply) {
            return;
        }
        let known = self.members.get(&record.id);
        let later = known.is_some_and(|member| member.record.incarnation > record.incarnation);
        if let Some(kind) = removed.filter(|_| !later) {
            self.remove(now, record, kind);
        }
    }

    /// Queues a probe of `to` that carries `claim`, the local record of the target.
    pub(super) fn send_probe(&mut self, to: HostPort, claim: &Record, pending: Pending) {
        self.statistics.probes += 1;
        let payload = encode_pair(&self.own, claim);
        self.send_request(to, PROBE, payload, self.settings.probe_timeout_ms, pending);
    }

    pub(super) fn send_request(
        &mut self,
        to: HostPort,
        subject: &'static str,
        payload: Vec<u8>,
        timeout_ms: u32,
        pending: Pending,
    ) {
        let token = self.register(pending);
        self.requests.push_back(Request {
            token,
            to,
            subject,
            payload,
            timeout_ms,
        });
    }

    fn register(&mut self, pending: Pending) -> u64 {
        self.token += 1;
        self.pending.insert(self.token, pending);
        self.token
    }
}
