//! Converts the counters of nodes and peers to the dataclasses of `ztransport.statistics`.

use std::collections::{BTreeMap, BTreeSet};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use strum::VariantArray;
use ztransport_grpc::{LATENCY_BOUNDS_MICROS, MethodCounters, STATUS_NAMES, Server};
use ztransport_proto::flow_control::Limit;
use ztransport_proto::statistics as proto;

/// The maximum number of subjects for which slow handlers are recorded. Further subjects are not
/// counted.
const SLOW_SUBJECTS_MAX: usize = 256;

/// The number of a subject's handler calls that exceeded the time budget, and the longest of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slow {
    pub(crate) count: u64,
    pub(crate) max_ns: u64,
}

/// The counters of a node that the binding keeps, in addition to the engine's.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) unroutable: u64,
    /// One-way messages whose handler is queued or running.
    pub(crate) handling: i64,
    /// One-way messages whose handler was cancelled or never started.
    pub(crate) abandoned: u64,
    /// One-way messages whose handler failed after `forward` had refused them.
    pub(crate) unforwarded: u64,
    pub(crate) long_waits: BTreeMap<&'static str, u64>,
    pub(crate) unanswered: u64,
    pub(crate) handler_failures: u64,
    pub(crate) tls_reload_failures: u64,
    pub(crate) slow: BTreeMap<String, Slow>,
}

impl Counters {
    pub(crate) fn count_slow(&mut self, subject: &str, nanos: u64) {
        if !self.slow.contains_key(subject) && self.slow.len() >= SLOW_SUBJECTS_MAX {
            return;
        }
        let slow = self.slow.entry(subject.to_owned()).or_default();
        slow.count += 1;
        slow.max_ns = slow.max_ns.max(nanos);
    }
}

/// Return every key that `NodeStatistics.closed` can have.
#[pyfunction]
pub(crate) fn close_reasons() -> BTreeSet<&'static str> {
    ztransport_engine::CLOSE_REASONS.clone()
}

/// Return every key that `NodeStatistics.long_waits` can have.
#[pyfunction]
pub(crate) fn wait_limits() -> BTreeSet<&'static str> {
    Limit::VARIANTS.iter().map(|limit| limit.name()).collect()
}

/// The load of all connections with one peer name. Python receives it as a dictionary.
#[derive(Default, IntoPyObject)]
pub(crate) struct PeerLoad {
    queue_bytes: usize,
    pending_calls: usize,
    requests_in_flight: u64,
    /// The longest round trip time of any of these connections.
    round_trip_seconds: f64,
}

impl PeerLoad {
    pub(crate) fn add(&mut self, counted: &ztransport_engine::PeerStatistics) {
        self.queue_bytes += counted.queue_bytes;
        self.pending_calls += counted.pending_calls;
        self.requests_in_flight += counted.protocol.requests_in_flight;
        let seconds = counted.protocol.rtt_ns as f64 / 1e9;
        self.round_trip_seconds = self.round_trip_seconds.max(seconds);
    }
}

