//! What happens to a peer besides messages: it comes up, goes down, or cannot be reached.

use std::collections::BTreeSet;
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::{PyString, PyWeakrefMethods, PyWeakrefReference};
use ztransport_engine::{Batch, ConnectionKey, Failure, NodeKey, Notice, PeerInfo, PeerKey, Value};
use ztransport_proto::fault::Retry;
use ztransport_proto::flow_control::Limit;

use crate::cluster;
use crate::dispatch::streams;
use crate::errors;
use crate::handlers::pool;
use crate::peer::link::{Link, Seed};
use crate::routing::routes::{ConnectionEntry, NodeEntry, Route};
use crate::runtime::core::{Core, Engine};
use crate::runtime::long_waits;
use crate::runtime::waiters::{Entry, results_list};

/// Who keeps the link object of a peer.
pub(crate) enum Held {
    /// The binding, for as long as the peer is there.
    Here(Py<Link>),
    /// Its user alone, who dialled it without a pool: the peer is closed with the last reference.
    ByUser(Py<PyWeakrefReference>),
}

impl Held {
    pub(crate) fn by_user(link: &Bound<'_, Link>) -> PyResult<Held> {
        link.get().give_to_user();
        Ok(Held::ByUser(PyWeakrefReference::new(link)?.unbind()))
    }

    /// The link, unless its user has let go of it. To be dropped without the guard.
    pub(crate) fn link(&self, py: Python<'_>) -> Option<Py<Link>> {
        match self {
            Held::Here(link) => Some(link.clone_ref(py)),
            Held::ByUser(link) => link.bind(py).upgrade_as().ok()?.map(Bound::unbind),
        }
    }
}

/// A peer as the binding knows it.
pub(crate) struct PeerEntry {
    pub(crate) held: Held,
    pub(crate) node: NodeKey,
    /// Wait until the peer has greeted.
    pub(crate) opening: Vec<u64>,
    /// Limits for which a long wait was logged.
    pub(crate) logged_limits: BTreeSet<Limit>,
    /// Wait until the peer is gone.
    pub(crate) closing: Vec<u64>,
}

impl PeerEntry {
    /// The entry of a peer, beside which the rest of the core can be used.
    #[inline]
    pub(crate) fn of(
        engine: &mut ztransport_engine::Engine,
        key: PeerKey,
    ) -> Option<&mut PeerEntry> {
        engine.peer_value(key)?.get_mut()
    }

    pub(crate) fn new(held: Held, node: NodeKey) -> PeerEntry {
        PeerEntry {
            held,
            node,
            opening: Vec::new(),
            logged_limits: BTreeSet::new(),
            closing: Vec::new(),
        }
    }
}

/// The link object of a new peer, of the class its node has for them.
pub(crate) fn new_link(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    node: NodeKey,
) -> PyResult<Py<Link>> {
    let py = engine.py();
    let mut core = engine.get().lock(py)?;
    let class = core.node(node).map(|entry| entry.peer_class.clone_ref(py));
    drop(core);
    let class = class.ok_or_else(|| errors::closed(py, "node"))?;
    let seed = Seed {
        engine: engine.clone().unbind(),
        peer,
        node,
        name: None,
    };
    Ok(class.bind(py).call1((seed,))?.cast_into::<Link>()?.unbind())
}

impl Core {
    pub(crate) fn keep_peer(&mut self, peer: PeerKey, entry: PeerEntry) {
        if let Some(value) = self.engine.peer_value(peer) {
            value.set(entry);
        }
    }

    /// The peer has given numbers to subjects on a connection, perhaps some that others had. Returns the
    /// routes of those, to be dropped without the guard.
    pub(crate) fn learn_subjects(&mut self, py: Python<'_>, batch: &mut Batch) -> Vec<Arc<Route>> {
        let mut former = Vec::new();
        if batch.subjects.is_empty() {
            return former;
        }
        let Some(known) = self.connection(batch.connection) else {
            return former;
        };
        known.node = batch.node;
        for (number, name) in batch.subjects.drain(..) {
            let index = usize::from(number);
            if known.names.len() <= index {
                known.names.resize_with(index + 1, || None);
            }
            known.names[index] = Some(PyString::new(py, &name).unbind());
            former.extend(known.routes.get_mut(index).and_then(Option::take));
        }
        former
    }

