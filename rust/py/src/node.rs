//! A node as Python sees it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use ztransport_engine::{
    Accept, DialOptions, Dialling, NodeKey, NodeSettings, Protocol, ZeebeSettings,
};
use ztransport_proto::zeebe::Compression;

use crate::dispatch::notices::{Held, PeerEntry, new_link};
use crate::errors;
use crate::handlers::inbox::Inbox;
use crate::limits;
use crate::material::Material;
use crate::peer::link::Link;
use crate::routing::ambient::Ambient;
use crate::routing::routes::{Counters, NodeEntry, Routes};
use crate::runtime::core::Engine;
use crate::runtime::waiters::Waiter;
use crate::statistics::NodeStatistics;

/// One node; `Node` in Python is below it.
#[pyclass(frozen, subclass, weakref, module = "ztransport._ztransport")]
pub(crate) struct NodeCore {
    pub(crate) engine: Py<Engine>,
    pub(crate) key: NodeKey,
    cluster: String,
    node_id: String,
    /// Which methods gRPC clients call as streams.
    grpc: Arc<ztransport_grpc::Server>,
}

#[pymethods]
impl NodeCore {
    #[new]
    #[pyo3(signature = (engine, *, cluster, node_id, advertise, roles, limits, material, peer_class, stream_class, handler_budget_ms, expose_errors, accept, dial, protocols, zeebe_compression))]
    #[expect(
        clippy::too_many_arguments,
        reason = "named in Python: one for each setting"
    )]
    #[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
    fn new(
        engine: &Bound<'_, Engine>,
        cluster: String,
        node_id: String,
        advertise: String,
        roles: Vec<String>,
        limits: &Bound<'_, PyDict>,
        material: Option<&Bound<'_, Material>>,
        peer_class: Py<PyAny>,
        stream_class: Py<PyAny>,
        handler_budget_ms: u64,
        expose_errors: bool,
        accept: Option<&str>,
        dial: Option<&str>,
        protocols: Vec<String>,
        zeebe_compression: &str,
    ) -> PyResult<NodeCore> {
        let py = engine.py();
        let (protocol, links) = limits::from_dict(limits)?;
        let handler_bytes_max = protocol.handler_bytes_max;
        let settings = NodeSettings {
            cluster: cluster.clone(),
            node_id: node_id.clone(),
            advertise,
            roles,
            limits: protocol,
            tls: material.map(|material| material.get().inner.clone()),
            accept: accept.map(|name| accepted(py, name)).transpose()?,
            dial: dial.map(|name| dialling(py, name)).transpose()?,
            links,
            zeebe: zeebe(py, &protocols, zeebe_compression)?,
        };
        let entry = NodeEntry {
            routes: Routes::new(Ambient::here(py)?),
            idle: Vec::new(),
            counters: Counters::default(),
            peer_class,
            stream_class,
            handler_budget_ns: handler_budget_ms.saturating_mul(1_000_000),
            node_id: node_id.clone(),
            handler_bytes_max,
            expose_errors,
            members_changed: None,
            draining: Vec::new(),
            early: None,
            on_early_message: None,
            for_handlers: Vec::new(),
            watching: Vec::new(),
            peer_changes: 0,
            is_leaving: false,
            drained: false,
        };
        let mut core = engine.get().lock(py)?;
        let opened = core.engine.open_node(settings);
        let key = opened.map_err(|failure| errors::failure(py, &failure, None))?;
        if let Some(value) = core.engine.node_value(key) {
            value.set(entry);
        }
        let grpc = Arc::<ztransport_grpc::Server>::default();
        if protocols.iter().any(|name| name == PROTOCOLS[2]) {
            core.engine.take_guests(key, Arc::clone(&grpc) as _);
        }
        Ok(NodeCore {
            engine: engine.clone().unbind(),
            key,
            cluster,
            node_id,
            grpc,
        })
    }

    #[getter]
    fn engine(&self, py: Python<'_>) -> Py<Engine> {
        self.engine.clone_ref(py)
    }

    #[getter]
    fn cluster(&self) -> &str {
        &self.cluster
    }

    #[getter]
    fn node_id(&self) -> &str {
        &self.node_id
    }

    /// The address others are told, and whether Zeebe's protocol is taken there.
    fn _advertised(&self, py: Python<'_>) -> PyResult<(String, bool)> {
        let core = self.engine.get().lock(py)?;
        let told = core.engine.advertised(self.key);
        let told = told.map(|(address, zeebe)| (address.to_owned(), zeebe));
        drop(core);
        told.ok_or_else(|| errors::closed(py, "node"))
    }

    /// Listens and returns the address that was bound.
    fn _listen(&self, py: Python<'_>, address: &str) -> PyResult<String> {
        let mut core = self.engine.get().lock(py)?;
        let bound = core.engine.listen(self.key, address);
        drop(core);
        bound.map_err(|failure| errors::failure(py, &failure, None))
    }

    /// Begins to dial and returns the peer; a pooled one may be up already.
    #[pyo3(signature = (address, pooled, protocol, server_name=None, pool=""))]
    fn _dial(
        &self,
        py: Python<'_>,
        address: &str,
        pooled: bool,
        protocol: &str,
        server_name: Option<&str>,
        pool: &str,
    ) -> PyResult<Py<Link>> {
        let engine = self.engine.bind(py);
        let protocol = dialled_protocol(py, protocol)?;
        let mut core = engine.get().lock(py)?;
        let options = DialOptions {
            is_pooled: pooled,
            pool,
            protocol,
            server_name,
        };
        let dialled = core.engine.connect(self.key, address, &options);
        let known = dialled.as_ref().ok().and_then(|peer| core.peer(*peer));
        if let Some(link) = known.and_then(|entry| entry.held.link(py)) {
            return Ok(link);
        }
        engine.get().finish(py, core)?;
        let peer = dialled.map_err(|failure| errors::failure(py, &failure, None))?;
        let link = new_link(engine, peer, self.key)?;
        let held = match pooled {
            true => Held::Here(link.clone_ref(py)),
            false => Held::by_user(link.bind(py))?,
        };
        let mut core = engine.get().lock(py)?;
        link.get().learn(core.engine.peer_info(peer));
        core.keep_peer(peer, PeerEntry::new(held, self.key));
        Ok(link)
    }

    /// Sets a subject's handler.
    fn _handle(
        &self,
        py: Python<'_>,
        subject: String,
        function: Py<PyAny>,
        is_async: bool,
    ) -> PyResult<()> {
        self.change(py, |routes| routes.set(subject, function, is_async))
            .map(drop)
    }

    /// Sets the handler of all subjects that begin with `prefix`.
    fn _handle_prefix(
        &self,
        py: Python<'_>,
        prefix: String,
        function: Py<PyAny>,
        is_async: bool,
    ) -> PyResult<()> {
        self.change(py, |routes| routes.set_prefix(prefix, function, is_async))
            .map(drop)
    }

    /// Sets a subject's stream handler.
    fn _handle_stream(&self, py: Python<'_>, subject: String, function: Py<PyAny>) -> PyResult<()> {
        self.grpc.set_stream(&subject, true);
        self.change(py, |routes| routes.set_stream(subject, function))
            .map(drop)
    }

    /// Sets what takes calls for which there is no handler yet; none when all are set.
    fn _handle_early(&self, py: Python<'_>, function: Option<Py<PyAny>>) -> PyResult<()> {
        let mut core = self.engine.get().lock(py)?;
        let former = core.node(self.key).map(|node| {
            let early = function.map(|function| node.routes.handler(function, true));
            std::mem::replace(&mut node.early, early)
        });
        drop(core);
        drop(former);
        Ok(())
    }

    /// Keeps one-way messages that have no handler yet, and calls `tell` for each; none ends that.
    fn _keep_early(&self, py: Python<'_>, mut tell: Option<Py<PyAny>>) -> PyResult<()> {
        if let Some(node) = self.engine.get().lock(py)?.node(self.key) {
            std::mem::swap(&mut node.on_early_message, &mut tell);
        }
        self.tell_handlers(py)
    }

    /// What to wait for until handlers come or go; none if the node takes nothing new.
    fn _handlers_changed(&self, py: Python<'_>) -> PyResult<Option<Py<Waiter>>> {
        self.park(py, |node| {
            (!node.is_leaving).then_some(&mut node.for_handlers)
        })
    }

    /// The function that answers on a subject, or serves streams there.
    fn _handler(
        &self,
        py: Python<'_>,
        subject: &str,
        streams: bool,
    ) -> PyResult<Option<Py<PyAny>>> {
        let mut core = self.engine.get().lock(py)?;
        let node = core.node(self.key);
        Ok(node.and_then(|node| node.routes.function(py, subject, streams)))
    }

    /// Whether any handler is for subjects that begin with `prefix`.
    fn _serves(&self, py: Python<'_>, prefix: &str) -> PyResult<bool> {
        let mut core = self.engine.get().lock(py)?;
        let node = core.node(self.key);
        Ok(node.is_some_and(|node| node.routes.serves(prefix)))
    }

    /// Takes a handler away; `False` if there is none.
    fn _remove_handler(&self, py: Python<'_>, subject: &str) -> PyResult<bool> {
        self.change(py, |routes| routes.remove(subject))
            .map(|old| old.is_some())
    }

    fn _remove_prefix_handler(&self, py: Python<'_>, prefix: &str) -> PyResult<bool> {
        self.change(py, |routes| routes.remove_prefix(prefix))
            .map(|old| old.is_some())
    }

    fn _remove_stream_handler(&self, py: Python<'_>, subject: &str) -> PyResult<bool> {
        self.grpc.set_stream(subject, false);
        self.change(py, |routes| routes.remove_stream(subject))
            .map(|old| old.is_some())
    }

    /// The peers that are connected, both ways.
    fn _peers(&self, py: Python<'_>) -> PyResult<Vec<Py<Link>>> {
        let mut core = self.engine.get().lock(py)?;
        let peers = core.engine.peers(self.key).into_iter();
        let links = peers.filter_map(|peer| core.peer(peer)?.held.link(py));
        Ok(links.filter(|link| link.get().is_up()).collect())
    }

    /// What to wait for until a peer comes or goes.
    fn _peers_changed(&self, py: Python<'_>) -> PyResult<Py<Waiter>> {
        let waiter = self.park(py, |node| Some(&mut node.watching))?;
        waiter.ok_or_else(|| errors::closed(py, "node"))
    }

    /// How often peers have come and gone.
    fn _peer_changes(&self, py: Python<'_>) -> PyResult<u64> {
        let mut core = self.engine.get().lock(py)?;
        Ok(core.node(self.key).map_or(0, |node| node.peer_changes))
    }

    /// Gives a subject's one-way messages to an inbox.
    fn _subscribe(&self, py: Python<'_>, subject: &str, inbox: Py<Inbox>) -> PyResult<()> {
        let mut core = self.engine.get().lock(py)?;
        let node = core.node(self.key);
        let added = node.map(|node| node.routes.subscribe(subject, inbox));
        drop(core);
        self.engine.get().generation.fetch_add(1, Ordering::Relaxed);
        match added {
            Some(true) => self.tell_handlers(py),
            Some(false) => {
                let text = format!("{subject:?} has a subscriber: close that one first");
                Err(errors::configuration(py, &text))
            }
            None => Err(errors::closed(py, "node")),
        }
    }

    /// Takes nothing new and finishes what runs.
    fn _drain(&self, py: Python<'_>) -> PyResult<()> {
        self.tell_handlers(py)?;
        let mut core = self.engine.get().lock(py)?;
        if let Some(node) = core.node(self.key) {
            node.is_leaving = true;
        }
        core.engine.drain_node(self.key);
        self.engine.get().finish(py, core)
    }

    /// What to wait for until the drain is over; none if it is.
    fn _drained(&self, py: Python<'_>) -> PyResult<Option<Py<Waiter>>> {
        self.park(py, |node| (!node.drained).then_some(&mut node.draining))
    }

    /// Cuts everything; what still waits fails in the next turn.
    fn _close(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.engine.get().lock(py)?;
        let Some(mut entry) = core.engine.close_node(self.key).take::<NodeEntry>() else {
            return Ok(());
        };
        let watching = core.waiters.take_signals(&mut entry.watching);
        drop(core);
        self.engine.get().resume_all(py, watching)?;
        for inbox in entry.routes.inboxes() {
            inbox.get().end(py)?;
        }
        for (_, worker) in &entry.idle {
            worker.get().cancel(py)?;
        }
        self.engine.get().generation.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Takes other keys and trust; returns how many connections that ended.
    fn _publish_tls(&self, py: Python<'_>, material: &Bound<'_, Material>) -> PyResult<usize> {
        let mut core = self.engine.get().lock(py)?;
        let material = material.get().inner.clone();
        let published = core.engine.reload_tls(self.key, material);
        self.engine.get().finish(py, core)?;
        published.map_err(|failure| errors::failure(py, &failure, None))
    }

    /// Counts keys and trust that could not be taken.
    fn _count_tls_failure(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.engine.get().lock(py)?;
        if let Some(node) = core.node(self.key) {
            node.counters.tls_reload_failures += 1;
        }
        Ok(())
    }

    /// Counters since the node was opened.
    fn statistics(&self, py: Python<'_>) -> PyResult<NodeStatistics> {
        let mut core = self.engine.get().lock(py)?;
        let counted = core.engine.node_statistics(self.key);
        let own = core.node(self.key);
        let both = counted
            .zip(own)
            .map(|(counted, own)| NodeStatistics::new(counted, &own.counters));
        drop(core);
        both.ok_or_else(|| errors::closed(py, "node"))
    }
}

