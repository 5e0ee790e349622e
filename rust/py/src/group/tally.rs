//! One call of a group, and its outcome at each replica that it goes to.
//!
//! The tally has a *slot* for each replica, and a *position* is the index of a slot. The requests
//! belong to the tally, not to its caller, and are counted as running until the engine ends them.
//! So they continue beyond a quorum, and an exception that interrupts the caller at any point
//! cannot leak a count.

use std::mem::replace;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};

use crate::convert;
use crate::gc::{self, Visit, Visited};
use crate::group::choice::CallCounts;
use crate::group::router::{self, Replica, Router};
use crate::group::slots::{Slots, State};
use crate::peer::fault;
use crate::peer::handle::PeerHandle;
use crate::runtime::core::{Engine, Waiter};
use crate::runtime::guarded::Guarded;
use crate::runtime::waiters::Entry;

/// The call has not begun.
const NEW: u8 = 0;
/// The call counts as running, so the exit of the group's `with` block waits for it.
const RUNNING: u8 = 1;
/// The call has returned to its caller, and no longer counts as running.
const RELEASED: u8 = 2;

/// One call of a group, and its outcome at each replica. The caller must `release` it.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Tally {
    router: Py<Router>,
    #[pyo3(get)]
    subject: Py<PyString>,
    #[pyo3(get)]
    payload: Py<PyAny>,
    #[pyo3(get)]
    metadata: Option<Py<PyAny>>,
    #[pyo3(get)]
    began: f64,
    #[pyo3(get)]
    timeout: Option<f64>,
    #[pyo3(get)]
    quorum: Option<usize>,
    stage: AtomicU8,
    slots: Guarded<Slots>,
}

#[pymethods]
impl Tally {
    #[new]
    #[pyo3(signature = (router, subject, payload, metadata, began, timeout, quorum = None))]
    fn new(
        router: Py<Router>,
        subject: Py<PyString>,
        payload: Py<PyAny>,
        metadata: Option<Py<PyAny>>,
        began: f64,
        timeout: Option<f64>,
        quorum: Option<usize>,
    ) -> Tally {
        Tally {
            router,
            subject,
            payload,
            metadata,
            began,
            timeout,
            quorum,
            stage: AtomicU8::new(NEW),
            slots: Guarded::default(),
        }
    }

    /// Send the request to the next replica or that of a key, and return a waiter.
    ///
    /// Returns `None` if nothing was sent. The event loop must then make the call.
    fn request(slf: &Bound<'_, Self>, key_hash: Option<u64>) -> PyResult<Option<Py<Waiter>>> {
        let (py, tally) = (slf.py(), slf.get());
        let router = tally.router.get();
        let encoded = tally.prepare(py)?;
        let Some((replica, peer)) = router.choose(py, key_hash)? else {
            return Ok(None);
        };
        let may_avoid_replica =
            key_hash.is_none() && router::is_suspected(&replica, tally.subject.bind(py))?;
        if may_avoid_replica || tally.timeout.is_some_and(f64::is_nan) {
            return Ok(None);
        }
        let Some(token) = Tally::send(slf, None, &replica, peer.get(), tally.timeout, &encoded)?
        else {
            return Ok(None);
        };
        tally.slots.with(|slots| {
            let position = slots.add(replica.unbind(), Some(peer.unbind()));
            slots.slots[position].state = State::Sent(token);
        });
        tally.begin();
        router.counts.get().count_call();
        router.commit(py, key_hash)?;
        tally.wait(py).map(Some)
    }

