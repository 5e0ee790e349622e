//! Chooses the replica for a call, from the state of a group's `Pool` in Python.

use std::mem::take;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString};

use crate::convert;
use crate::gc::{self, Traverse, Visit, Visited};
use crate::group::choice::{self, CallCounts};
use crate::peer::handle::PeerHandle;
use crate::runtime::core::Engine;
use crate::runtime::guarded::Guarded;
use crate::runtime::notifier::Notifier;

pub(super) type Replica<'py> = Bound<'py, CallCounts>;

/// A request that the extension defers to the group's Python code: its tally, the index of its
/// slot, and its reply or error. The last is `None` if the request has yet to be sent.
type Deferred = (Py<PyAny>, usize, Option<Py<PyAny>>);

impl Traverse for Deferred {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        let (tally, _, outcome) = self;
        gc::report(visit, &[tally, outcome])
    }
}

/// Starts the calls of a group that need no Python code.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Router {
    pub(super) engine: Py<Engine>,
    pool: Py<PyAny>,
    pub(super) replicas: Py<PyDict>,
    healthy: Py<PyList>,
    ejected: Py<PyList>,
    pub(super) counts: Py<CallCounts>,
    is_grpc: bool,
    /// Whether the engine's timers may time requests out. Under a mock clock, Python does that.
    pub(super) is_real_time: bool,
    deferred: Guarded<Vec<Deferred>>,
    /// Wakes its waiters when `take_deferred` has more to return.
    #[pyo3(get)]
    changed: Py<Notifier>,
    broadcasts: AtomicUsize,
    /// Wakes its waiters when `broadcasts` drops to 0.
    #[pyo3(get)]
    idle: Py<Notifier>,
}

#[pymethods]
impl Router {
    #[new]
    fn new(engine: &Bound<'_, Engine>, pool: &Bound<'_, PyAny>) -> PyResult<Router> {
        let (py, balancer) = (pool.py(), pool.getattr("balancer")?);
        let notifier = || Py::new(py, Notifier::new(engine.clone().unbind()));
        Ok(Router {
            engine: engine.clone().unbind(),
            pool: pool.clone().unbind(),
            replicas: pool.getattr("replicas")?.extract()?,
            healthy: balancer.getattr("healthy")?.extract()?,
            ejected: balancer.getattr("ejected")?.extract()?,
            counts: pool.getattr("counts")?.extract()?,
            is_grpc: pool.getattr("is_grpc")?.extract()?,
            is_real_time: pool.getattr("is_real_time")?.extract()?,
            deferred: Guarded::default(),
            changed: notifier()?,
            broadcasts: AtomicUsize::new(0),
            idle: notifier()?,
        })
    }

    /// Send a one-way message to the next replica or that of a key; return whether it did.
    fn send(
        &self,
        subject: &str,
        payload: &Bound<'_, PyAny>,
        key_hash: Option<u64>,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let py = payload.py();
        let encoded = self.prepare(subject, payload, metadata)?;
        let Some((replica, peer)) = self.choose(py, key_hash)? else {
            return Ok(false);
        };
        let is_sent = self.try_send(&replica, peer.get(), subject, payload, &encoded)?;
        if is_sent {
            self.commit(py, key_hash)?;
        }
        Ok(is_sent)
    }

    /// Return the peer of a key; `None` if the event loop must choose it.
    fn peer_for<'py>(
        &self,
        py: Python<'py>,
        key_hash: u64,
    ) -> PyResult<Option<Bound<'py, PeerHandle>>> {
        Ok(self.choose(py, Some(key_hash))?.map(|(_, peer)| peer))
    }

    /// Whether that many different nodes are connected, under whatever addresses.
    pub(super) fn has_nodes(&self, py: Python<'_>, count: usize) -> PyResult<bool> {
        let mut instances = Vec::new();
        for (_, replica) in self.replicas.bind(py) {
            if instances.len() >= count {
                break;
            }
            if let Some(peer) = connection(replica.cast()?)? {
                let instance = peer.get().instance();
                if instance.is_none() || !instances.contains(&instance) {
                    instances.push(instance);
                }
            }
        }
        Ok(instances.len() >= count)
    }

    /// Remove and return the tally, position and outcome of each deferred request.
    fn take_deferred(&self) -> Vec<Deferred> {
        self.deferred.with(take)
    }

    /// The number of broadcasts with a request that has not ended.
    #[getter]
    fn broadcasts(&self) -> usize {
        self.broadcasts.load(Relaxed)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[
                &self.engine,
                &self.pool,
                &self.replicas,
                &self.healthy,
                &self.ejected,
                &self.counts,
                &self.deferred,
                &self.changed,
                &self.idle,
            ],
        )
    }

    /// Breaks the reference cycle between this router and the tallies of its deferred requests.
    fn __clear__(&self) {
        self.take_deferred();
    }
}

impl Router {
    /// Whether the group accepts calls, and has a connection.
    pub(super) fn is_ready(&self, py: Python<'_>) -> PyResult<bool> {
        self.engine.get().check_caller(py)?;
        let is_empty = self.healthy.bind(py).is_empty() && self.ejected.bind(py).is_empty();
        Ok(!is_empty && !is_true(self.pool.bind(py), intern!(py, "is_closing"))?)
    }