impl NodeCore {
    /// Changes the routes. What was replaced is returned, to be dropped when the engine is free.
    fn change<T>(&self, py: Python<'_>, change: impl FnOnce(&mut Routes) -> T) -> PyResult<T> {
        let mut core = self.engine.get().lock(py)?;
        let replaced = core.node(self.key).map(|node| change(&mut node.routes));
        drop(core);
        self.engine.get().generation.fetch_add(1, Ordering::Relaxed);
        self.tell_handlers(py)?;
        replaced.ok_or_else(|| errors::closed(py, "node"))
    }

    /// Handlers have changed, or will not any more: who waits for that goes on.
    fn tell_handlers(&self, py: Python<'_>) -> PyResult<()> {
        let mut guard = self.engine.get().lock(py)?;
        let core = &mut *guard;
        if !core.early.is_empty() {
            core.is_early_due = true;
            core.engine.wake();
        }
        let Some(node) = NodeEntry::of(&mut core.engine, self.key) else {
            return Ok(());
        };
        let waiting = core.waiters.take_signals(&mut node.for_handlers);
        drop(guard);
        self.engine.get().resume_all(py, waiting)
    }

    /// Parks a task in one of the node's lists; none if the node is closed or has no such list.
    fn park(
        &self,
        py: Python<'_>,
        list: impl FnOnce(&mut NodeEntry) -> Option<&mut Vec<u64>>,
    ) -> PyResult<Option<Py<Waiter>>> {
        let engine = self.engine.bind(py);
        let sleeper = engine.get().host(py).sleeper(py)?;
        let mut guard = engine.get().lock(py)?;
        let core = &mut *guard;
        let Some(list) = NodeEntry::of(&mut core.engine, self.key).and_then(list) else {
            return Ok(None);
        };
        // Who has given up is gone from the table, and needs no room here.
        list.retain(|token| core.waiters.get(*token).is_some());
        let waiter = core.waiters.park(engine, sleeper)?;
        list.push(waiter.get().token());
        Ok(Some(waiter))
    }
}

