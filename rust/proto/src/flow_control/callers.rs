//! Forwarded requests: the fair-share rule, applied to each caller of a gateway.

use std::collections::BTreeMap;

use super::{Held, Priority, Shares, cost, is_fair, request_slots};

/// No caller has this name: the node asks for itself.
pub(crate) const NOBODY: u64 = 0;

/// Requests and what they cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Load {
    count: u64,
    cost: u64,
}

impl Load {
    /// Whether who has this much of all that is `held` may add a request.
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

/// The current and maximum load of all requests at a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    window: u32,
    held: Load,
    max: Load,
    /// What all callers may have on one subject.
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

/// Forwarded requests without a reply, including cancelled ones.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    /// By caller and subject. `NOBODY` has those of all callers, `None` those of all subjects.
    loads: BTreeMap<(u64, Option<u16>), Load>,
}

impl Callers {
    fn load(&self, caller: u64, subject: Option<u16>) -> Load {
        let load = self.loads.get(&(caller, subject));
        load.copied().unwrap_or_default()
    }

    /// Whether a request may be passed on. It leaves room for other callers of its subject, for other
    /// callers and other subjects of this one, and, unless it is the caller's first there, for all other
    /// subjects.
    pub(crate) fn fits(&self, caller: u64, subject: u16, bytes: usize, bounds: &Bounds) -> bool {
        let (cost, subject) = (cost(bytes), Some(subject));
        let (own, same) = (self.load(caller, subject), self.load(NOBODY, subject));
        let all = self.load(caller, None).plus(own);
        own.count < bounds.window.into()
            && own.is_fair(cost, same, bounds.subject_max)
            && all.is_fair(cost, bounds.held, bounds.max)
            && (own.count == 0 || same.is_fair(cost, bounds.held, bounds.max))
    }

    /// Whether a caller has so much that it may ask on no subject.
    pub(crate) fn is_held_back(&self, caller: u64, bounds: &Bounds) -> bool {
        let all = self.load(caller, None);
        caller != NOBODY && !all.is_fair(cost(0), bounds.held, bounds.max)
    }

    /// Whether nothing is passed on under this number of a subject.
    pub(crate) fn is_idle(&self, subject: u16) -> bool {
        self.load(NOBODY, Some(subject)).count == 0
    }

    /// A request is passed on.
    pub(crate) fn add(&mut self, caller: u64, subject: u16, cost: u64) {
        for key in keys(caller, subject) {
            let load = self.loads.entry(key).or_default();
            *load = load.plus(Load { count: 1, cost });
        }
    }

    /// A request that was passed on has its answer.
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

/// Where a request counts.
const fn keys(caller: u64, subject: u16) -> [(u64, Option<u16>); 3] {
    let subject = Some(subject);
    [(caller, None), (caller, subject), (NOBODY, subject)]
}