/// Defines structs that convert to the dataclasses with the same names and fields in
/// `ztransport.statistics`.
macro_rules! dataclasses {
    ($($(#[$doc:meta])* pub(crate) struct $name:ident { $($field:ident: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        pub(crate) struct $name { $($field: $kind,)* }

        impl<'py> IntoPyObject<'py> for $name {
            type Target = PyAny;
            type Output = Bound<'py, PyAny>;
            type Error = PyErr;

            fn into_pyobject(self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
                let fields = PyDict::new(py);
                $(fields.set_item(intern!(py, stringify!($field)), self.$field)?;)*
                let module = py.import(intern!(py, "ztransport.statistics"))?;
                module.getattr(intern!(py, stringify!($name)))?.call((), Some(&fields))
            }
        }
    )*};
}

dataclasses! {
    /// Messages and their payload bytes.
    pub(crate) struct Count {
        messages: u64,
        bytes: u64,
    }

    /// Messages of one direction, by kind.
    pub(crate) struct Traffic {
        requests: Count,
        replies: Count,
        faults: Count,
        sends: Count,
        streams: Count,
        cancels: u64,
        pings: u64,
        wire_bytes: u64,
    }

    /// A peer's counters. All but `redials` and `unconfirmed` cover only its current connection.
    pub(crate) struct PeerStatistics {
        sent: Traffic,
        received: Traffic,
        bytes_received: u64,
        bytes_sent: u64,
        queue_bytes: u64,
        pending_calls: u64,
        redials: u64,
        unconfirmed: u64,
        requests_in_flight: u64,
        requests_running: u64,
        request_credit: u64,
        request_credit_bytes: u64,
        streams_open: u64,
        expired: u64,
        late_answers: u64,
        ignored_ids: u64,
        dropped_unstarted: u64,
        rtt_ms: f64,
    }

    /// Calls of one subject's synchronous handler that exceeded the time budget.
    pub(crate) struct SlowHandler {
        count: u64,
        max_ms: f64,
    }

    /// The finished gRPC calls of one method.
    pub(crate) struct GrpcMethod {
        statuses: BTreeMap<&'static str, u64>,
        seconds: f64,
        buckets: Vec<(f64, u64)>,
    }

    /// A node's counters since it was opened.
    pub(crate) struct NodeStatistics {
        connections: u64,
        plaintext_connections: BTreeMap<String, usize>,
        handshaking: u64,
        accepted: u64,
        dialled: u64,
        tls_reloads: u64,
        tls_reload_failures: u64,
        closed: BTreeMap<&'static str, u64>,
        bytes_received: u64,
        bytes_sent: u64,
        turns: u64,
        turn_max_ms: f64,
        sent: Traffic,
        received: Traffic,
        unconfirmed: u64,
        possibly_lost: u64,
        undelivered: u64,
        unroutable: u64,
        unfinished: u64,
        long_waits: BTreeMap<&'static str, u64>,
        unanswered: u64,
        handler_failures: u64,
        slow_handlers: BTreeMap<String, SlowHandler>,
        grpc_calls: BTreeMap<String, GrpcMethod>,
    }
}

impl From<proto::Count> for Count {
    fn from(count: proto::Count) -> Count {
        Count {
            messages: count.messages,
            bytes: count.bytes,
        }
    }
}

impl From<proto::Traffic> for Traffic {
    fn from(traffic: proto::Traffic) -> Traffic {
        Traffic {
            requests: traffic.requests.into(),
            replies: traffic.replies.into(),
            faults: traffic.faults.into(),
            sends: traffic.sends.into(),
            streams: traffic.streams.into(),
            cancels: traffic.cancels,
            pings: traffic.pings,
            wire_bytes: traffic.wire_bytes,
        }
    }
}

impl From<ztransport_engine::PeerStatistics> for PeerStatistics {
    fn from(counted: ztransport_engine::PeerStatistics) -> PeerStatistics {
        let protocol = counted.protocol;
        PeerStatistics {
            sent: protocol.sent.into(),
            received: protocol.received.into(),
            bytes_received: counted.bytes_received,
            bytes_sent: counted.bytes_sent,
            queue_bytes: counted.queue_bytes as u64,
            pending_calls: counted.pending_calls as u64,
            redials: counted.redials,
            unconfirmed: counted.unconfirmed,
            requests_in_flight: protocol.requests_in_flight,
            requests_running: protocol.requests_running,
            request_credit: protocol.request_credit,
            request_credit_bytes: protocol.request_credit_bytes,
            streams_open: protocol.streams_open,
            expired: protocol.expired,
            late_answers: protocol.late_answers,
            ignored_ids: protocol.ignored_ids,
            dropped_unstarted: protocol.dropped_unstarted,
            rtt_ms: milliseconds(protocol.rtt_ns),
        }
    }
}

impl From<&Slow> for SlowHandler {
    fn from(slow: &Slow) -> SlowHandler {
        SlowHandler {
            count: slow.count,
            max_ms: milliseconds(slow.max_ns),
        }
    }
}

impl From<MethodCounters> for GrpcMethod {
    fn from(counted: MethodCounters) -> GrpcMethod {
        let statuses = STATUS_NAMES.into_iter().zip(counted.statuses);
        let bounds = LATENCY_BOUNDS_MICROS.map(|micros| micros as f64 / 1e6);
        let sums = counted.buckets.into_iter().scan(0, |sum, count| {
            *sum += count;
            Some(*sum)
        });
        GrpcMethod {
            statuses: statuses.filter(|(_, count)| *count > 0).collect(),
            seconds: counted.micros as f64 / 1e6,
            buckets: bounds
                .into_iter()
                .chain([f64::INFINITY])
                .zip(sums)
                .collect(),
        }
    }
}

impl NodeStatistics {
    pub(crate) fn new(
        counted: ztransport_engine::NodeStatistics,
        own: &Counters,
        grpc: &Server,
    ) -> NodeStatistics {
        let grpc = grpc.statistics().into_iter();
        let slow = own
            .slow
            .iter()
            .map(|(subject, slow)| (subject.clone(), slow.into()));
        NodeStatistics {
            connections: counted.connections as u64,
            plaintext_connections: counted.plaintext_connections,
            handshaking: counted.handshaking as u64,
            accepted: counted.accepted,
            dialled: counted.dialled,
            tls_reloads: counted.tls_reloads,
            tls_reload_failures: own.tls_reload_failures,
            closed: counted.closed,
            bytes_received: counted.bytes_received,
            bytes_sent: counted.bytes_sent,
            turns: counted.turns,
            turn_max_ms: milliseconds(counted.turn_nanos_max),
            sent: counted.protocol.sent.into(),
            received: counted.protocol.received.into(),
            unconfirmed: counted.protocol.unconfirmed,
            possibly_lost: counted.possibly_lost,
            undelivered: counted.undelivered + own.unforwarded,
            unroutable: own.unroutable + counted.protocol.late_refusals,
            unfinished: own.abandoned + u64::try_from(own.handling).unwrap_or(0),
            long_waits: own.long_waits.clone(),
            unanswered: own.unanswered,
            handler_failures: own.handler_failures,
            slow_handlers: slow.collect(),
            grpc_calls: grpc
                .map(|(name, calls)| (name.into(), calls.into()))
                .collect(),
        }
    }
}

fn milliseconds(nanos: u64) -> f64 {
    nanos as f64 / 1e6
}