    /// The route of a subject, resolved on first use; and a route that has become stale.
    pub(crate) fn route(
        &mut self,
        py: Python<'_>,
        from: ConnectionKey,
        subject: u16,
        generation: u64,
    ) -> (Option<Arc<Route>>, Vec<Option<Arc<Route>>>) {
        let Some(entry) = self.connection(from) else {
            return (None, Vec::new());
        };
        let mut stale = Vec::new();
        if entry.generation != generation {
            entry.generation = generation;
            stale = std::mem::take(&mut entry.routes);
        }
        let index = usize::from(subject);
        if let Some(Some(route)) = entry.routes.get(index) {
            return (Some(Arc::clone(route)), stale);
        }
        let name = entry.names.get(index).and_then(Option::as_ref);
        let (name, node) = (name.map(|name| name.clone_ref(py)), entry.node);
        let (Some(name), Some(node)) = (name, self.node(node)) else {
            return (None, stale);
        };
        // It was made from UTF-8.
        let text = name.bind(py).to_str().unwrap_or_default();
        let route = Arc::new(node.routes.resolve(text, name.clone_ref(py)));
        let Some(entry) = self.connection(from) else {
            return (Some(route), stale);
        };
        if entry.routes.len() <= index {
            entry.routes.resize_with(index + 1, || None);
        }
        entry.routes[index] = Some(Arc::clone(&route));
        (Some(route), stale)
    }
}

/// Acts on one notice.
pub(crate) fn handle(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    node: NodeKey,
    notice: Notice,
    info: &mut Option<Box<PeerInfo>>,
) -> PyResult<()> {
    let py = engine.py();
    let seed = |name| Seed {
        engine: engine.clone().unbind(),
        peer,
        node,
        name,
    };
    match notice {
        Notice::Accepted => accepted(engine, peer, node, info.take()),
        Notice::Up => up(engine, peer, info.take()),
        Notice::Ended {
            connection,
            error,
            value,
        } => ended(engine, connection, error.as_ref(), value),
        Notice::LongWait { subject, limit } => long_waits::report(engine, peer, &subject, limit),
        Notice::Room => wake_senders(engine, peer),
        Notice::ConnectFailed { error, value } => gone(engine, peer, false, Some(&error), value),
        Notice::Failed {
            token,
            retry,
            error,
        } => {
            let raised = errors::failure(py, &error, Some(retry));
            complete(engine, token, Err(raised))
        }
        Notice::Down {
            error,
            gone: Some(value),
            ..
        } => gone(engine, peer, true, error.as_ref(), value),
        Notice::Down {
            error,
            gone: None,
            next_ms,
        } => lost(engine, peer, error.as_ref(), next_ms),
        Notice::Unreached { error, next_ms } => unreached(engine, peer, &error, next_ms),
        Notice::Resolve { host, port } => look_up(engine, seed(None), host, port),
        Notice::ResolveSeed { host, port } => look_up(engine, seed(Some(host.clone())), host, port),
        Notice::Undelivered {
            subject,
            count,
            error,
        } => {
            let text = format!("{count} one-way messages that were passed on are lost: {error}");
            let lost = errors::error(py, "ConnectionLost", &text, None).into_value(py);
            engine.get().host(py).log(py, "failed", (subject, lost))
        }
        Notice::Members => cluster::changed(engine, node),
        Notice::Refused { error } => {
            let raised = errors::failure(py, &error, Some(Retry::NotStarted));
            let words = (name_of(engine, node)?, raised.into_value(py));
            engine.get().host(py).log(py, "refused", words)
        }
        Notice::Drained => drained(engine, node),
        _ => Ok(()),
    }
}