    /// Send the request to each node, and return a waiter for the decision or the first failure.
    ///
    /// Returns `None` if nothing was sent, or a request was deferred to the event loop.
    fn request_all(slf: &Bound<'_, Self>, seconds: Option<f64>) -> PyResult<Option<Py<Waiter>>> {
        let (py, tally) = (slf.py(), slf.get());
        let router = tally.router.get();
        let Some(encoded) = tally.begin_broadcast(py)? else {
            return Ok(None);
        };
        tally.slots.lock().outlasts_caller = true;
        router.begin_broadcast();
        let mut is_all_sent = true;
        for position in 0..tally.size() {
            let token = match tally.claim_connection(py, position)? {
                None if tally.slots.lock().has_ended(position) => continue,
                Some((replica, peer)) if router.is_real_time => {
                    Tally::send(slf, Some(position), &replica, peer.get(), seconds, &encoded)?
                }
                _ => None,
            };
            if let Some(token) = token {
                tally.slots.lock().slots[position].state = State::Sent(token);
            } else {
                is_all_sent = false;
                router.defer_to_loop(slf, position, None)?;
            }
        }
        is_all_sent.then(|| tally.wait(py)).transpose()
    }

    /// Send the one-way message to each node that has credit, and return the other positions.
    ///
    /// Returns `None` if nothing was sent. The event loop must then make the call.
    fn send_all(&self, py: Python<'_>) -> PyResult<Option<Vec<usize>>> {
        let Some(encoded) = self.begin_broadcast(py)? else {
            return Ok(None);
        };
        let (subject, payload) = (self.subject.to_str(py)?, self.payload.bind(py));
        let mut unsent = Vec::new();
        for position in 0..self.size() {
            // A replica that is on trial after an ejection is left to Python, which decides whether
            // the send ends the ejection.
            if let Some((replica, peer)) = self.claim_connection(py, position)?
                && !router::is_true(&replica, intern!(py, "is_on_trial"))?
                && (self.router.get()).try_send(&replica, peer.get(), subject, payload, &encoded)?
            {
                self.end(py, position, State::Ended(py.None()))?;
            } else if !self.slots.lock().has_ended(position) {
                unsent.push(position);
            }
        }
        Ok(Some(unsent))
    }

    /// The number of replicas that the call goes to; 0 until it has begun.
    #[getter]
    fn size(&self) -> usize {
        self.slots.lock().slots.len()
    }

    /// The number of nodes that have replied.
    #[getter]
    fn replies(&self) -> usize {
        self.slots.lock().replies
    }

    /// Whether the quorum is reached, or every replica has its result.
    #[getter]
    fn is_decided(&self) -> bool {
        self.slots.lock().is_decided(self.quorum)
    }

    /// Return the reply to `request`, which may be an error; `None` while there is none.
    fn reply(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        let reply = self.slots.with(|slots| match &slots.slots.first()?.state {
            State::Ended(reply) | State::Failed(reply) => Some(reply.clone_ref(py)),
            _ => None,
        })?;
        Some(fault::raised(py, reply).unwrap_or_else(|error| error.into_value(py).into_any()))
    }

