//! The handle of a peer: its connection state, its identity, and its name in errors and logs.

use std::hash::{BuildHasher, RandomState};
use std::mem::take;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicU8, AtomicUsize, Ordering};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyString;
use ztransport_engine::{Failure, NodeKey, PeerInfo, PeerKey, Refusal};
use ztransport_proto::fault::Retry;
use ztransport_proto::limits::FRAGMENT_BYTES_MAX;

use crate::gc::{self, Visit, Visited};
use crate::peer::reply;
use crate::runtime::core::{Dropped, Engine, in_destructor};
use crate::runtime::guarded::Guarded;
use crate::{convert, errors};

/// The peer has no connection.
const DISCONNECTED: u8 = 0;
/// The peer's connection has ended while its replacement was being dialled, and that dial has not
/// failed yet.
const REPLACING: u8 = 1;
/// The peer is connected and has completed the handshake.
const UP: u8 = 2;

/// An opaque reference to a peer, for creating its handle or completing its name lookup.
///
/// Only the extension creates these, so Python code cannot forge a peer.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct PeerRef {
    pub(crate) engine: Py<Engine>,
    pub(crate) peer: PeerKey,
    pub(crate) node: NodeKey,
    /// The host name being resolved, if the lookup is for a membership's seed rather than for a
    /// peer.
    pub(crate) name: Option<String>,
}

#[pymethods]
impl PeerRef {
    /// Complete a name lookup with ``ip:port`` strings, or with the reason why it failed.
    #[pyo3(signature = (addresses, error = None))]
    #[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
    fn resolved(
        &self,
        py: Python<'_>,
        addresses: Vec<String>,
        error: Option<String>,
    ) -> PyResult<()> {
        let parsed = addresses.iter().filter_map(|address| address.parse().ok());
        self.engine.get().with(py, |core| {
            if let Some(name) = &self.name {
                let found: Vec<_> = parsed.collect();
                core.engine.resolved_seed(self.node, name, &found);
            } else {
                let answer = error.map_or_else(|| Ok(parsed.collect()), Err);
                core.engine.resolved(self.peer, answer);
            }
        })
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.engine])
    }
}

/// The two ways in which errors name a peer: its `repr`, and the value of `Error.peer` (its address
/// and node id), if known.
pub(crate) type Names = (Py<PyString>, Option<Py<PyString>>);

#[derive(Default)]
struct Details {
    info: Option<PeerInfo>,
    names: Option<Names>,
    instance: Option<u64>,
    gone: bool,
    failure: Option<Failure>,
}

/// The handle of one peer, and the native base class of `Peer`.
#[pyclass(frozen, subclass, weakref, module = "ztransport._ztransport")]
pub(crate) struct PeerHandle {
    pub(crate) engine: Py<Engine>,
    peer: PeerKey,
    pub(crate) node: NodeKey,
    known: Guarded<Details>,
    /// The connection state: `DISCONNECTED`, `REPLACING` or `UP`. It is a single atomic because
    /// other threads may read it at any time.
    state: AtomicU8,
    /// Whether the peer accepts no new calls again, and only finishes running ones.
    is_retiring: AtomicBool,
    /// Whether the peer has ever been connected.
    was_up: AtomicBool,
    /// Whether dropping this handle closes the peer. That is so for a dialled peer that is not
    /// shared (pooled).
    closes_on_drop: AtomicBool,
    /// Whether the peer was dialled with `protocol="grpc"`.
    is_grpc_server: AtomicBool,
    /// The largest payload that a stream may be opened with.
    opening_bytes_max: AtomicUsize,
    /// The number of `Node.connect` calls that wait for this peer or have returned it, less the
    /// peer's `with` blocks that have exited. Only a thread that may use the engine changes it.
    pub(crate) users: AtomicIsize,
}

