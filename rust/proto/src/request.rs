//! The tables of ZT/1 requests in flight, in both directions.
//!
//! The low 16 bits of a request id are a slot in the receiver's window, and the other bits are a
//! counter (W-20). Both sides therefore find a request by indexing, and the range of slots alone
//! bounds the number of requests.

use crate::deadlines::Deadlines;
use crate::event::Caller;
use crate::fault::Retry;
use crate::flow_control::{
    Bounds, Callers, Claim, Held, NO_CALLER, Shares, cost, is_fair, request_slots,
};
use crate::time::Time;

const SLOT_BITS: u32 = 16;

fn slot_of(id: u64) -> usize {
    (id as u16).into()
}

/// An outgoing request.
#[derive(Clone, Copy, Debug)]
struct OutgoingRequest {
    /// The request's id, or 0 while the slot is free.
    id: u64,
    origin: Caller,
    /// The offset of the request's first byte in the connection's output, which shows whether any
    /// of it has been sent.
    position: u64,
    bytes: u32,
    subject: u16,
    /// Whether the caller still awaits the reply. A cancelled or expired request stays in the table
    /// until its reply arrives.
    waiting: bool,
}

/// The number of outstanding requests on one subject, and the bytes that they count against the
/// connection's budget.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    count: u32,
    cost: u64,
    /// The value of the request id counter when this subject number was last reassigned to another
    /// name. Requests up to that value belong to the former name, and are not counted here.
    since: u64,
}

/// Outgoing requests that await a reply.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    slots: Vec<OutgoingRequest>,
    free: Vec<u16>,
    counter: u64,
    in_flight: u32,
    waiting: u32,
    /// The number and bytes of this node's own outstanding requests, indexed by subject number.
    loads: Vec<Load>,
    /// The number and bytes of the outstanding requests forwarded for a gateway's clients.
    pub(crate) callers: Callers,
    deadlines: Deadlines,
}

impl Outgoing {
    /// Whether flow control lets this node send a request of its own, as opposed to a forwarded
    /// one. The subject must stay within the peer's per-subject `window`, and within its fair share
    /// of the connection's limits on requests and bytes.
    #[inline]
    #[must_use]
    pub(crate) fn fits(
        &self,
        subject: u16,
        bytes: usize,
        window: u32,
        held: &Held,
        shares: Shares,
    ) -> bool {
        let own = self.load(subject);
        let (count, all) = (u64::from(own.count), u64::from(self.in_flight));
        own.count < window
            && is_fair(count, 1, all, request_slots(window).into())
            && held.allows_request(Claim::new(own.cost, bytes, own.count == 0), shares)
    }

    /// The number and bytes of our outstanding requests and the peer's limits on them, from which a
    /// gateway computes each client's fair share.
    #[must_use]
    pub(crate) fn bounds(&self, window: u32, held: &Held, shares: Shares) -> Bounds {
        Bounds::new(self.in_flight, held, window, shares)
    }

    /// Whether the connection's limit on outstanding requests is reached, so that no subject may
    /// send another.
    #[must_use]
    pub(crate) fn is_full(&self, window: u32) -> bool {
        !is_fair(0, 1, self.in_flight.into(), request_slots(window).into())
    }

    #[inline]
    fn load(&self, subject: u16) -> Load {
        let load = self.loads.get(usize::from(subject));
        load.copied().unwrap_or_default()
    }

    /// Whether this subject has no outstanding requests.
    #[must_use]
    pub(crate) fn is_idle(&self, subject: u16) -> bool {
        self.load(subject).count == 0 && self.callers.is_idle(subject)
    }

    /// Resets the count of outstanding requests for a subject number that was reassigned to another
    /// name.
    pub(crate) fn reset_subject(&mut self, subject: u16) {
        if let Some(load) = self.loads.get_mut(usize::from(subject)) {
            *load = Load {
                since: self.counter,
                ..Load::default()
            };
        }
    }

    #[inline]
    fn add_load(&mut self, subject: u16, cost: u64) {
        let index = usize::from(subject);
        if index >= self.loads.len() {
            self.loads.resize(index + 1, Load::default());
        }
        self.loads[index].count += 1;
        self.loads[index].cost += cost;
    }