/// Tells what happened to the connection of a peer: to the log, and to who waits for that.
fn tell(
    engine: &Bound<'_, Engine>,
    node: NodeKey,
    link: Option<&Py<Link>>,
    event: &str,
    error: Option<&Failure>,
) -> PyResult<()> {
    let Some((node_id, place)) = wake_watching(engine, node, link)? else {
        return Ok(());
    };
    let words = (node_id, place, error.map(Failure::cause));
    engine
        .get()
        .host(engine.py())
        .log(engine.py(), event, words)
}

/// The name of a node in the log.
fn name_of(engine: &Bound<'_, Engine>, node: NodeKey) -> PyResult<Option<String>> {
    let mut core = engine.get().lock(engine.py())?;
    Ok(core.node(node).map(|entry| entry.node_id.clone()))
}

/// Wakes who waits until a peer comes or goes. Returns the names of node and peer, while both are known.
fn wake_watching(
    engine: &Bound<'_, Engine>,
    node: NodeKey,
    link: Option<&Py<Link>>,
) -> PyResult<Option<(String, Option<String>)>> {
    let py = engine.py();
    let mut guard = engine.get().lock(py)?;
    let core = &mut *guard;
    let Some(node) = NodeEntry::of(&mut core.engine, node) else {
        return Ok(None);
    };
    node.peer_changes += 1;
    let watching = core.waiters.take_signals(&mut node.watching);
    let node_id = node.node_id.clone();
    drop(guard);
    engine.get().resume_all(py, watching)?;
    Ok(link.map(|link| (node_id, link.get().place())))
}

/// Has the host loop look a name up and tell the seed.
fn look_up(engine: &Bound<'_, Engine>, seed: Seed, host: String, port: u16) -> PyResult<()> {
    let py = engine.py();
    let resolve = engine.get().host(py).resolve.bind(py);
    resolve.call1((seed, host, port)).map(drop)
}

fn accepted(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    node: NodeKey,
    info: Option<Box<PeerInfo>>,
) -> PyResult<()> {
    let link = new_link(engine, peer, node)?;
    let mut core = engine.get().lock(engine.py())?;
    link.get().learn(info.map(|info| *info));
    link.get().set_up(true);
    let held = Held::Here(link.clone_ref(engine.py()));
    core.keep_peer(peer, PeerEntry::new(held, node));
    drop(core);
    tell(engine, node, Some(&link), "came", None)
}

fn up(engine: &Bound<'_, Engine>, peer: PeerKey, info: Option<Box<PeerInfo>>) -> PyResult<()> {
    let py = engine.py();
    let mut guard = engine.get().lock(py)?;
    let core = &mut *guard;
    let Some(entry) = PeerEntry::of(&mut core.engine, peer) else {
        return Ok(());
    };
    let (link, node) = (entry.held.link(py), entry.node);
    let was_up = link.as_ref().is_some_and(|link| {
        link.get().learn(info.map(|info| *info));
        link.get().set_up(true)
    });
    let waiting = core.waiters.take_signals(&mut entry.opening);
    drop(guard);
    engine.get().resume_all(py, waiting)?;
    if !was_up {
        tell(engine, node, link.as_ref(), "came", None)?;
    }
    wake_senders(engine, peer)
}

/// A connection has ended, and with it its streams and the work for who asked over it.
fn ended(
    engine: &Bound<'_, Engine>,
    connection: ConnectionKey,
    error: Option<&Failure>,
    mut value: Value,
) -> PyResult<()> {
    if let Some(mut entry) = value.take::<ConnectionEntry>() {
        streams::lose_all(engine, &mut entry, error)?;
    }
    pool::cancel_all(engine, connection)
}

/// The object of a peer, unless its user has let go of it, and its node; none if the peer is gone.
fn known(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
) -> PyResult<Option<(Option<Py<Link>>, NodeKey)>> {
    let py = engine.py();
    let mut core = engine.get().lock(py)?;
    let entry = core.peer(peer);
    Ok(entry.map(|entry| (entry.held.link(py), entry.node)))
}

