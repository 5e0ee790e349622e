//! A peer as Python sees it: what can be asked of it and sent to it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use pyo3::exceptions::PyBaseException;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString, PyTuple};
use try_lock::Locked;
use ztransport_engine::{Failure, NodeKey, PeerInfo, PeerKey, Refusal};
use ztransport_proto::event::Body;
use ztransport_proto::fault::Retry;

use crate::convert;
use crate::errors;
use crate::peer::ticket::Ticket;
use crate::runtime::core::{Core, Engine, Forgotten, collected};
use crate::runtime::senders::Flow;
use crate::runtime::waiters::Waiter;
use crate::statistics::PeerStatistics;

/// What a link is made from. Only the engine makes one, so peers cannot be made up.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Seed {
    pub(crate) engine: Py<Engine>,
    pub(crate) peer: PeerKey,
    pub(crate) node: NodeKey,
    /// The name that was looked up for a membership; none for a peer.
    pub(crate) name: Option<String>,
}

#[pymethods]
impl Seed {
    /// Answers a look-up with `(address, port)` pairs, or with why there are none.
    #[pyo3(signature = (addresses, error = None))]
    #[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
    fn resolved(
        &self,
        py: Python<'_>,
        addresses: Vec<String>,
        error: Option<String>,
    ) -> PyResult<()> {
        let parsed = addresses.iter().filter_map(|address| address.parse().ok());
        let mut core = self.engine.get().lock(py)?;
        if let Some(name) = &self.name {
            let found: Vec<_> = parsed.collect();
            core.engine.resolved_seed(self.node, name, &found);
        } else {
            let answer = error.map_or_else(|| Ok(parsed.collect()), Err);
            core.engine.resolved(self.peer, answer);
        }
        self.engine.get().finish(py, core)
    }
}

/// What errors call a peer: as `repr` does, and its address with its node id where that is known.
type Words = (Py<PyString>, Option<Py<PyString>>);

#[derive(Default)]
struct Known {
    info: Option<PeerInfo>,
    words: Option<Words>,
    gone: bool,
    failure: Option<Failure>,
}

/// The handle of one peer; `Peer` in Python is below it.
#[pyclass(frozen, subclass, weakref, module = "ztransport._ztransport")]
pub(crate) struct Link {
    pub(crate) engine: Py<Engine>,
    peer: PeerKey,
    pub(crate) node: NodeKey,
    known: Mutex<Known>,
    /// Whether the peer is connected and has greeted: asked for every message that is routed.
    up: AtomicBool,
    /// Whether its connection ended while the next one was being dialled, which has not failed yet.
    is_changing: AtomicBool,
    /// Whether it ever was.
    has_greeted: AtomicBool,
    /// Whether the connection is to end with this object.
    is_users: AtomicBool,
}

impl Drop for Link {
    fn drop(&mut self) {
        if *self.is_users.get_mut() {
            collected(|py| Engine::forget(self.engine.bind(py), Forgotten::Peer(self.peer())));
        }
    }
}

#[pymethods]
impl Link {
    #[new]
    fn new(seed: &Bound<'_, Seed>) -> Link {
        let py = seed.py();
        let Seed {
            engine, peer, node, ..
        } = seed.get();
        Link {
            engine: engine.clone_ref(py),
            peer: *peer,
            node: *node,
            known: Mutex::new(Known::default()),
            up: AtomicBool::new(false),
            is_changing: AtomicBool::new(false),
            has_greeted: AtomicBool::new(false),
            is_users: AtomicBool::new(false),
        }
    }