    #[inline]
    fn remove_load(&mut self, id: u64, subject: u16, cost: u64) {
        let load = &mut self.loads[usize::from(subject)];
        if id >> SLOT_BITS > load.since {
            load.count -= 1;
            load.cost -= cost;
        }
    }

    /// Adds a request that has passed the flow-control checks to the table, and returns its id.
    /// `position` is the offset of its first byte in the connection's output.
    #[inline]
    pub(crate) fn insert(
        &mut self,
        subject: u16,
        origin: Caller,
        deadline: Option<Time>,
        bytes: usize,
        position: u64,
        held: &mut Held,
    ) -> u64 {
        let slot = self.free.pop().unwrap_or(self.slots.len() as u16);
        self.counter += 1;
        let id = self.counter << SLOT_BITS | u64::from(slot);
        let request = OutgoingRequest {
            id,
            origin,
            position,
            bytes: bytes as u32,
            subject,
            waiting: true,
        };
        match self.slots.get_mut(usize::from(slot)) {
            Some(free) => *free = request,
            None => self.slots.push(request),
        }
        self.in_flight += 1;
        self.waiting += 1;
        match origin.caller {
            NO_CALLER => self.add_load(subject, cost(bytes)),
            caller => self.callers.add(caller, subject, cost(bytes)),
        }
        held.requests += cost(bytes);
        self.watch(id, deadline);
        id
    }

    #[inline]
    fn watch(&mut self, id: u64, deadline: Option<Time>) {
        let (Some(deadline), slots) = (deadline, &self.slots) else {
            return;
        };
        let is_live = |id| {
            slots
                .get(slot_of(id))
                .is_some_and(|request| request.id == id)
        };
        self.deadlines
            .push(deadline, id, self.in_flight as usize, is_live);
    }

    #[inline]
    fn get_mut(&mut self, id: u64) -> Option<&mut OutgoingRequest> {
        self.slots
            .get_mut(slot_of(id))
            .filter(|request| request.id == id && id != 0)
    }

    /// Whether this request is outstanding, even if it was cancelled.
    #[must_use]
    pub(crate) fn contains(&self, id: u64) -> bool {
        id != 0
            && self
                .slots
                .get(slot_of(id))
                .is_some_and(|request| request.id == id)
    }

    /// The subject and the caller of an outstanding request.
    #[must_use]
    pub(crate) fn sender_of(&self, id: u64) -> Option<(u16, u64)> {
        let request = self.slots.get(slot_of(id))?;
        (request.id == id).then_some((request.subject, request.origin.caller))
    }

    /// Removes a request from the table because its reply or fault has arrived. Returns the token
    /// that identifies its caller, `Some(None)` if the request was cancelled or has expired, or
    /// `None` if the id is not outstanding.
    #[inline]
    pub(crate) fn complete(&mut self, id: u64, held: &mut Held) -> Option<Option<u64>> {
        let request = self.get_mut(id)?;
        request.id = 0;
        let (waiting, origin) = (request.waiting, request.origin);
        let (number, cost) = (request.subject, cost(request.bytes as usize));
        self.free.push(id as u16);
        self.in_flight -= 1;
        match origin.caller {
            NO_CALLER => self.remove_load(id, number, cost),
            caller => self.callers.remove(caller, number, cost),
        }
        held.release_requests(cost);
        self.waiting -= u32::from(waiting);
        Some(waiting.then_some(origin.token))
    }

    /// Marks a request as no longer awaited, and returns the token that identifies its caller. The
    /// request stays in the table until its reply arrives.
    pub(crate) fn abandon(&mut self, id: u64) -> Option<u64> {
        let request = self.get_mut(id).filter(|request| request.waiting)?;
        request.waiting = false;
        let token = request.origin.token;
        self.waiting -= 1;
        Some(token)
    }

