//! Handles the engine's peer events: connects, disconnects, failed dials and name lookups.

use std::mem::take;

use pyo3::prelude::*;
use ztransport_engine::{
    ConnectionKey, Failure, FailureKind, GOSSIP_SUBJECT, NodeKey, PeerEvent, PeerInfo, PeerKey,
    Value,
};
use ztransport_proto::fault::Retry;

use crate::cluster;
use crate::dispatch::{long_waits, order, streams};
use crate::errors;
use crate::group::tally::Tally;
use crate::handlers::pool;
use crate::peer::departed;
use crate::peer::entry::{HandleRef, PeerEntry, new_peer_handle};
use crate::peer::handle::{PeerHandle, PeerRef};
use crate::runtime::core::Engine;
use crate::runtime::waiters::{Entry, results_list};
use crate::stream::table::ConnectionEntry;

/// Handles one event about a peer or its node.
pub(crate) fn handle(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    node: NodeKey,
    event: PeerEvent,
    info: &mut Option<Box<PeerInfo>>,
) -> PyResult<()> {
    let py = engine.py();
    let peer_ref = |name| PeerRef {
        engine: engine.clone().unbind(),
        peer,
        node,
        name,
    };
    match event {
        PeerEvent::Accepted => accepted(engine, peer, node, info.take(), false),
        PeerEvent::StandIn => stand_in(engine, peer, node),
        PeerEvent::Up => up(engine, peer, info.take()),
        PeerEvent::Ended {
            connection,
            error,
            value,
        } => {
            (engine.get()).with(py, |core| core.detach_answered(py, node))?;
            ended(engine, peer, connection, error.as_ref(), value)
        }
        PeerEvent::LongWait { subject, limit } => long_waits::report(engine, peer, &subject, limit),
        PeerEvent::SendReady => wake_senders(engine, peer),
        PeerEvent::GoingAway => going_away(engine, peer),
        PeerEvent::Aborted {
            connection,
            stream,
            error,
        } => streams::abort(engine, connection, stream, &error),
        PeerEvent::ConnectFailed { error, value } => dial_failed(engine, node, peer, &error, value),
        PeerEvent::Failed {
            token,
            retry,
            error,
        } => {
            let raised = errors::failure(py, &error, Some(retry));
            complete(engine, token, Err(raised))
        }
        PeerEvent::Down {
            error,
            gone: Some(value),
            ..
        } => gone(engine, peer, true, error.as_ref(), value),
        PeerEvent::Down {
            error,
            gone: None,
            next_ms,
        } => lost(engine, peer, error.as_ref(), next_ms),
        PeerEvent::RedialFailed { error, next_ms } => {
            redial_failed(engine, peer, &error, next_ms)?;
            departed::close_if_unused(engine, peer)
        }
        PeerEvent::Resolve { host, port } => look_up(engine, peer_ref(None), host, port),
        PeerEvent::ResolveSeed { host, port } => {
            look_up(engine, peer_ref(Some(host.clone())), host, port)
        }
        PeerEvent::Members => cluster::changed(engine, node),
        PeerEvent::Stranded { group } => stranded(engine, node, group),
        PeerEvent::Drained => drained(engine, node),
        PeerEvent::Misdirected {
            subject,
            count,
            sender,
        } => {
            (engine.get()).with_node(py, node, |node| node.counters.unroutable += count)?;
            (engine.get().backend()).log(py, "misdirected", (subject, sender))
        }
        other => log_only(engine, node, other),
    }
}

/// Handles the events that change nothing, and are only logged.
fn log_only(engine: &Bound<'_, Engine>, node: NodeKey, event: PeerEvent) -> PyResult<()> {
    let py = engine.py();
    match event {
        PeerEvent::Undelivered {
            subject,
            count,
            error,
        } => {
            let arguments = (subject, count, error.to_string());
            engine.get().backend().log(py, "undelivered", arguments)
        }
        PeerEvent::Unconfirmed { count, error } => {
            let reason = error.to_string();
            let arguments = (name_of(engine, node)?, count, reason);
            engine.get().backend().log(py, "unconfirmed", arguments)
        }
        PeerEvent::Refused { error } => {
            let raised = errors::failure(py, &error, Some(Retry::NotStarted));
            let arguments = (name_of(engine, node)?, raised.into_value(py));
            engine.get().backend().log(py, "refused", arguments)
        }
        PeerEvent::GossipIgnored { sender } => {
            (engine.get().backend()).log(py, "untaken", (GOSSIP_SUBJECT, sender))
        }
        PeerEvent::LoopBlocked { milliseconds } => {
            let arguments = (name_of(engine, node)?, milliseconds);
            engine.get().backend().log(py, "loop_blocked", arguments)
        }
        _ => Ok(()),
    }
}