    /// Return the results so far, by the names of their replicas.
    fn results<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let named = PyDict::new(py);
        for (replica, result) in self.slots.with(|slots| slots.results(py)) {
            named.set_item(replica.getattr(py, intern!(py, "name"))?, result)?;
        }
        Ok(named)
    }

    /// Return the `results`; `None` if the call is undecided, or has missed its quorum.
    fn success<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDict>>> {
        let is_success = self.is_decided() && self.replies() >= self.quorum.unwrap_or(0);
        is_success.then(|| self.results(py)).transpose()
    }

    /// Return a position's replica, and the peer that it was last sent to.
    fn slot(&self, py: Python<'_>, position: usize) -> (Py<CallCounts>, Option<Py<PeerHandle>>) {
        self.slots.with(|slots| {
            let slot = &slots.slots[position];
            let peer = slot.peer.as_ref().map(|peer| peer.clone_ref(py));
            (slot.replica.clone_ref(py), peer)
        })
    }

    /// Return whether to call ``peer``. If another position calls that node, this one ends.
    fn claim(&self, py: Python<'_>, position: usize, peer: Py<PeerHandle>) -> PyResult<bool> {
        let (_former, is_first) = self.slots.with(|slots| {
            let former = slots.slots[position].peer.replace(peer);
            (former, slots.claim(position))
        });
        if !is_first {
            self.end(py, position, State::Duplicate)?;
        }
        Ok(is_first)
    }

    /// Let a broadcast call a replica that it has not reached, and return its position.
    fn reopen(&self, replica: Py<CallCounts>) -> usize {
        let (was_complete, (position, _former)) =
            (self.slots).with(|slots| (slots.is_complete(), slots.reopen(replica)));
        if was_complete {
            self.router.get().begin_broadcast();
        }
        position
    }

    /// Set the result of a position of a broadcast, unless it has ended.
    fn put(&self, position: usize, result: Bound<'_, PyAny>) -> PyResult<()> {
        let py = result.py();
        // A reply claims its node again, because a request that waited for a new connection may
        // have reached another node. No node may count twice towards the quorum.
        let is_reply = result.is_instance_of::<PyBytes>();
        let state = match is_reply && !self.slots.lock().claim(position) {
            true => State::Duplicate,
            false => State::Ended(result.unbind()),
        };
        self.end(py, position, state)
    }

    /// Let this task await the attempt that `request` sent. It must `end` the replica's count.
    ///
    /// Returns `None` if there is no attempt, or it was taken over before.
    fn take_over(&self, py: Python<'_>) -> PyResult<Option<Py<Waiter>>> {
        let taken = self.slots.with(|slots| {
            let slot = slots.slots.first_mut()?;
            let state = replace(&mut slot.state, State::Pending);
            Some((slot.replica.clone_ref(py), state))
        });
        let engine = self.router.get().engine.bind(py);
        let (replica, outcome) = match taken {
            Some((_, State::Sent(token))) => return Engine::take_over(engine, token).map(Some),
            Some((replica, State::Ended(reply))) => (replica, Ok(reply)),
            Some((replica, State::Failed(error))) => {
                let raise = |error: Py<PyAny>| Err(PyErr::from_value(error.into_bound(py)));
                (replica, fault::raised(py, error).and_then(raise))
            }
            _ => return Ok(None),
        };
        let waiter = Waiter::ended(engine, outcome)?;
        replica.get().count_running();
        Ok(Some(waiter))
    }

    /// Return a waiter for the decision, the failure of a request, or `notify`.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<Waiter>> {
        let engine = self.router.get().engine.bind(py);
        let waiter = Waiter::new(engine, engine.get().backend().sleeper(py)?)?;
        let token = engine.get().with(py, |core| core.park(&waiter))?;
        self.slots.lock().caller = Some(token);
        Ok(waiter.unbind())
    }

    /// Wake the caller.
    fn notify(&self, py: Python<'_>) -> PyResult<()> {
        let caller = self.slots.lock().caller.take();
        (self.router.get().engine.get()).with(py, |core| core.wake(caller))
    }

    /// Stop counting the call as running. This needs no lock, and no signal can interrupt it.
    fn release(&self) {
        if self.stage.swap(RELEASED, Relaxed) == RUNNING {
            self.router.get().counts.get().end();
        }
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[
                &self.router,
                &self.subject,
                &self.payload,
                &self.metadata,
                &self.slots,
            ],
        )
    }
}

impl Tally {
    /// Records the outcome of a request that the engine has ended. Only the requests of a
    /// broadcast have a `position`.
    pub(crate) fn complete(
        slf: &Bound<'_, Tally>,
        position: Option<usize>,
        outcome: PyResult<Py<PyAny>>,
    ) -> PyResult<()> {
        let (py, tally, index) = (slf.py(), slf.get(), position.unwrap_or(0));
        let router = tally.router.get();
        let replica = tally.replica(py, index);
        replica.get().end();
        let is_reply = (outcome.as_ref()).is_ok_and(|value| !fault::is_fault(value.bind(py)));
        let outcome = outcome.unwrap_or_else(|error| error.into_value(py).into_any());
        let is_deferred = match is_reply {
            true => router.needs_verdict(&replica, tally.subject.bind(py))?,
            false => position.is_some(),
        };
        if is_deferred {
            router.defer_to_loop(slf, index, Some(outcome.clone_ref(py)))?;
        }
        let state = match (position, is_reply) {
            (Some(_), true) => return tally.put(index, outcome.into_bound(py)),
            (Some(_), false) => State::Pending,
            (None, true) => State::Ended(outcome),
            (None, false) => State::Failed(outcome),
        };
        tally.slots.lock().slots[index].state = state;
        tally.notify(py)
    }