impl Drop for PeerHandle {
    fn drop(&mut self) {
        if *self.closes_on_drop.get_mut() {
            in_destructor(|py| Engine::on_drop(self.engine.bind(py), Dropped::Peer(self.peer())));
        }
    }
}

/// Returns an identity for a peer's node: a hash of its instance number and its node id, which a
/// certificate may vouch for. The hash is keyed, so that no node can choose a number that makes it
/// pass for a node with another id (W-100).
fn instance_of(info: &PeerInfo) -> Option<u64> {
    static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    Some(KEYS.hash_one((&info.node_id, info.instance?)))
}

/// Identifies the node behind a peer across its connections, by the name that it has sent. Two
/// senders that get the same number merely share their turns in a queue.
pub(crate) fn sender_of(peer_handle: &PeerHandle) -> u64 {
    let hasher = foldhash::fast::FixedState::default();
    let hash = peer_handle.info(|info| match info.node_id.is_empty() {
        true => hasher.hash_one(peer_handle.peer()),
        false => hasher.hash_one((peer_handle.node, &info.node_id, &info.advertise)),
    });
    hash.unwrap_or_default()
}

/// Sets the `peer` and `_call` attributes of a `ztransport.Error`, so that its message names the
/// failed call. An existing `peer` is kept, and other exceptions are left unchanged.
pub(crate) fn annotate_error<'py>(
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

impl PeerHandle {
    pub(crate) fn of(peer_ref: &Bound<'_, PeerRef>) -> PeerHandle {
        let py = peer_ref.py();
        let PeerRef {
            engine, peer, node, ..
        } = peer_ref.get();
        PeerHandle {
            engine: engine.clone_ref(py),
            peer: *peer,
            node: *node,
            known: Guarded::default(),
            state: AtomicU8::new(DISCONNECTED),
            is_retiring: AtomicBool::new(false),
            was_up: AtomicBool::new(false),
            closes_on_drop: AtomicBool::new(false),
            is_grpc_server: AtomicBool::new(false),
            opening_bytes_max: AtomicUsize::new(FRAGMENT_BYTES_MAX),
            users: AtomicIsize::new(0),
        }
    }

    /// Whether the peer is connected and has completed the protocol handshake.
    #[inline]
    pub(crate) fn is_up(&self) -> bool {
        self.state.load(Ordering::Acquire) == UP
    }

    #[inline]
    pub(crate) fn is_grpc_server(&self) -> bool {
        self.is_grpc_server.load(Ordering::Relaxed)
    }

    pub(crate) fn opening_bytes_max(&self) -> usize {
        self.opening_bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn set_grpc_server(&self, py: Python<'_>, message_bytes_max: usize) -> PyResult<()> {
        (self.opening_bytes_max).store(message_bytes_max, Ordering::Relaxed);
        self.is_grpc_server.store(true, Ordering::Relaxed);
        reply::class(py).map(drop)
    }

    /// Encodes a call's metadata, which is a mapping. For a gRPC server it may also be a sequence
    /// of pairs, in which a name can repeat.
    #[inline]
    pub(crate) fn metadata_block(&self, metadata: Option<&Bound<'_, PyAny>>) -> PyResult<Vec<u8>> {
        match metadata {
            Some(pairs) if self.is_grpc_server() => convert::header_block(pairs),
            _ => convert::metadata_block(metadata),
        }
    }

    /// Counts one more `Node.connect` call as a user of the peer, if it is connected and has a user
    /// already. Returns whether it did.
    pub(crate) fn share(&self) -> bool {
        let is_shared = self.is_up() && self.users.load(Ordering::Relaxed) > 0;
        self.users.fetch_add(is_shared.into(), Ordering::Relaxed);
        is_shared
    }

    pub(crate) fn was_up(&self) -> bool {
        self.was_up.load(Ordering::Relaxed)
    }

    /// Whether the peer is disconnected, other than briefly while its connection is being replaced.
    pub(crate) fn is_away(&self) -> bool {
        self.state.load(Ordering::Acquire) == DISCONNECTED
    }

    /// Whether the peer accepts new calls. While its connection is being replaced, they wait.
    #[inline]
    pub(crate) fn accepts_calls(&self) -> bool {
        !self.is_away() && !self.is_retiring.load(Ordering::Relaxed)
    }

    /// Marks the peer's connection as accepting no new calls, and wakes the tasks that wait for it
    /// to close or stop accepting calls.
    pub(crate) fn retire(&self, py: Python<'_>) -> PyResult<()> {
        self.is_retiring.store(true, Ordering::Relaxed);
        self.engine.get().with(py, |core| {
            let closing = core.peer(self.peer).map(|entry| take(&mut entry.closing));
            core.wake(closing.unwrap_or_default());
        })
    }

    pub(crate) fn protocol(&self) -> Option<&'static str> {
        self.info(|info| info.protocol)
            .filter(|name| !name.is_empty())
    }