/// Logs that a peer has connected or disconnected, and wakes the tasks in `Node.peers_changed`.
/// `event` names the method of the Python `Log` to call.
fn report(
    engine: &Bound<'_, Engine>,
    node: NodeKey,
    peer_handle: Option<&Py<PeerHandle>>,
    event: &str,
    error: Option<&Failure>,
) -> PyResult<()> {
    let Some((node_id, description)) = wake_peer_waiters(engine, node, peer_handle)? else {
        return Ok(());
    };
    let arguments = (node_id, description, error.map(Failure::cause));
    engine.get().backend().log(engine.py(), event, arguments)
}

/// Returns a node's id for the log; `None` if the node is closed.
fn name_of(engine: &Bound<'_, Engine>, node: NodeKey) -> PyResult<Option<String>> {
    engine
        .get()
        .with_node(engine.py(), node, |entry| entry.node_id.clone())
}

/// Wakes the tasks that wait for a peer to connect or disconnect. Returns the node's id and the
/// peer's description for the log, if both still exist.
fn wake_peer_waiters(
    engine: &Bound<'_, Engine>,
    node: NodeKey,
    peer_handle: Option<&Py<PeerHandle>>,
) -> PyResult<Option<(String, Option<String>)>> {
    let node_id = engine.get().with(engine.py(), |core| {
        let node = core.node(node)?;
        node.peer_changes += 1;
        let (node_id, peer_waiters) = (node.node_id.clone(), take(&mut node.peer_waiters));
        core.wake(peer_waiters);
        Some(node_id)
    })?;
    Ok(node_id.zip(peer_handle.map(|peer_handle| peer_handle.get().describe())))
}

/// Asks the event loop to resolve a host name. It reports the result to `PeerRef::resolved`.
fn look_up(engine: &Bound<'_, Engine>, peer_ref: PeerRef, host: String, port: u16) -> PyResult<()> {
    let py = engine.py();
    let resolve = engine.get().backend().resolve.bind(py);
    resolve.call1((peer_ref, host, port)).map(drop)
}

fn accepted(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    node: NodeKey,
    info: Option<Box<PeerInfo>>,
    is_stand_in: bool,
) -> PyResult<()> {
    // The event is dropped if the node has closed since another thread deferred the event to the
    // event loop.
    if name_of(engine, node)?.is_none() {
        return Ok(());
    }
    let id = node_id(info.as_deref());
    let peer_handle = new_peer_handle(engine, peer, node)?;
    peer_handle.get().set_info(info.map(|info| *info));
    peer_handle.get().set_up(true);
    let handle_ref = HandleRef::Strong(peer_handle.clone_ref(engine.py()));
    let entry = PeerEntry {
        is_stand_in,
        ..PeerEntry::new(handle_ref, node)
    };
    let is_listed = engine.get().with(engine.py(), |core| {
        core.keep_peer(peer, entry);
        core.count_peer(peer, &id)
    })?;
    match is_listed {
        true => report(engine, node, Some(&peer_handle), "came", None),
        false => Ok(()),
    }
}

fn node_id(info: Option<&PeerInfo>) -> String {
    info.map(|info| info.node_id.clone()).unwrap_or_default()
}

/// Gives an accepted connection for gossip a handle, unless it has one or has ended.
fn stand_in(engine: &Bound<'_, Engine>, peer: PeerKey, node: NodeKey) -> PyResult<()> {
    let info = engine.get().with(engine.py(), |core| {
        let is_new = core.peer(peer).is_none() && core.engine.check_peer(peer).is_ok();
        core.engine.peer_info(peer).filter(|_| is_new)
    })?;
    match info {
        Some(info) => accepted(engine, peer, node, Some(Box::new(info)), true),
        None => Ok(()),
    }
}

/// Stops listing a peer if it is a stand-in, whose connection may outlast either node's drain.
fn withdraw_stand_in(engine: &Bound<'_, Engine>, peer: PeerKey) -> PyResult<()> {
    let was_listed = engine.get().with(engine.py(), |core| {
        core.peer(peer).is_some_and(|entry| entry.is_stand_in) && core.uncount_peer(peer)
    })?;
    match find_peer(engine, peer)?.filter(|_| was_listed) {
        Some((peer_handle, node)) => report(engine, node, peer_handle.as_ref(), "left", None),
        None => Ok(()),
    }
}

fn up(engine: &Bound<'_, Engine>, peer: PeerKey, info: Option<Box<PeerInfo>>) -> PyResult<()> {
    let Some((peer_handle, node)) = find_peer(engine, peer)? else {
        return Ok(());
    };
    let id = node_id(info.as_deref());
    let was_up = peer_handle.as_ref().is_some_and(|peer_handle| {
        peer_handle.get().set_info(info.map(|info| *info));
        peer_handle.get().set_up(true)
    });
    engine.get().with(engine.py(), |core| {
        core.count_peer(peer, &id);
        let opening = core.peer(peer).map(|entry| {
            // After a reconnect, forget that the peer had left the cluster: its address may now
            // belong to another node, or to a member that has rejoined.
            entry.has_left_cluster &= was_up;
            take(&mut entry.opening)
        });
        core.wake(opening.unwrap_or_default());
    })?;
    if !was_up {
        report(engine, node, peer_handle.as_ref(), "came", None)?;
    }
    wake_senders(engine, peer)
}

