//! Call counts by method and status, and latency histograms.

use std::collections::{BTreeMap, BTreeSet};

use crate::limits::COUNTED_METHODS_MAX;
use crate::status::{PERMISSION_DENIED, STATUS_NAMES, UNAUTHENTICATED, UNIMPLEMENTED};

/// Upper bounds of the latency histogram's buckets. One more bucket has no bound.
pub const LATENCY_BOUNDS_MICROS: [u64; 16] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// The label for unknown or excess method names, so that clients cannot create unlimited time
/// series.
const OTHER: &str = "other";

/// Counters for the finished calls of one method.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MethodCounters {
    /// The number of finished calls, indexed by gRPC status code.
    pub statuses: [u64; STATUS_NAMES.len()],
    /// The number of finished calls in each bucket of the latency histogram; not cumulative.
    pub buckets: [u64; LATENCY_BOUNDS_MICROS.len() + 1],
    /// The sum of all latencies, in microseconds.
    pub micros: u64,
}

/// The method under which a call is counted.
#[derive(Debug, Default)]
pub(crate) struct Method {
    pub(crate) name: Box<str>,
    /// Whether a handler is registered for exactly this name, not just for a prefix.
    pub(crate) is_registered: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) methods: BTreeMap<Box<str>, MethodCounters>,
    /// The unregistered methods that may get counters of their own; `None` allows all.
    allowed: Option<BTreeSet<Box<str>>>,
}

impl Counters {
    pub(crate) fn allow(&mut self, method: &str) {
        let allowed = self.allowed.get_or_insert_default();
        if !self.methods.contains_key(method) {
            // Unimplemented methods never get counters, and must not crowd out real ones here.
            if allowed.len() >= COUNTED_METHODS_MAX {
                allowed.clear();
            }
            allowed.insert(method.into());
        }
    }

    pub(crate) fn record(&mut self, method: Method, code: u8, micros: u64) {
        if let Some(counters) = self.methods.get_mut(&method.name) {
            return counters.record(code, micros);
        }
        let was_served = !matches!(code, UNIMPLEMENTED | UNAUTHENTICATED | PERMISSION_DENIED);
        let is_allowed = (self.allowed.as_ref()).is_none_or(|all| all.contains(&method.name));
        let has_capacity = self.methods.len() < COUNTED_METHODS_MAX;
        let is_named = method.is_registered || was_served && is_allowed && has_capacity;
        let name = match is_named && !method.name.is_empty() {
            true => method.name,
            false => OTHER.into(),
        };
        self.methods.entry(name).or_default().record(code, micros);
    }
}

impl MethodCounters {
    fn record(&mut self, code: u8, micros: u64) {
        self.statuses[usize::from(code)] += 1;
        self.buckets[LATENCY_BOUNDS_MICROS.partition_point(|bound| *bound < micros)] += 1;
        self.micros += micros;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_cannot_create_unlimited_method_labels() {
        let mut counters = Counters::default();
        let mut record = |name: String, is_registered, code| {
            let name = name.into();
            let method = Method {
                name,
                is_registered,
            };
            counters.record(method, code, 1_000);
        };
        record("a/missing".into(), false, UNIMPLEMENTED);
        (0..2_000).for_each(|index| record(format!("a/{index}"), false, 0));
        record("a/own".into(), true, UNIMPLEMENTED);
        assert_eq!(counters.methods.len(), COUNTED_METHODS_MAX + 1);
        assert_eq!(
            counters.methods[OTHER].statuses[usize::from(UNIMPLEMENTED)],
            1
        );
        assert_eq!(counters.methods["a/own"].buckets[..3], [0, 1, 0]);
    }
}