    /// Returns the replica for a call and its connection. Returns `None` if Python must choose, as
    /// when an ejected replica may be due for a trial call. A caller that uses the choice must then
    /// [`commit`](Router::commit) it.
    pub(super) fn choose<'py>(
        &self,
        py: Python<'py>,
        key_hash: Option<u64>,
    ) -> PyResult<Option<(Replica<'py>, Bound<'py, PeerHandle>)>> {
        if !self.is_ready(py)? || !self.ejected.bind(py).is_empty() {
            return Ok(None);
        }
        let replica = match key_hash {
            Some(key_hash) => choice::key_owner(self.healthy.bind(py), key_hash)?,
            None => choice::least_busy(self.healthy.bind(py))?,
        };
        Ok(connection(&replica)?.map(|peer| (replica, peer)))
    }

    /// Advances the round robin after a call without a key has used the result of `choose`.
    pub(super) fn commit(&self, py: Python<'_>, key_hash: Option<u64>) -> PyResult<()> {
        key_hash.map_or_else(|| choice::rotate(self.healthy.bind(py)), |_| Ok(()))
    }

    /// Checks a call's arguments, and encodes its metadata. That may release the loop lock, so it
    /// must precede the choice of a replica.
    pub(super) fn prepare(
        &self,
        subject: &str,
        payload: &Bound<'_, PyAny>,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Vec<u8>> {
        convert::check_subject(payload.py(), subject)?;
        convert::deferred_body(payload, &mut None)?;
        match metadata {
            Some(pairs) if self.is_grpc => convert::header_block(pairs),
            _ => convert::metadata_block(metadata),
        }
    }

    /// Sends a one-way message to a replica, and returns whether it did. If the send would wait or
    /// fail, the group's Python code repeats it, and reports any error.
    pub(super) fn try_send(
        &self,
        replica: &Replica<'_>,
        peer: &PeerHandle,
        subject: &str,
        payload: &Bound<'_, PyAny>,
        encoded: &[u8],
    ) -> PyResult<bool> {
        let mut held = None;
        let body = convert::deferred_body(payload, &mut held)?;
        let sent = (self.engine.get()).with(payload.py(), |core| {
            peer.send_now(core, subject, body, encoded, true)
        })?;
        let is_sent = matches!(sent, Ok(true));
        if is_sent {
            replica.get().count_call();
        }
        Ok(is_sent)
    }

    /// Whether a reply can change a replica's health, so that Python must record it.
    /// `needs_verdict` in `verdicts.py` has the same condition.
    pub(super) fn needs_verdict(
        &self,
        replica: &Replica<'_>,
        subject: &Bound<'_, PyString>,
    ) -> PyResult<bool> {
        let failures = intern!(replica.py(), "failures");
        Ok(self.is_grpc || is_true(replica, failures)? || is_suspected(replica, subject)?)
    }

    /// Queues one request of a tally for the group's task on the event loop, unless the group is
    /// closed.
    pub(super) fn defer_to_loop(
        &self,
        tally: &Bound<'_, PyAny>,
        position: usize,
        outcome: Option<Py<PyAny>>,
    ) -> PyResult<()> {
        let py = tally.py();
        if is_true(self.pool.bind(py), intern!(py, "is_closed"))? {
            return Ok(());
        }
        (self.deferred.lock()).push((tally.clone().unbind(), position, outcome));
        self.changed.get().notify(py)
    }

    pub(super) fn begin_broadcast(&self) {
        self.broadcasts.fetch_add(1, Relaxed);
    }

    pub(super) fn end_broadcast(&self, py: Python<'_>) -> PyResult<()> {
        match self.broadcasts.fetch_sub(1, Relaxed) {
            1 => self.idle.get().notify(py),
            _ => Ok(()),
        }
    }
}

/// Returns a replica's connection, if it is in service.
pub(super) fn connection<'py>(replica: &Replica<'py>) -> PyResult<Option<Bound<'py, PeerHandle>>> {
    let py = replica.py();
    if !is_true(replica, intern!(py, "is_connected"))? {
        return Ok(None);
    }
    let peer = replica.getattr(intern!(py, "peer"))?.cast_into().ok();
    Ok(peer.filter(|peer: &Bound<'_, PeerHandle>| peer.get().accepts_calls()))
}

/// Whether calls on `subject` have failed at a replica, so that the balancer may prefer another.
pub(super) fn is_suspected(replica: &Replica<'_>, subject: &Bound<'_, PyString>) -> PyResult<bool> {
    let py = replica.py();
    let suspicion = replica.getattr(intern!(py, "suspicion"))?;
    let callers = replica.getattr(intern!(py, "failing_callers"))?;
    Ok(
        suspicion.contains(subject)?
            || (callers.is_truthy()? && callers.contains((subject, ""))?),
    )
}

pub(super) fn is_true(object: &Bound<'_, PyAny>, name: &Bound<'_, PyString>) -> PyResult<bool> {
    object.getattr(name)?.is_truthy()
}