    /// Marks the next request whose deadline has passed as no longer awaited, and returns its id
    /// and its caller's token.
    pub(crate) fn pop_expired(&mut self, now: Time) -> Option<(u64, u64)> {
        loop {
            let id = self.deadlines.pop_due(now)?;
            if let Some(token) = self.abandon(id) {
                return Some((id, token));
            }
        }
    }

    /// The earliest time at which a request can expire.
    #[inline]
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.next()
    }

    /// Marks all requests as no longer awaited, and returns each caller's token and whether a retry
    /// is safe. `sent` is the number of output bytes sent: a request at or after that offset never
    /// reached the peer.
    pub(crate) fn take_waiting(&mut self, sent: u64) -> Vec<(u64, Retry)> {
        let waiting = self
            .slots
            .iter_mut()
            .filter(|request| request.id != 0 && request.waiting);
        let tokens = waiting.map(|request| {
            request.waiting = false;
            (request.origin.token, Retry::lost(request.position < sent))
        });
        let tokens = tokens.collect();
        self.waiting = 0;
        tokens
    }

    /// The ids of the requests whose callers still await a reply.
    pub(crate) fn waiting_ids(&self) -> Vec<u64> {
        let waiting = self
            .slots
            .iter()
            .filter(|request| request.id != 0 && request.waiting);
        waiting.map(|request| request.id).collect()
    }

    /// The number of requests without a reply yet, including cancelled and expired ones.
    #[must_use]
    pub(crate) const fn in_flight(&self) -> u32 {
        self.in_flight
    }

    /// The number of requests whose callers still await a reply.
    #[must_use]
    pub(crate) const fn waiting(&self) -> u32 {
        self.waiting
    }

    /// Frees the table's memory if no request is outstanding.
    pub(crate) fn shrink(&mut self) {
        if self.in_flight == 0 {
            (self.slots, self.free, self.loads) = (Vec::new(), Vec::new(), Vec::new());
        }
        self.deadlines.shrink();
    }
}

/// The progress of an incoming request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// No request occupies this slot of the table.
    Free,
    /// The request has not been delivered to the application yet: its fragments are still arriving,
    /// or it is held back until the peer reads earlier replies.
    Arriving,
    /// The application is handling the request.
    Running,
    /// The application is handling the request, but it was cancelled or has expired.
    Cancelled,
    /// The reply is being sent in fragments.
    Replying,
}

/// An incoming request.
#[derive(Clone, Copy, Debug)]
struct IncomingRequest {
    id: u64,
    deadline: Option<Time>,
    bytes: u32,
    status: Status,
    /// The output offset at which the reply to this slot's previous request ends. Until that much
    /// is sent, the peer cannot know that the slot is free, so a request that reuses the slot
    /// violates flow control (W-27).
    free_at: u64,
}

const UNUSED: IncomingRequest = IncomingRequest {
    id: 0,
    deadline: None,
    bytes: 0,
    status: Status::Free,
    free_at: 0,
};

/// The result of checking a new incoming request or stream against the flow-control limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The request or stream is accepted, and now occupies its slot in the table.
    New,
    /// The id is not newer than the last accepted one, so the frame is dropped.
    Duplicate,
    /// The peer has violated flow control: the table slot that the id names is in use or out of
    /// range, or the bytes exceed the connection's budget.
    OverWindow,
}

/// Incoming requests that await a reply.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    slots: Vec<IncomingRequest>,
    counter: u64,
    running: u32,
    begun: u64,
    deadlines: Deadlines,
}

impl Incoming {
    /// Checks an incoming request against flow control, and stores it in the table slot that its id
    /// names. `sent`, the number of output bytes sent, shows whether the slot's previous reply has
    /// gone out.
    #[inline]
    pub(crate) fn admit(
        &mut self,
        id: u64,
        bytes: usize,
        slots: u32,
        sent: u64,
        held: &mut Held,
        shares: Shares,
    ) -> Admission {
        if id >> SLOT_BITS <= self.counter {
            return Admission::Duplicate;
        }
        let slot = slot_of(id);
        let over = slot >= slots as usize || !held.accepts_request(cost(bytes), shares);
        if over || !self.is_free(slot, sent) {
            return Admission::OverWindow;
        }
        self.counter = id >> SLOT_BITS;
        self.begun += 1;
        self.running += 1;
        held.requests += cost(bytes);
        let bytes = bytes as u32;
        self.slots[slot] = IncomingRequest {
            id,
            bytes,
            status: Status::Arriving,
            ..UNUSED
        };
        Admission::New
    }