    /// Sends a request and returns what to wait for.
    fn _request(
        &self,
        py: Python<'_>,
        subject: &str,
        payload: &Bound<'_, PyAny>,
        timeout: Option<f64>,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Py<Waiter>> {
        let body = convert::body(payload)?;
        let block = convert::metadata_block(metadata)?;
        self.request(py, subject, body, timeout, &block)
    }

    /// Sends a batch of requests; a list if all of it is refused, else what to wait for.
    fn _request_many(
        &self,
        py: Python<'_>,
        subject: &str,
        payloads: &Bound<'_, PyAny>,
        timeout: Option<f64>,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Py<PyAny>> {
        let payloads: Vec<Bound<'_, PyAny>> = payloads.try_iter()?.collect::<PyResult<_>>()?;
        let bodies: Vec<Body<'_>> = payloads
            .iter()
            .map(convert::body)
            .collect::<PyResult<_>>()?;
        let block = convert::metadata_block(metadata)?;
        self.request_many(py, subject, bodies, timeout, &block)
    }

    /// Sends a one-way message now.
    ///
    /// # Errors
    /// `WouldBlock` when there is no room or no connection.
    #[pyo3(signature = (subject, payload, metadata = None))]
    fn send_nowait(
        &self,
        py: Python<'_>,
        subject: &str,
        payload: &Bound<'_, PyAny>,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        convert::check_subject(py, subject)?;
        let body = convert::body(payload)?;
        let block = convert::metadata_block(metadata)?;
        let core = self.engine.get().lock(py)?;
        match self.send_now(py, core, subject, body, &block, true)? {
            true => Ok(()),
            false => Err(self.named(py, errors::would_block(py, self.is_up()), "send", subject)),
        }
    }

    /// Sends a message unless there is no room or others have their turn.
    fn _send(
        &self,
        py: Python<'_>,
        subject: &str,
        payload: &Bound<'_, PyAny>,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        convert::check_subject(py, subject)?;
        let block = convert::metadata_block(metadata)?;
        self.try_send(subject, payload, &block, true)
    }

    /// Sends messages until there is no room or others have their turn; returns how many were sent.
    fn _send_many(
        &self,
        py: Python<'_>,
        subject: &str,
        payloads: &Bound<'_, PyList>,
        start: usize,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<usize> {
        convert::check_subject(py, subject)?;
        let block = convert::metadata_block(metadata)?;
        let mut sent = start;
        while let Ok(payload) = payloads.get_item(sent)
            && self.try_send(subject, &payload, &block, sent + 1 == payloads.len())?
        {
            sent += 1;
        }
        Ok(sent)
    }

    /// A place among the tasks that wait to send on a subject.
    fn _ticket(slf: &Bound<'_, Self>, subject: &str) -> PyResult<Ticket> {
        let (py, own) = (slf.py(), slf.get());
        let is_gone = own.engine.get().lock(py)?.peer(own.peer).is_none();
        if is_gone {
            return Err(own.named(py, own.gone_error(py), "send", subject));
        }
        let flow = Flow::Subject(own.peer, subject.into());
        Ok(Ticket::new(slf.clone().unbind(), subject, flow))
    }

    /// What to wait for until the peer has greeted for the first time; none if it has.
    ///
    /// A peer that was lost is dialled again for as long as it takes: its calls wait, each until its
    /// time-out.
    fn _opening(&self, py: Python<'_>) -> PyResult<Option<Py<Waiter>>> {
        if self.has_greeted.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let waiter = self.park(py, |core, peer| {
            core.peer(peer).map(|entry| &mut entry.opening)
        })?;
        waiter.map(Some).ok_or_else(|| self.gone_error(py))
    }

    /// What to wait for until the peer is gone; none if it is.
    fn _closing(&self, py: Python<'_>) -> PyResult<Option<Py<Waiter>>> {
        self.park(py, |core, peer| {
            core.peer(peer).map(|entry| &mut entry.closing)
        })
    }

    /// Begins an orderly end.
    fn _close(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.engine.get().lock(py)?;
        core.engine.close_peer(self.peer());
        self.engine.get().finish(py, core)
    }

    /// Whether the peer is connected and has greeted.
    #[getter]
    pub(crate) fn is_up(&self) -> bool {
        self.up.load(Ordering::Relaxed)
    }

    /// Whether it has no connection, and not only because one is being replaced by the next.
    #[getter]
    fn is_away(&self) -> bool {
        !self.is_up() && !self.is_changing.load(Ordering::Relaxed)
    }

    #[getter]
    fn address(&self) -> Option<String> {
        self.info(|info| info.address.clone())
    }

    #[getter]
    fn node_id(&self) -> Option<String> {
        self.info(|info| info.node_id.clone())
    }

    #[getter]
    fn roles<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let roles = self.info(|info| info.roles.clone());
        roles.map(|roles| PyTuple::new(py, roles)).transpose()
    }

    #[getter]
    fn advertised_address(&self, py: Python<'_>) -> PyResult<Option<String>> {
        let known = || {
            self.info(|info| info.advertise.clone())
                .filter(|address| !address.is_empty())
        };
        if known().is_none() {
            // A Zeebe peer declares its address with its first message, after it has greeted.
            let info = self.engine.get().lock(py)?.engine.peer_info(self.peer());
            self.learn(info);
        }
        Ok(known())
    }

    #[getter]
    pub(crate) fn protocol(&self) -> Option<&'static str> {
        self.info(|info| info.protocol)
            .filter(|name| !name.is_empty())
    }

    #[getter]
    fn inbound(&self) -> Option<bool> {
        self.info(|info| info.inbound)
    }

    /// The session's facts as a dictionary; none in plaintext.
    fn _tls<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDict>>> {
        let session = self.info(|info| info.tls.clone()).flatten();
        session
            .map(|session| crate::material::session_dict(py, &session))
            .transpose()
    }

    /// Counters of the present connection; the last known ones stay when it is gone.
    fn statistics(&self, py: Python<'_>) -> PyResult<PeerStatistics> {
        let core = self.engine.get().lock(py)?;
        let counted = core.engine.peer_statistics(self.peer());
        drop(core);
        counted
            .map(PeerStatistics::from)
            .ok_or_else(|| self.gone_error(py))
    }

    /// Lets an error say which request it ended.
    fn _name(
        &self,
        error: &Bound<'_, PyAny>,
        subject: &str,
        timeout: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let (shown, told) = self.words(error.py());
        name(error, told, ("request", subject, shown, timeout))
    }

    /// Does the same for the errors among the answers of a batch.
    fn _name_all(
        &self,
        answers: &Bound<'_, PyList>,
        subject: &str,
        timeout: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        for answer in answers {
            if answer.is_instance_of::<PyBaseException>() {
                self._name(&answer, subject, timeout)?;
            }
        }
        Ok(())
    }

    fn __repr__(&self) -> String {
        format!(
            "<Peer {}>",
            self.place().as_deref().unwrap_or("being dialled")
        )
    }
}

/// Lets an error of ours say with whom it happened and which call it ended.
fn name<'py>(
    error: &Bound<'py, PyAny>,
    peer: Option<Py<PyString>>,
    call: impl IntoPyObject<'py, Error = PyErr>,
) -> PyResult<()> {
    let py = error.py();
    let Some(known) = error.getattr_opt(intern!(py, "peer"))? else {
        return Ok(());
    };
    if known.is_none() {
        error.setattr(intern!(py, "peer"), peer)?;
    }
    error.setattr(intern!(py, "_call"), call)
}