/// Handles the end of a connection: fails its streams, and cancels the handlers of its requests.
fn ended(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    connection: ConnectionKey,
    error: Option<&Failure>,
    mut value: Value,
) -> PyResult<()> {
    if let Some(mut entry) = value.take::<ConnectionEntry>() {
        streams::lose_all(engine, connection, &mut entry, error)?;
    }
    if error.is_some_and(|error| *error.kind() == FailureKind::Closed) {
        order::deliver_closed(engine, connection)?;
    } else {
        engine.get().with(engine.py(), |core| {
            core.workers().backlog.last_ended = Some((peer, connection));
        })?;
    }
    pool::cancel_all(engine, connection)
}

/// Returns a peer's handle and node; `None` if the peer is gone. The handle is `None` if the
/// application has dropped it.
fn find_peer(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
) -> PyResult<Option<(Option<Py<PeerHandle>>, NodeKey)>> {
    let py = engine.py();
    engine.get().with(py, |core| {
        core.peer(peer)
            .map(|entry| (entry.handle_ref.upgrade(py), entry.node))
    })
}

/// Handles the loss of a peer's connection when the peer will be redialled.
fn lost(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    error: Option<&Failure>,
    next_ms: Option<u64>,
) -> PyResult<()> {
    let py = engine.py();
    let Some((peer_handle, node)) = find_peer(engine, peer)? else {
        return Ok(());
    };
    if let Some(peer_handle) = &peer_handle {
        peer_handle.get().set_down(next_ms.is_none());
    }
    engine.get().with(py, |core| core.uncount_peer(peer))?;
    if let Some((node_id, description)) = wake_peer_waiters(engine, node, peer_handle.as_ref())?
        && needs_peers(engine, node)?
    {
        let is_shutdown_routine = peer_handle
            .is_some_and(|handle| handle.get().is_grpc_server() || handle.get().is_unpooled());
        let is_planned = error.is_some_and(|error| {
            error.is_replacement()
                || (is_shutdown_routine && *error.kind() == FailureKind::ShuttingDown)
        });
        let arguments = (
            node_id,
            description,
            error.map(Failure::cause),
            next_ms,
            is_planned,
        );
        engine.get().backend().log(py, "lost", arguments)?;
    }
    wake_senders(engine, peer)
}

/// Whether a node would miss a peer that is lost. One that drains without handlers would not, and
/// its peers often shut down with it.
fn needs_peers(engine: &Bound<'_, Engine>, node: NodeKey) -> PyResult<bool> {
    engine.get().with(engine.py(), |core| {
        !core.is_stopping(node) || core.node(node).is_some_and(|node| node.handlers > 0)
    })
}

/// Handles a failed attempt to redial a peer.
fn redial_failed(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    error: &Failure,
    next_ms: u64,
) -> PyResult<()> {
    let py = engine.py();
    let Some((Some(peer_handle), node)) = find_peer(engine, peer)? else {
        return Ok(());
    };
    peer_handle.get().note_failed_dial();
    if !needs_peers(engine, node)? {
        return Ok(());
    }
    let arguments = (
        name_of(engine, node)?,
        peer_handle.get().describe(),
        error.cause(),
        next_ms,
    );
    engine.get().backend().log(py, "unreached", arguments)
}

/// Handles the failure of a peer's first dial. A peer that gossip has dialled has no entry, and no
/// caller who would get the error, so that goes to the log.
fn dial_failed(
    engine: &Bound<'_, Engine>,
    node: NodeKey,
    peer: PeerKey,
    error: &Failure,
    mut value: Value,
) -> PyResult<()> {
    if value.get_mut::<PeerEntry>().is_some() {
        return gone(engine, peer, false, Some(error), value);
    }
    let py = engine.py();
    let raised = errors::failure(py, error, Some(Retry::NotStarted));
    let arguments = (name_of(engine, node)?, raised.into_value(py));
    engine
        .get()
        .backend()
        .log(py, "gossip_dial_failed", arguments)
}