    pub(crate) fn repr(&self) -> String {
        self.repr_with(self.known.lock().info.as_ref())
    }

    fn repr_with(&self, info: Option<&PeerInfo>) -> String {
        let description = info.map(|info| self.describe_with(info));
        format!(
            "<Peer {}>",
            description.as_deref().unwrap_or("being dialled")
        )
    }

    pub(crate) fn info<T>(&self, read: impl FnOnce(&PeerInfo) -> T) -> Option<T> {
        let known = self.known.lock();
        known.info.as_ref().map(read)
    }

    /// Describes the peer for the log, as in `"b1 at 10.0.0.1:9000"`; `None` until its address is
    /// known.
    pub(crate) fn describe(&self) -> Option<String> {
        self.info(|info| self.describe_with(info))
    }

    fn describe_with(&self, info: &PeerInfo) -> String {
        match info.node_id.is_empty() {
            // Peers that speak gRPC or Zeebe's protocol have no node id.
            true if self.is_grpc_server() => format!("a gRPC server at {}", info.address),
            true if info.inbound => format!("a client at {}", info.address),
            true => format!("a server at {}", info.address),
            false => format!("{} at {}", info.node_id, info.address),
        }
    }

    /// Returns the engine's key for this peer.
    #[inline]
    pub(crate) fn peer(&self) -> PeerKey {
        self.peer
    }

    /// Makes dropping this handle close the peer. The binding must then keep only a weak reference
    /// to it.
    pub(crate) fn set_close_on_drop(&self) {
        self.closes_on_drop.store(true, Ordering::Relaxed);
    }

    /// Whether the peer was dialled, and is not shared.
    pub(crate) fn is_unpooled(&self) -> bool {
        self.closes_on_drop.load(Ordering::Relaxed)
    }

    /// Stores the peer's identity and addresses from its current connection; `None` keeps the
    /// previous ones.
    pub(crate) fn set_info(&self, info: Option<PeerInfo>) {
        let mut known = self.known.lock();
        if let Some(info) = info {
            if info.connection_id.is_some() {
                known.instance = instance_of(&info);
            }
            known.info = Some(info);
            known.names = None;
        }
    }

    /// Identifies the node of the latest connection, whatever its address; `None` if the peer has
    /// sent no instance number.
    pub(crate) fn instance(&self) -> Option<u64> {
        self.known.lock().instance
    }

    /// Marks the peer as connected or disconnected. Returns whether it was connected before.
    pub(crate) fn set_up(&self, up: bool) -> bool {
        self.was_up.fetch_or(up, Ordering::Relaxed);
        self.set_state(if up { UP } else { DISCONNECTED }) == UP
    }

    /// Marks the peer's connection as ended. With `is_replacing`, the next one is already being
    /// dialled.
    pub(crate) fn set_down(&self, is_replacing: bool) {
        self.set_state(if is_replacing {
            REPLACING
        } else {
            DISCONNECTED
        });
    }

