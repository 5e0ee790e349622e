//! Zeebe's membership protocol as a state machine that Python drives with its sockets and clock.

use std::collections::{BTreeMap, HashMap};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};
use ztransport_gossip::kryo::{HostPort, MemberState, Record, Release};
use ztransport_gossip::swim::EventKind;
use ztransport_gossip::zeebe::{Identity, Node, Request, Response, Settings};
use ztransport_gossip::{Misuse, Time};

use crate::errors;

/// An outgoing request: token, host, port, subject, payload and timeout in seconds.
type RequestTuple<'py> = (u64, String, u16, &'static str, Bound<'py, PyBytes>, f64);

/// A member: name, host, port, state, generation, incarnation and properties.
type MemberTuple<'py> = (
    String,
    String,
    u16,
    &'static str,
    i64,
    i64,
    Bound<'py, PyDict>,
);

/// The result of handling a request: the reply, or another request that must complete first.
#[derive(IntoPyObject)]
enum RequestOutcome<'py> {
    Reply(Bound<'py, PyBytes>),
    After(RequestTuple<'py>),
}

/// Zeebe's membership protocol, without a clock or sockets. Times are in seconds.
#[pyclass(module = "ztransport._ztransport")]
pub(crate) struct ZeebeMembers {
    node: Node,
}

#[pymethods]
impl ZeebeMembers {
    /// Create a member, which contacts its seeds immediately.
    #[new]
    #[pyo3(signature = (*, cluster, name, address, properties, seeds, version, wall_ms, seed, now, settings))]
    #[expect(
        clippy::too_many_arguments,
        reason = "they are keyword arguments in Python"
    )]
    #[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
    fn new(
        py: Python<'_>,
        cluster: String,
        name: String,
        address: (String, u16),
        properties: BTreeMap<String, String>,
        seeds: Vec<(String, u16)>,
        version: (i32, i32, i32),
        wall_ms: i64,
        seed: u64,
        now: f64,
        settings: HashMap<String, u32>,
    ) -> PyResult<ZeebeMembers> {
        let identity = Identity {
            cluster,
            id: name,
            address: host(address),
            release: Release {
                major: version.0,
                minor: version.1,
                patch: version.2,
                ..Release::default()
            },
            properties,
            seeds: seeds.into_iter().map(host).collect(),
            wall_ms,
            seed,
        };
        let settings = settings_from(py, &settings)?;
        let node = Node::new(settings, identity, time(now));
        node.map(|node| ZeebeMembers { node })
            .map_err(|error| misuse(py, &error))
    }

    /// This member's name, host, port, state, generation, incarnation and properties.
    #[getter]
    fn own<'py>(&self, py: Python<'py>) -> PyResult<MemberTuple<'py>> {
        member_tuple(py, self.node.own(), state(self.node.own()))
    }

    /// Whether the last member list received from another member matches the local view.
    #[getter]
    fn is_converged(&self) -> bool {
        self.node.is_converged()
    }

    /// Whether this member has left, and all announcements of that have ended.
    #[getter]
    fn is_departed(&self) -> bool {
        self.node.is_departed()
    }

    /// Replace this member's properties, and announce them to the cluster.
    fn update_properties(
        &mut self,
        py: Python<'_>,
        now: f64,
        properties: BTreeMap<String, String>,
    ) -> PyResult<()> {
        let updated = self.node.update_properties(time(now), properties);
        updated.map_err(|error| misuse(py, &error))
    }

    /// Start leaving the cluster gracefully.
    fn leave(&mut self) {
        self.node.leave();
    }

    /// Run the protocol's timers that are due at ``now``.
    fn handle_timeout(&mut self, now: f64) {
        self.node.handle_timeout(time(now));
    }

    /// Process a received datagram.
    fn handle_datagram(&mut self, now: f64, data: &[u8]) {
        self.node.handle_datagram(time(now), data);
    }

    /// Process a request. Return its reply, or another request that must complete first.
    fn handle_request<'py>(
        &mut self,
        py: Python<'py>,
        now: f64,
        subject: &str,
        payload: &[u8],
    ) -> PyResult<RequestOutcome<'py>> {
        match self.node.handle_request(time(now), subject, payload) {
            Ok(Response::Reply(reply)) => Ok(RequestOutcome::Reply(PyBytes::new(py, &reply))),
            Ok(Response::After(request)) => Ok(RequestOutcome::After(request_tuple(py, request))),
            Err(refused) => Err(PyValueError::new_err(refused.to_string())),
        }
    }

    /// Complete an outgoing request with its reply, or with `None` if it failed.
    ///
    /// Returns the reply to the incoming request that was waiting for it, if there is one.
    #[pyo3(signature = (now, token, reply))]
    fn handle_reply<'py>(
        &mut self,
        py: Python<'py>,
        now: f64,
        token: u64,
        reply: Option<&[u8]>,
    ) -> Option<Bound<'py, PyBytes>> {
        let answer = self.node.handle_reply(time(now), token, reply);
        answer.map(|bytes| PyBytes::new(py, &bytes))
    }

    /// Return the time at which `handle_timeout` must be called next.
    fn poll_timeout(&self) -> Option<f64> {
        let deadline = self.node.poll_timeout();
        deadline.map(|deadline| deadline.as_nanos() as f64 / 1e9)
    }

    /// Take the next request to send: token, host, port, subject, payload and timeout.
    fn poll_request<'py>(&mut self, py: Python<'py>) -> Option<RequestTuple<'py>> {
        let request = self.node.poll_request();
        request.map(|request| request_tuple(py, request))
    }

    /// Take the next datagram to send: host, port and data.
    fn poll_transmit<'py>(
        &mut self,
        py: Python<'py>,
    ) -> Option<(String, u16, Bound<'py, PyBytes>)> {
        let (to, bytes) = self.node.poll_transmit()?;
        Some((to.name, to.port, PyBytes::new(py, &bytes)))
    }

    /// Take the next member that has changed, as a tuple like that of `own`.
    fn poll_event<'py>(&mut self, py: Python<'py>) -> PyResult<Option<MemberTuple<'py>>> {
        let Some(event) = self.node.poll_event() else {
            return Ok(None);
        };
        let state = match event.kind {
            EventKind::Left => "left",
            EventKind::Failed => "dead",
            _ => state(&event.record),
        };
        member_tuple(py, &event.record, state).map(Some)
    }

    /// Return the protocol's counters, by name.
    fn statistics(&self) -> BTreeMap<&'static str, u64> {
        self.node.statistics().by_name().into()
    }
}

