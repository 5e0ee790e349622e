//! Shares a peer's request capacity fairly among the clients ("callers") whose requests a gateway
//! forwards to it.

use std::collections::BTreeMap;

use super::{Held, Priority, Shares, cost, is_fair, request_slots};

/// The caller id of this node's own requests, which are not forwarded for any client.
pub(crate) const NO_CALLER: u64 = 0;

/// A number of outstanding requests, and the bytes that they count against the connection's budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Load {
    count: u64,
    cost: u64,
}

impl Load {
    /// Whether one more request of `cost` bytes keeps these requests within their fair share, by
    /// count and by bytes. `held` is the total of all who share the limit `max`.
    fn is_fair(self, cost: u64, held: Self, max: Self) -> bool {
        is_fair(self.count, 1, held.count, max.count)
            && is_fair(self.cost, cost, held.cost, max.cost)
    }

    fn plus(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            cost: self.cost + other.cost,
        }
    }
}

/// The number and bytes of all our outstanding requests at a peer, and the limits on them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    window: u32,
    held: Load,
    max: Load,
    /// The maximum number and bytes of requests that all clients together may have on one subject.
    subject_max: Load,
}

impl Bounds {
    pub(crate) fn new(in_flight: u32, held: &Held, window: u32, shares: Shares) -> Self {
        let load = |count: u32, cost| Load {
            count: count.into(),
            cost,
        };
        Self {
            window,
            held: load(in_flight, held.all()),
            max: load(request_slots(window), shares.all()),
            subject_max: load(
                request_slots(window) / 2,
                Priority::Bulk.ceiling(shares.all(), shares),
            ),
        }
    }
}

/// Counts the outstanding requests that a gateway has forwarded for each of its clients. Cancelled
/// requests count until their reply arrives.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    /// The outstanding requests by client and subject. The client `NO_CALLER` holds the sum over
    /// all clients, and the subject `None` the sum over all subjects.
    loads: BTreeMap<(u64, Option<u16>), Load>,
}

impl Callers {
    fn load(&self, caller: u64, subject: Option<u16>) -> Load {
        let load = self.loads.get(&(caller, subject));
        load.copied().unwrap_or_default()
    }

    /// Whether a request may be forwarded for the client `caller`.
    ///
    /// The client must stay within the peer's limit on requests per subject. It must also leave a
    /// fair share to the subject's other clients, and to other clients and its own other subjects.
    /// Unless this is the client's first request on the subject, the subject as a whole must also
    /// leave a fair share to other subjects.
    pub(crate) fn fits(&self, caller: u64, subject: u16, bytes: usize, bounds: &Bounds) -> bool {
        let (cost, subject) = (cost(bytes), Some(subject));
        let (own, same) = (self.load(caller, subject), self.load(NO_CALLER, subject));
        let all = self.load(caller, None).plus(own);
        own.count < bounds.window.into()
            && own.is_fair(cost, same, bounds.subject_max)
            && all.is_fair(cost, bounds.held, bounds.max)
            && (own.count == 0 || same.is_fair(cost, bounds.held, bounds.max))
    }

    /// Whether the client `caller` has used its fair share of the peer's request capacity, so that
    /// its requests are refused on every subject.
    pub(crate) fn has_used_share(&self, caller: u64, bounds: &Bounds) -> bool {
        let all = self.load(caller, None);
        caller != NO_CALLER && !all.is_fair(cost(0), bounds.held, bounds.max)
    }

    /// Whether this subject has no outstanding forwarded requests.
    pub(crate) fn is_idle(&self, subject: u16) -> bool {
        self.load(NO_CALLER, Some(subject)).count == 0
    }

    /// Counts a forwarded request.
    pub(crate) fn add(&mut self, caller: u64, subject: u16, cost: u64) {
        for key in keys(caller, subject) {
            let load = self.loads.entry(key).or_default();
            *load = load.plus(Load { count: 1, cost });
        }
    }

    /// Stops counting a forwarded request, because its reply has arrived.
    pub(crate) fn remove(&mut self, caller: u64, subject: u16, cost: u64) {
        for key in keys(caller, subject) {
            let Some(load) = self.loads.get_mut(&key) else {
                continue;
            };
            (load.count, load.cost) = (load.count - 1, load.cost - cost);
            if load.count == 0 {
                self.loads.remove(&key);
            }
        }
    }
}

/// The three keys under which a forwarded request is counted: its client's total, its client's
/// total on the subject, and the subject's total.
const fn keys(caller: u64, subject: u16) -> [(u64, Option<u16>); 3] {
    let subject = Some(subject);
    [(caller, None), (caller, subject), (NO_CALLER, subject)]
}