/// The peer has no connection, and is being dialled again.
fn lost(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    error: Option<&Failure>,
    next_ms: Option<u64>,
) -> PyResult<()> {
    let py = engine.py();
    let Some((link, node)) = known(engine, peer)? else {
        return Ok(());
    };
    if let Some(link) = &link {
        link.get().set_up(false);
        link.get().set_changing(next_ms.is_none());
    }
    if let Some((node_id, place)) = wake_watching(engine, node, link.as_ref())? {
        let words = (node_id, place, error.map(Failure::cause), next_ms);
        engine.get().host(py).log(py, "lost", words)?;
    }
    wake_senders(engine, peer)
}

/// The peer was dialled again, in vain.
fn unreached(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    error: &Failure,
    next_ms: u64,
) -> PyResult<()> {
    let py = engine.py();
    let Some((Some(link), node)) = known(engine, peer)? else {
        return Ok(());
    };
    link.get().set_changing(false);
    let words = (
        name_of(engine, node)?,
        link.get().place(),
        error.cause(),
        next_ms,
    );
    engine.get().host(py).log(py, "unreached", words)
}

/// The peer is gone for good; it was up if it `left`.
fn gone(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    left: bool,
    error: Option<&Failure>,
    mut value: Value,
) -> PyResult<()> {
    let py = engine.py();
    let Some(mut entry) = value.take::<PeerEntry>() else {
        return Ok(());
    };
    let mut core = engine.get().lock(py)?;
    let opening = core.waiters.take_signals(&mut entry.opening);
    let mut senders = core.senders.release_peer(peer);
    let mut others = core.waiters.take_signals(&mut senders);
    others.extend(core.waiters.take_signals(&mut entry.closing));
    drop(core);
    let link = entry.held.link(py);
    if let Some(link) = &link {
        link.get().set_up(false);
        link.get().lose(error);
        for waiter in opening {
            let raised = link.get().gone_error(py);
            engine.get().host(py).resume(py, &waiter, Err(raised))?;
        }
    }
    if left {
        tell(engine, entry.node, link.as_ref(), "left", error)?;
    }
    engine.get().resume_all(py, others)
}

/// The connection of a peer has changed: its waiting senders try again.
fn wake_senders(engine: &Bound<'_, Engine>, peer: PeerKey) -> PyResult<()> {
    let mut core = engine.get().lock(engine.py())?;
    let tokens = core.senders.release_peer(peer);
    engine.get().resume_tokens(engine.py(), core, tokens)
}

fn drained(engine: &Bound<'_, Engine>, node: NodeKey) -> PyResult<()> {
    let mut guard = engine.get().lock(engine.py())?;
    let core = &mut *guard;
    let Some(entry) = NodeEntry::of(&mut core.engine, node) else {
        return Ok(());
    };
    entry.drained = true;
    let waiting = core.waiters.take_signals(&mut entry.draining);
    drop(guard);
    engine.get().resume_all(engine.py(), waiting)
}

/// Ends a call with its outcome. An answer that nobody waits for any more is dropped.
#[inline]
pub(crate) fn complete(
    engine: &Bound<'_, Engine>,
    token: u64,
    outcome: PyResult<Py<PyAny>>,
) -> PyResult<()> {
    let py = engine.py();
    let taken = engine.get().lock(py)?.waiters.take(token);
    match taken {
        Some(Entry::Call { waiter, .. }) => engine.get().host(py).resume(py, &waiter, outcome),
        Some(Entry::Part {
            group, position, ..
        }) => {
            let result = outcome.unwrap_or_else(|error| error.into_value(py).into_any());
            let done = engine
                .get()
                .lock(py)?
                .waiters
                .complete_part(group, position, result);
            let Some((waiter, results)) = done else {
                return Ok(());
            };
            engine
                .get()
                .host(py)
                .resume(py, &waiter, results_list(py, results))
        }
        _ => Ok(()),
    }
}