impl Link {
    #[inline]
    fn try_send(
        &self,
        subject: &str,
        payload: &Bound<'_, PyAny>,
        block: &[u8],
        is_last: bool,
    ) -> PyResult<bool> {
        let (py, engine) = (payload.py(), self.engine.get());
        let body = convert::body(payload)?;
        let mut core = engine.lock(py)?;
        if engine.host(py).has_turns() && !core.streak.goes_on(body.as_slice().len()) {
            return Ok(false);
        }
        self.send_now(py, core, subject, body, block, is_last)
    }

    /// Sends a message unless it would have to wait.
    #[inline(always)]
    fn send_now(
        &self,
        py: Python<'_>,
        mut core: Locked<'_, Core>,
        subject: &str,
        body: Body<'_>,
        block: &[u8],
        is_last: bool,
    ) -> PyResult<bool> {
        let (engine, flow) = (self.engine.get(), || {
            Flow::Subject(self.peer, subject.into())
        });
        if core.senders.must_queue(flow) {
            return Ok(false);
        }
        match core.engine.send(self.peer, subject, body, block) {
            Ok(()) => engine.finish_send(py, core, is_last).map(|()| true),
            Err(Refusal::WouldBlock) => {
                let blocked = core.engine.take_blocked(self.peer);
                core.senders.block(flow(), blocked);
                // The peer may have to hear that somebody waits for credit.
                engine.finish(py, core).map(|()| false)
            }
            Err(refusal) => Err(self.refused_call(py, core, &refusal, "send", subject)),
        }
    }

    fn info<T>(&self, read: impl FnOnce(&PeerInfo) -> T) -> Option<T> {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.info.as_ref().map(read)
    }

    /// Who the peer is and where; none before that is known.
    pub(crate) fn place(&self) -> Option<String> {
        self.info(|info| match info.node_id.is_empty() {
            // A gRPC client does not say who it is.
            true => format!("a client at {}", info.address),
            false => format!("{} at {}", info.node_id, info.address),
        })
    }

    /// The key by which the engine knows the peer.
    #[inline]
    pub(crate) fn peer(&self) -> PeerKey {
        self.peer
    }

    /// Nobody but the user holds this object.
    pub(crate) fn give_to_user(&self) {
        self.is_users.store(true, Ordering::Relaxed);
    }