/// Handles the permanent end of a peer, and wakes all tasks that wait on it. `was_connected` is
/// false if its first dial has failed.
fn gone(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    was_connected: bool,
    error: Option<&Failure>,
    mut value: Value,
) -> PyResult<()> {
    let py = engine.py();
    let Some(mut entry) = value.take::<PeerEntry>() else {
        return Ok(());
    };
    let mut is_reported = was_connected && !entry.is_stand_in;
    let opening: Vec<_> = engine.get().with(py, |core| {
        if let Some((node, id)) = core.node(entry.node).zip(entry.counted_as.as_ref()) {
            is_reported |= node.listing.remove(id, entry.is_stand_in.then_some(peer));
        }
        let tokens = entry.opening.iter();
        tokens
            .filter_map(|token| core.waiters.take_signal(*token))
            .collect()
    })?;
    let peer_handle = entry.handle_ref.upgrade(py);
    if let Some(peer_handle) = &peer_handle {
        peer_handle.get().set_up(false);
        peer_handle.get().set_gone(error);
        for waiter in opening {
            let raised = peer_handle.get().gone_error(py);
            waiter.get().resume(py, Err(raised))?;
        }
    }
    if is_reported {
        report(engine, entry.node, peer_handle.as_ref(), "left", error)?;
    }
    fail_senders(engine, peer)?;
    let waiters = take(&mut entry.closing);
    let wake =
        |engine: &Bound<'_, Engine>| (engine.get()).with(engine.py(), |core| core.wake(waiters));
    match (engine.get()).with(py, |core| core.workers().backlog.last_ended.take())? {
        Some((owner, connection)) if owner == peer => order::in_order(engine, connection, wake),
        _ => wake(engine),
    }
}

/// Handles a GOAWAY, before the faults that follow it. A peer that gets a successor stays in use.
pub(crate) fn goaway(engine: &Bound<'_, Engine>, peer: PeerKey) -> PyResult<()> {
    let checked = (engine.get()).with(engine.py(), |core| core.engine.check_peer(peer))?;
    checked.or_else(|_| going_away(engine, peer))
}

/// Handles a peer that takes no new calls again, but still finishes running ones.
fn going_away(engine: &Bound<'_, Engine>, peer: PeerKey) -> PyResult<()> {
    if let Some((Some(peer_handle), _)) = find_peer(engine, peer)? {
        peer_handle.get().retire(engine.py())?;
    }
    withdraw_stand_in(engine, peer)?;
    fail_senders(engine, peer)
}

/// Wakes all tasks that wait to send to a peer which refuses them for good.
fn fail_senders(engine: &Bound<'_, Engine>, peer: PeerKey) -> PyResult<()> {
    engine.get().with(engine.py(), |core| {
        let tokens = core.senders.close_peer(peer);
        core.wake(tokens);
    })
}

/// Wakes the tasks that wait to send to a peer, so that they try again.
fn wake_senders(engine: &Bound<'_, Engine>, peer: PeerKey) -> PyResult<()> {
    engine.get().with(engine.py(), |core| {
        let tokens = core.senders.release_peer(peer);
        core.wake(tokens);
    })
}

/// Asks a group to choose other peers for forwarded messages whose peer has ended before they were
/// sent. They are lost if the group has closed.
fn stranded(engine: &Bound<'_, Engine>, node: NodeKey, group: u32) -> PyResult<()> {
    let py = engine.py();
    let reroute = engine.get().with(py, |core| {
        let found = core.node(node).and_then(|node| node.groups.get(&group));
        let reroute = found.map(|reroute| reroute.clone_ref(py));
        if reroute.is_none() {
            core.engine.drop_stranded(group);
        }
        reroute
    })?;
    reroute.map_or(Ok(()), |reroute| reroute.call0(py).map(drop))
}

fn drained(engine: &Bound<'_, Engine>, node: NodeKey) -> PyResult<()> {
    for peer in (engine.get()).with(engine.py(), |core| core.engine.peers(node))? {
        withdraw_stand_in(engine, peer)?;
    }
    engine.get().with(engine.py(), |core| {
        core.update_drain(node, |entry| entry.drained = true);
    })
}

/// Completes the request with this token. The outcome is dropped if its caller has given up.
#[inline]
pub(crate) fn complete(
    engine: &Bound<'_, Engine>,
    token: u64,
    outcome: PyResult<Py<PyAny>>,
) -> PyResult<()> {
    let py = engine.py();
    let taken = engine.get().with(py, |core| core.waiters.take(token))?;
    match taken {
        Some(Entry::Call { waiter, .. }) => waiter.get().resume(py, outcome),
        Some(Entry::Tallied {
            tally, position, ..
        }) => Tally::complete(tally.bind(py).cast()?, position, outcome),
        Some(Entry::Part {
            batch, position, ..
        }) => {
            let result = outcome.unwrap_or_else(|error| error.into_value(py).into_any());
            let done = engine.get().with(py, |core| {
                core.waiters.complete_part(batch, position, result)
            })?;
            let Some((waiter, results)) = done else {
                return Ok(());
            };
            waiter.get().resume(py, results_list(py, results))
        }
        _ => Ok(()),
    }
}