    #[inline]
    fn is_free(&mut self, slot: usize, sent: u64) -> bool {
        if slot >= self.slots.len() {
            self.slots.resize(slot + 1, UNUSED);
        }
        let entry = &self.slots[slot];
        entry.status == Status::Free && entry.free_at <= sent
    }

    #[inline]
    fn get_mut(&mut self, id: u64) -> Option<&mut IncomingRequest> {
        let live = |entry: &&mut IncomingRequest| entry.id == id && entry.status != Status::Free;
        self.slots.get_mut(slot_of(id)).filter(live)
    }

    /// The state of request `id`; `Free` if it is unknown or finished.
    #[inline]
    #[must_use]
    pub(crate) fn status(&self, id: u64) -> Status {
        let entry = self.slots.get(slot_of(id)).filter(|entry| entry.id == id);
        entry.map_or(Status::Free, |entry| entry.status)
    }

    /// Whether `id` is not newer than the last accepted request, judged by the counter in its high
    /// bits.
    #[must_use]
    pub(crate) const fn is_past(&self, id: u64) -> bool {
        id >> SLOT_BITS <= self.counter
    }

    /// Marks a complete request as delivered to the application, and starts its deadline.
    #[inline]
    pub(crate) fn start(&mut self, id: u64, deadline: Option<Time>) {
        let Some(entry) = self.get_mut(id) else {
            return;
        };
        (entry.status, entry.deadline) = (Status::Running, deadline);
        let (Some(deadline), slots) = (deadline, &self.slots) else {
            return;
        };
        let is_live = |id| {
            let entry = slots.get(slot_of(id));
            entry.is_some_and(|entry| entry.id == id && entry.status == Status::Running)
        };
        self.deadlines
            .push(deadline, id, self.running as usize, is_live);
    }

    /// Marks a running request as cancelled. Returns `false` if it is not running.
    pub(crate) fn cancel(&mut self, id: u64) -> bool {
        let running = self
            .get_mut(id)
            .filter(|entry| entry.status == Status::Running);
        running
            .map(|entry| entry.status = Status::Cancelled)
            .is_some()
    }

    /// Cancels the next running request whose deadline has passed, and returns its id.
    pub(crate) fn pop_expired(&mut self, now: Time) -> Option<u64> {
        loop {
            let id = self.deadlines.pop_due(now)?;
            if self.cancel(id) {
                return Some(id);
            }
        }
    }

    /// The earliest time at which a running request can expire.
    #[inline]
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.next()
    }

    /// Marks a request whose reply is queued in fragments.
    pub(crate) fn begin_reply(&mut self, id: u64) {
        if let Some(entry) = self.get_mut(id) {
            entry.status = Status::Replying;
        }
    }

    /// Finishes an incoming request whose reply is in the send buffer and ends at output offset
    /// `position`. The peer may reuse the request's table slot once that much is sent.
    #[inline]
    pub(crate) fn complete(&mut self, id: u64, position: u64, held: &mut Held) {
        let Some(entry) = self.get_mut(id) else {
            return;
        };
        (entry.status, entry.free_at) = (Status::Free, position);
        held.release_requests(cost(entry.bytes as usize));
        self.running -= 1;
    }

    /// The number of accepted requests whose reply is not yet completely in the send buffer.
    #[must_use]
    pub(crate) const fn running(&self) -> u32 {
        self.running
    }

    /// The total number of incoming requests accepted on this connection.
    #[must_use]
    pub(crate) const fn begun(&self) -> u64 {
        self.begun
    }

    /// Frees the table's memory if no request is running. The send buffer must be empty, because
    /// this forgets which replies are unsent.
    pub(crate) fn shrink(&mut self) {
        if self.running == 0 {
            self.slots = Vec::new();
        }
        self.deadlines.shrink();
    }
}