    /// Records a failed dial: a peer in the state `REPLACING` becomes `DISCONNECTED`. One whose old
    /// connection is still open stays `UP`.
    pub(crate) fn note_failed_dial(&self) {
        let (success, failure) = (Ordering::Release, Ordering::Relaxed);
        let _ = (self.state).compare_exchange(REPLACING, DISCONNECTED, success, failure);
    }

    fn set_state(&self, state: u8) -> u8 {
        self.state.swap(state, Ordering::Release)
    }

    /// Marks the peer as permanently closed, and stores the failure that later calls raise.
    pub(crate) fn set_gone(&self, failure: Option<&Failure>) {
        let mut known = self.known.lock();
        known.gone = true;
        known.failure = failure.cloned();
    }

    /// Returns the exception for using a peer that is permanently closed.
    pub(crate) fn gone_error(&self, py: Python<'_>) -> PyErr {
        match self.known.with(|known| known.failure.clone()) {
            Some(failure) => errors::failure(py, &failure, Some(Retry::NotStarted)),
            None => errors::closed(py, "peer"),
        }
    }

    /// Returns the peer's `repr` and its value for `Error.peer`. They are cached, because
    /// `send_nowait` raises an error for every message that finds no credit.
    pub(crate) fn names(&self, py: Python<'_>) -> Names {
        // Read the peer's details and cache its names under one lock. Otherwise another thread
        // could cache the names of an earlier connection.
        let mut known = self.known.lock();
        let Details { info, names, .. } = &mut *known;
        let (repr, named) = names.get_or_insert_with(|| {
            let text = |text: String| PyString::new(py, &text).unbind();
            let named = info.as_ref().map(|info| match info.node_id.as_str() {
                "" => info.address.clone(),
                name => format!("{} (node {})", info.address, name.escape_debug()),
            });
            (text(self.repr_with(info.as_ref())), named.map(text))
        });
        let named = named.as_ref().map(|named| named.clone_ref(py));
        (repr.clone_ref(py), named)
    }

    /// Adds this peer and the failed call's kind and subject to an exception.
    #[cold]
    pub(crate) fn annotate(
        &self,
        py: Python<'_>,
        error: PyErr,
        kind: &str,
        subject: &str,
    ) -> PyErr {
        let (repr, peer_name) = self.names(py);
        match annotate_error(error.value(py), peer_name, (kind, subject, repr)) {
            Ok(()) => error,
            Err(other) => other,
        }
    }

    /// Whether [`annotate`](PeerHandle::annotate) has marked an exception with this peer, kind and
    /// subject.
    pub(crate) fn is_annotated(
        &self,
        error: &Bound<'_, PyAny>,
        kind: &str,
        subject: &str,
    ) -> PyResult<bool> {
        let (repr, _) = self.names(error.py());
        Ok(errors::is_ours(error)? && error.getattr("_call")?.eq((kind, subject, repr))?)
    }

    pub(crate) fn exposes_errors(&self, py: Python<'_>) -> PyResult<bool> {
        let exposes = self
            .engine
            .get()
            .with_node(py, self.node, |node| node.expose_errors)?;
        Ok(exposes == Some(true))
    }

    /// Converts the engine's refusal of a call to an exception that names the call and this peer.
    #[cold]
    pub(crate) fn refused_call(
        &self,
        py: Python<'_>,
        refusal: &Refusal,
        kind: &str,
        subject: &str,
    ) -> PyErr {
        let refused = self.refused(py, refusal);
        self.annotate(py, refused, kind, subject)
    }

    /// Converts the engine's refusal of a command for this peer to an exception.
    #[cold]
    pub(crate) fn refused(&self, py: Python<'_>, refusal: &Refusal) -> PyErr {
        match refusal {
            Refusal::NoPeer => self.gone_error(py),
            Refusal::WouldBlock => errors::would_block(py, self.is_up()),
            other => errors::refusal(py, other),
        }
    }
}