const PROTOCOLS: [&str; 3] = ["zt/1", "zeebe", "grpc"];

fn zeebe(py: Python<'_>, protocols: &[String], compression: &str) -> PyResult<ZeebeSettings> {
    let is_known = |name: &String| PROTOCOLS.contains(&name.as_str());
    if !protocols.iter().all(is_known) || !protocols.iter().any(|name| name == PROTOCOLS[0]) {
        let text = format!(
            "protocols hold \"zt/1\" and may hold \"zeebe\" and \"grpc\", not {protocols:?}"
        );
        return Err(errors::configuration(py, &text));
    }
    let compression = match compression {
        "none" => Compression::None,
        "gzip" => Compression::Gzip,
        "snappy" => Compression::Snappy,
        other => {
            let text = format!("zeebe_compression is none, gzip or snappy, not {other:?}");
            return Err(errors::configuration(py, &text));
        }
    };
    Ok(ZeebeSettings {
        is_accepted: protocols.iter().any(|name| name == PROTOCOLS[1]),
        compression,
    })
}

fn accepted(py: Python<'_>, name: &str) -> PyResult<Accept> {
    match name {
        "plaintext" => Ok(Accept::Plaintext),
        "permissive" => Ok(Accept::Permissive),
        "tls" => Ok(Accept::Tls),
        other => {
            let text = format!("accept is plaintext, permissive or tls, not {other:?}");
            Err(errors::configuration(py, &text))
        }
    }
}

fn dialling(py: Python<'_>, name: &str) -> PyResult<Dialling> {
    match name {
        "plaintext" => Ok(Dialling::Plaintext),
        "tls" => Ok(Dialling::Tls),
        other => {
            let text = format!("dial is plaintext or tls, not {other:?}");
            Err(errors::configuration(py, &text))
        }
    }
}

fn dialled_protocol(py: Python<'_>, name: &str) -> PyResult<Protocol> {
    match name {
        "zt/1" => Ok(Protocol::Zt),
        "zeebe" => Ok(Protocol::Zeebe),
        other => {
            let text = format!("a protocol is \"zt/1\" or \"zeebe\", not {other:?}");
            Err(errors::configuration(py, &text))
        }
    }
}
