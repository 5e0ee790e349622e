//! The timers of a gRPC server's calls: deadlines, repeated lookups of a missing handler, and the
//! detection of stalled uploads.

use ztransport_proto::event::Event;
use ztransport_proto::time::Time;

use crate::call::{Check, Stage};
use crate::connection::Connection;
use crate::limits::BUSY_STALLS_MAX;
use crate::status::{ABORTED, DEADLINE_EXCEEDED, Status};

impl Connection {
    pub(crate) fn schedule(&mut self, id: u32, at: Time) {
        let calls = &self.calls;
        let is_live = |id| calls.contains_key(&(id as u32));
        self.deadlines.push(at, id.into(), 2 * calls.len(), is_live);
    }

    /// Schedules a check, in `millis`, of whether call `id` has got a handler or its upload has
    /// stalled. Does nothing if a check is already pending.
    pub(crate) fn schedule_check(&mut self, id: u32, millis: u64) {
        if let Some(call) = self.calls.get_mut(&id).filter(|call| call.check.is_none()) {
            let at = self.now.after_millis(millis);
            call.check = Some(Check {
                at,
                call_bytes: call.request.received,
                connection_bytes: self.statistics.received.wire_bytes,
            });
            self.schedule(id, at);
        }
    }

    /// Handles a call's timer: fails the call at its deadline, looks for its missing handler again,
    /// or aborts a stalled upload. Uploads are not checked if the local event loop `was_stalled`,
    /// as the delay is then not the client's fault.
    pub(crate) fn handle_call_timer(
        &mut self,
        id: u32,
        was_stalled: bool,
        events: &mut Vec<Event>,
    ) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        if call.deadline.is_some_and(|at| at <= self.now) {
            let text = match call.stage == Stage::Queued || call.request.is_queued() {
                true => {
                    "the deadline passed in the queue: see connection_bytes_max and streams_max"
                }
                // Use the same text as grpcio's client, so that the caller sees one message whether
                // its own timer or this one fires first.
                false => "Deadline Exceeded",
            };
            let status = Status::new(DEADLINE_EXCEEDED, text);
            return self.abort(id, &status, events);
        }
        let Some(check) = call.check.take_if(|check| check.at <= self.now) else {
            return;
        };
        let is_stream = call.is_stream;
        if call.stage == Stage::Unrouted {
            self.route(id, events);
        } else if !was_stalled && self.has_stalled(id, check) {
            let text =
                "the message of the call came too slowly: see the server's assembly_grace_ms";
            let status = match is_stream {
                true => Status::new(ABORTED, text),
                false => self.policy.not_unary(ABORTED, text),
            };
            self.abort(id, &status, events);
        }
        self.advance(id, events);
    }

    /// Whether a call's upload has stalled: since the last check, its message has arrived below the
    /// connection's minimum rate divided among all receiving calls. A stream may pause inside a
    /// message while no other call waits for memory.
    fn has_stalled(&mut self, id: u32, since: Check) -> bool {
        let (Some(call), limits) = (self.calls.get_mut(&id), &self.settings.limits) else {
            return false;
        };
        let rate = u64::from(limits.assembly_bytes_per_second_min);
        let expected = rate * u64::from(limits.assembly_grace_ms) / 1_000;
        let share = expected / self.memory.windows.receiving.max(1);
        let is_expected = match call.is_stream {
            true => call.request.is_arriving() && self.memory.admission.has_waiting(),
            false => call.stage == Stage::Arriving && !call.request.is_queued(),
        };
        let is_slow = is_expected && call.request.received - since.call_bytes <= share;
        let is_busy = self.statistics.received.wire_bytes - since.connection_bytes > expected;
        call.stalls = if is_slow { call.stalls + 1 } else { 0 };
        is_slow && (!is_busy || call.stalls >= BUSY_STALLS_MAX)
    }
}