fn time(seconds: f64) -> Time {
    Time::from_nanos((seconds * 1e9) as u64)
}

fn host((name, port): (String, u16)) -> HostPort {
    HostPort { name, port }
}

fn misuse(py: Python<'_>, error: &Misuse) -> PyErr {
    match error {
        Misuse::Departed => errors::error(py, "Closed", &error.to_string(), None),
        _ => errors::configuration(py, &error.to_string()),
    }
}

fn settings_from(py: Python<'_>, given: &HashMap<String, u32>) -> PyResult<Settings> {
    let mut settings = Settings::default();
    for (name, &value) in given {
        match name.as_str() {
            "broadcast_updates" => settings.broadcast_updates = value != 0,
            "broadcast_disputes" => settings.broadcast_disputes = value != 0,
            "notify_suspect" => settings.notify_suspect = value != 0,
            "gossip_interval_ms" => settings.gossip_interval_ms = value,
            "gossip_fanout" => settings.gossip_fanout = value,
            "probe_interval_ms" => settings.probe_interval_ms = value,
            "probe_timeout_ms" => settings.probe_timeout_ms = value,
            "suspect_probes" => settings.suspect_probes = value,
            "failure_timeout_ms" => settings.failure_timeout_ms = value,
            "sync_interval_ms" => settings.sync_interval_ms = value,
            _ => {
                let text = format!("a Zeebe membership has no setting {name:?}");
                return Err(errors::configuration(py, &text));
            }
        }
    }
    Ok(settings)
}

fn request_tuple(py: Python<'_>, request: Request) -> RequestTuple<'_> {
    let payload = PyBytes::new(py, &request.payload);
    let timeout = f64::from(request.timeout_ms) / 1e3;
    let HostPort { name, port } = request.to;
    (request.token, name, port, request.subject, payload, timeout)
}

fn state(record: &Record) -> &'static str {
    match record.state {
        Some(MemberState::Alive) | None => "alive",
        Some(MemberState::Suspect) => "suspect",
        Some(MemberState::Dead) => "left",
    }
}

fn member_tuple<'py>(
    py: Python<'py>,
    record: &Record,
    state: &'static str,
) -> PyResult<MemberTuple<'py>> {
    let properties = PyDict::new(py);
    for (key, value) in &record.properties {
        properties.set_item(key, PyBytes::new(py, value.as_bytes()))?;
    }
    let (name, port) = match &record.address {
        Some(address) => (address.name.clone(), address.port),
        None => (String::new(), 0),
    };
    Ok((
        record.id.clone(),
        name,
        port,
        state,
        record.timestamp,
        record.incarnation,
        properties,
    ))
}