    fn replica<'py>(&self, py: Python<'py>, position: usize) -> Replica<'py> {
        self.slots.lock().slots[position].replica.bind(py).clone()
    }

    fn prepare(&self, py: Python<'_>) -> PyResult<Vec<u8>> {
        let metadata = self.metadata.as_ref().map(|metadata| metadata.bind(py));
        (self.router.get()).prepare(self.subject.to_str(py)?, self.payload.bind(py), metadata)
    }

    fn begin(&self) {
        if (self.stage.compare_exchange(NEW, RUNNING, Relaxed, Relaxed)).is_ok() {
            self.router.get().counts.get().count_running();
        }
    }

    /// Gives each replica a slot, and returns the encoded metadata; `None` if the call cannot begin.
    fn begin_broadcast(&self, py: Python<'_>) -> PyResult<Option<Vec<u8>>> {
        let (router, encoded) = (self.router.get(), self.prepare(py)?);
        if !router.is_ready(py)? || !router.has_nodes(py, self.quorum.unwrap_or(0))? {
            return Ok(None);
        }
        for (_, replica) in router.replicas.bind(py) {
            let replica = replica.cast_into::<CallCounts>()?.unbind();
            self.slots.lock().add(replica, None);
        }
        self.begin();
        Ok(Some(encoded))
    }

    /// Returns a slot's replica and its connection. Returns `None` if the replica is not connected,
    /// or if another slot already calls the same node.
    fn claim_connection<'py>(
        &self,
        py: Python<'py>,
        position: usize,
    ) -> PyResult<Option<(Replica<'py>, Bound<'py, PeerHandle>)>> {
        let replica = self.replica(py, position);
        let Some(peer) = router::connection(&replica)? else {
            return Ok(None);
        };
        let is_first = self.claim(py, position, peer.clone().unbind())?;
        Ok(is_first.then_some((replica, peer)))
    }

    /// Sends the request, and returns its token; `None` if the engine refuses it. Only the requests
    /// of a broadcast have a `position`.
    fn send(
        slf: &Bound<'_, Tally>,
        position: Option<usize>,
        replica: &Replica<'_>,
        peer: &PeerHandle,
        seconds: Option<f64>,
        encoded: &[u8],
    ) -> PyResult<Option<u64>> {
        let (py, tally, mut held) = (slf.py(), slf.get(), None);
        let subject = tally.subject.to_str(py)?;
        let body = convert::deferred_body(tally.payload.bind(py), &mut held)?;
        let timeout = seconds.and_then(convert::timeout);
        let token = peer.engine.get().with(py, |core| {
            let token = core.waiters.next_token();
            let sent = (core.engine).request(peer.peer(), subject, body, timeout, encoded, token);
            Some(core.waiters.insert(Entry::Tallied {
                call: sent.ok()?,
                tally: slf.clone().into_any().unbind(),
                position,
            }))
        })?;
        Ok(token.inspect(|_| replica.get().begin()))
    }

    /// Sets the final state of a broadcast's position, unless it has ended.
    fn end(&self, py: Python<'_>, position: usize, state: State) -> PyResult<()> {
        if self.slots.lock().has_ended(position) {
            return Ok(());
        }
        let is_reply =
            matches!(&state, State::Ended(result) if result.bind(py).is_instance_of::<PyBytes>());
        let (_former, wakes, is_complete) = self.slots.with(|slots| {
            slots.replies += usize::from(is_reply);
            let former = slots.end(position, state);
            let wakes = slots.caller.is_some() && slots.is_decided(self.quorum);
            (former, wakes, slots.outlasts_caller && slots.is_complete())
        });
        if is_complete {
            self.router.get().end_broadcast(py)?;
        }
        if wakes { self.notify(py) } else { Ok(()) }
    }
}