    /// Notes who the peer is on its present connection.
    pub(crate) fn learn(&self, info: Option<PeerInfo>) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if info.is_some() {
            known.info = info;
            known.words = None;
        }
    }

    /// Notes that the peer has greeted, or that it has no connection; returns what held before.
    pub(crate) fn set_up(&self, up: bool) -> bool {
        self.has_greeted.fetch_or(up, Ordering::Relaxed);
        self.set_changing(false);
        self.up.swap(up, Ordering::Relaxed)
    }

    pub(crate) fn set_changing(&self, is_changing: bool) {
        self.is_changing.store(is_changing, Ordering::Relaxed);
    }

    /// Notes that the peer is gone for good.
    pub(crate) fn lose(&self, failure: Option<&Failure>) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.gone = true;
        known.failure = failure.cloned();
    }

    /// Why the peer cannot be used any more.
    pub(crate) fn gone_error(&self, py: Python<'_>) -> PyErr {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let failure = known.failure.clone();
        drop(known);
        match failure {
            Some(failure) => errors::failure(py, &failure, Some(Retry::NotStarted)),
            None => errors::closed(py, "peer"),
        }
    }

    /// The peer in the words of `repr` and of an error's `peer`. They are kept: an error is raised for
    /// each message that finds no room.
    fn words(&self, py: Python<'_>) -> Words {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((shown, told)) = &known.words {
            return (
                shown.clone_ref(py),
                told.as_ref().map(|told| told.clone_ref(py)),
            );
        }
        drop(known);
        let told = self.info(|info| match info.node_id.as_str() {
            "" => info.address.clone(),
            name => format!("{} (node {})", info.address, name.escape_debug()),
        });
        let shown = PyString::new(py, &self.__repr__()).unbind();
        let told = told.map(|told| PyString::new(py, &told).unbind());
        let words = (
            shown.clone_ref(py),
            told.as_ref().map(|told| told.clone_ref(py)),
        );
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.words = Some(words);
        (shown, told)
    }

    /// The same exception, saying with whom it happened and which call it ended.
    pub(crate) fn named(&self, py: Python<'_>, error: PyErr, kind: &str, subject: &str) -> PyErr {
        let (shown, told) = self.words(py);
        match name(error.value(py), told, (kind, subject, shown)) {
            Ok(()) => error,
            Err(other) => other,
        }
    }

    /// Whether [`named`](Link::named) has given an exception this name.
    pub(crate) fn has_named(
        &self,
        error: &Bound<'_, PyAny>,
        kind: &str,
        subject: &str,
    ) -> PyResult<bool> {
        let (shown, _) = self.words(error.py());
        Ok(errors::is_ours(error)? && error.getattr("_call")?.eq((kind, subject, shown))?)
    }

    pub(crate) fn exposes_errors(&self, py: Python<'_>) -> PyResult<bool> {
        let mut core = self.engine.get().lock(py)?;
        Ok(core.node(self.node).is_some_and(|node| node.expose_errors))
    }

    /// The exception for a refused call, with the name of the call.
    pub(crate) fn refused_call(
        &self,
        py: Python<'_>,
        core: Locked<'_, Core>,
        refusal: &Refusal,
        kind: &str,
        subject: &str,
    ) -> PyErr {
        let refused = self.refused(py, core, refusal);
        self.named(py, refused, kind, subject)
    }

    /// The exception for a refused command, the guard being given back first.
    pub(crate) fn refused(
        &self,
        py: Python<'_>,
        core: Locked<'_, Core>,
        refusal: &Refusal,
    ) -> PyErr {
        // The peer may have to hear that somebody waits for credit.
        if let Err(error) = self.engine.get().finish(py, core) {
            return error;
        }
        match refusal {
            Refusal::NoPeer => self.gone_error(py),
            Refusal::WouldBlock => errors::would_block(py, self.is_up()),
            other => errors::refusal(py, other),
        }
    }

    fn park(
        &self,
        py: Python<'_>,
        list: impl FnOnce(&mut Core, PeerKey) -> Option<&mut Vec<u64>>,
    ) -> PyResult<Option<Py<Waiter>>> {
        let engine = self.engine.bind(py);
        let sleeper = engine.get().host(py).sleeper(py)?;
        let mut core = engine.get().lock(py)?;
        let waiter = core.waiters.park(engine, sleeper)?;
        let token = waiter.get().token();
        match list(&mut core, self.peer()) {
            Some(list) => list.push(token),
            None => {
                core.waiters.take(token);
                return Ok(None);
            }
        }
        Ok(Some(waiter))
    }
}
