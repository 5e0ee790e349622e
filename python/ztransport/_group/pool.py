"""The connections of a group: dialling, probing, and reporting to the balancer."""

from __future__ import annotations

import asyncio
import itertools
import math
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from ztransport._errors import (
    Closed,
    ConnectFailed,
    ConnectionLost,
    DeadlineExceeded,
    Error,
)
from ztransport._group import health, verdicts
from ztransport._group.replica import Replica, described
from ztransport._group.retries import RetryBudget
from ztransport._ztransport import CallCounts, Notifier

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping

    from ztransport._base.types import Metadata
    from ztransport._core.node import Node
    from ztransport._core.peer import Peer
    from ztransport._group.replica import Target
    from ztransport._ztransport import Tally
    from ztransport.config import GroupProtocol

LASTING_SECONDS: Final = 1.0
"""A connection that lasts longer than this resets the backoff between dials."""

RESTART_SECONDS: Final = 5.0
RESTART_PAUSE_SECONDS: Final = 0.1
"""For how long an outage may be a restart, and the pause between dials meanwhile if calls wait."""

WIDEN_PAUSE_SECONDS: Final = 1.0
"""The pause after a failed dial of a further connection to a replica."""

PROBE_SUBJECT: Final = "zt/probe"
"""The subject of a liveness probe. Any node whose event loop runs replies, if only with
`NoHandler`. rust/py/src/dispatch/turn.rs has the same constant.
"""

PROBE_PAYLOAD: Final = b"\1"
"""An empty probe would get `NoHandler` from current nodes too, which counts as a fault."""

PROBE_SECONDS: Final = 1.0

REPLY_SECONDS: Final = 1.0
"""The most time that a wait for peers leaves for the reply, like the engine's `give_up_early`."""

POLL_SECONDS: Final = 0.02
"""The interval of checks for the end of streams and forwarded calls, which no event reports."""

STOP_SECONDS: Final = 1.0
"""How long closing waits for the pool's tasks, which normally end in the next loop iteration."""

_numbers: Final = itertools.count(1)


class Tasks:
    """Background tasks that end by themselves, and a way to wait for that on any backend."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._count = 0
        self._ended = Notifier(node.engine)

    def start(self, function: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        """Start a task, which must raise nothing but the `Closed` of a wait."""

        async def run() -> None:
            try:
                with suppress(Closed):
                    await function(*arguments)
            finally:
                self._count -= 1
                if self._count == 0:
                    self._ended.notify()

        self._count += 1
        self._node._begin(run)

    async def join(self, seconds: float) -> None:
        """Wait until all have ended, for at most ``seconds``, even if this task is cancelled."""
        if self._count:
            await outlast(self._node, self._ended, seconds)


class Pool(verdicts.ReplicaSet):
    """Keeps one connection to each replica of a group.

    It does not use the node's pooled connections, which hold calls back while they reconnect. An
    unpooled connection also closes with its last reference, so one that is dropped here first
    serves its running calls and streams to their end.

    The pool owns every wait of its group: `close` ends them all, and `wait` then raises.

    The extension's `Router` reads ``counts``, ``is_closing`` and ``is_closed`` by name, which mypy
    cannot see.
    """

    def __init__(self, node: Node, name: str, protocol: GroupProtocol = "zt/1") -> None:
        name = _unused(name, {pool.name for pool in pools_of(node)})
        super().__init__(node, name, Notifier(node.engine), is_grpc=protocol == "grpc")
        self.protocol: GroupProtocol = protocol
        self.number = next(_numbers)
        """The number by which the engine finds this group, to reroute a forwarded message."""
        self.check_metadata: Callable[[], Metadata | None] = lambda: None
        """Returns the metadata for a health check."""
        self.connections_max = 1
        """The most connections to one replica that `widen` opens, the first one included."""
        self.counts = CallCounts()
        """Counts the group's running calls, and all calls that earn retry budget.

        Threads change the counts without the loop's lock, so use its methods, and never ``+=``.
        """
        self.budget = RetryBudget(self.counts, self.now())
        self.tasks = Tasks(node)
        self.cancelled: list[Callable[[], None]] = []
        """The functions that restart the tasks which the program has cancelled."""
        self.source_error = ""
        self.is_fixed = False
        """Whether the source is a list of addresses, so that no other replica will appear."""
        self.has_had_replicas = False
        self.waiting_calls = 0
        """The forwards and quorums that wait for a connection, and so shorten `_pause`."""
        self.is_closing = False
        """Whether new calls are refused. Running ones continue until `is_closed`."""
        self.is_closed = False
        self._closed = Notifier(node.engine)
        self._waits: dict[object, Notifier | Tally] = {}
        self._peers: WeakSet[Peer] = WeakSet()
        self._checked: list[Peer] = []
        """The connection of each probe or health check that is outstanding."""
        node._memberships.add(self)

    def keep_running(
        self, function: Callable[..., Awaitable[None]], *arguments: Any, is_joined: bool = True
    ) -> None:
        """Start a task that the group cannot do without. Closing waits for it if ``is_joined``.

        An asyncio program may cancel all tasks, wait for them to end, and still make calls. So the
        task does end, and starts again when the group is next used.
        """

        async def run() -> None:
            try:
                await function(*arguments)
            except asyncio.CancelledError:
                if not self.is_closed:
                    restart = partial(self.keep_running, function, *arguments, is_joined=is_joined)
                    self.cancelled.append(restart)
                    # Wait until the cancelled calls have ended, or they would restart this task.
                    asyncio.get_running_loop().call_later(POLL_SECONDS, self._resume_if_used)
                raise

        if is_joined:
            self.tasks.start(run)
        else:
            self.node._begin(run)

    def resume(self) -> None:
        """Restart the tasks that the program has cancelled."""
        while self.cancelled:
            self.cancelled.pop()()

    def _resume_if_used(self) -> None:
        if self.counts.running or self.is_closing:
            self.resume()

    def update(self, targets: Mapping[str, Target]) -> None:
        """Dial the targets that are new, and remove the replicas that are no longer among them."""
        for replica in list(self.replicas.values()):
            if targets.get(replica.name) != replica.target:
                self._remove(replica)
        for name, target in targets.items():
            if name not in self.replicas and not self.is_closed:
                replica = self.replicas[name] = Replica(name, target, Notifier(self.node.engine))
                self.has_had_replicas = True
                self.keep_running(self._keep_connected, replica)
        self.changed.notify()

    def _remove(self, replica: Replica) -> None:
        del self.replicas[replica.name]
        self.disconnected(replica)
        replica.is_removed = True
        self._end_pending(replica)
        replica.spares.clear()
        if replica.check is not None:
            replica.check.cancel()
        if (peer := replica.peer) is not None:
            (peer._close if peer.is_away else peer._retire)()

    async def drain(self) -> None:
        """Refuse new calls, and wait for running calls and streams, even if this task is cancelled.

        Calls that wait for a connection fail at once. The node's ``drain_timeout`` bounds the wait.
        """
        if self.is_closed:
            return
        self.is_closing = True
        self.changed.notify()
        idle = Notifier(self.node.engine)

        async def until_idle() -> None:
            while self._is_busy():
                await self.wait(self.changed, POLL_SECONDS)
            idle.notify()

        if self._is_busy():
            self.keep_running(until_idle)
            await outlast(self.node, idle, self.node._drain_timeout)

    def _is_busy(self) -> bool:
        if self.is_closed:
            return False
        if self.counts.running > 0 or self.node._stranded_keys(self.number):
            return True
        # Under a mock clock, polling might never see the end of a stream.
        return self.is_real_time and any(map(self._is_used, self._peers))

    def _is_used(self, peer: Peer, *, with_streams: bool = True) -> bool:
        """Whether a connection carries anything but the pool's own probe or health check."""
        try:
            calls, streams = peer._load
        except Error:
            return False
        return calls > self._checked.count(peer) or (with_streams and streams > 0)

    def close(self) -> None:
        """Close all connections. Running calls fail, and queued one-way messages are delivered."""
        if self.is_closed:
            return
        self.is_closed = self.is_closing = True
        self.node._memberships.discard(self)
        self.node._close_group(self.number)
        self.cancelled.clear()
        self.balancer.clear()
        self.update({})
        for peer in list(self._peers):
            peer._close()
        for notifier in set(self._waits.values()):
            notifier.notify()

    _node_closed = close

    def closed_error(self) -> Error:
        """Return the error of a call after `close`."""
        return Closed("this side closed the group or its node")

    async def wait(self, notifier: Notifier | Tally, seconds: float = math.inf) -> bool:
        """Wait until ``notifier`` is notified or the pool closes; return `False` after ``seconds``.

        Raises `Closed` if the pool is closed already.
        """
        if self.is_closed:
            raise self.closed_error()
        self._waits[token := object()] = notifier
        try:
            return await self.node._driver.wait_bounded(notifier.wait(), seconds, shield=False)
        finally:
            del self._waits[token]

    async def wait_until(self, has_peers: Callable[[], bool], end: float) -> bool:
        """Wait until ``has_peers()``. Return `False` at ``end``, or if no dial will follow."""
        self.resume()
        self.waiting_calls += 1
        try:
            while not has_peers():
                if self.is_closed or self.node._has_stopped_calling or self.now() >= end:
                    return False
                await self.wait(self.changed, max(end - self.now(), 0.0))
        finally:
            self.waiting_calls -= 1
        return True

    async def peers_changed(self, seen: int | None = None) -> int:
        """Wait until `peer_changes` differs from ``seen``, or from its value now; return it."""
        self.resume()
        seen = self.peer_changes if seen is None else seen
        while self.peer_changes == seen or self.is_closed:
            await self.wait(self.changed)
        return self.peer_changes

    async def sleep(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until the pool closes."""
        if not self.is_closed:
            await self.wait(self._closed, max(seconds, 0.0))

    def no_peer(self) -> Error:
        """Return the error of a call whose deadline passed while nothing was connected."""
        text = f"no peer of the group {self.name} was reachable before the deadline"
        return DeadlineExceeded(f"{text}:{self._reasons()}", "not_started")

    def disconnected_error(self) -> Error:
        """Return the error of a call that cannot wait for a connection."""
        return ConnectFailed(f"no peer of the group {self.name} is connected:{self._reasons()}")

    def _reasons(self) -> str:
        reasons = [self.source_error] if self.source_error else []
        for name, replica in list(self.replicas.items()):  # Any thread may get here.
            error = replica.last_error
            reasons.append(f"{name}: {'no handshake yet' if error is None else described(error)}")
        return "".join(f"\n  {reason}" for reason in reasons) or " it has no peers"

    def unreachable(self, replica: Replica) -> Error:
        """Return the error of a call that was not sent because a replica has no connection."""
        return self.closed_error() if self.is_closed else replica.unreachable()

    def usable(self, replica: Replica) -> Peer:
        """Return the replica's connection, or raise a retry-safe error if none is in service.

        A new one is not in service until `_dial` has checked which node it has reached.
        """
        peer = replica.connection()
        if replica.is_connected and peer is not None and peer._takes_calls:
            return peer
        self.disconnected(replica)
        raise self.unreachable(replica)

    def peer_of(self, key_hash: int) -> Peer | None:
        """Return the connection that a key selects now; `None` if there is none."""
        while replica := self.balancer.owner(self.now(), key_hash):
            try:  # `suppress` would take a third of the time of `Group.peer_for`.
                return self.usable(replica)
            except Error:
                continue  # Its connection has just ended, so the key moves on.
        return None

    def probe(self, replica: Replica) -> None:
        """Check in the background that a peer's event loop responds; if not, stop using it."""
        if replica.is_connected and not replica.is_probed and not self.is_grpc:
            replica.is_probed = True
            self.keep_running(self._probe, replica)

    async def _probe(self, replica: Replica) -> None:
        try:
            while replica.is_connected and not await self._replies_to_probe(replica):
                verdicts.count_failure(self, replica, DeadlineExceeded("no reply to a probe"))
            replica.is_responsive = True
        finally:
            replica.is_probed = False

    async def _replies_to_probe(self, replica: Replica) -> bool:
        try:
            with self._checking(peer := self.usable(replica)):
                await peer._request(PROBE_SUBJECT, PROBE_PAYLOAD, PROBE_SECONDS, None)
        except Error as error:
            return not isinstance(error, DeadlineExceeded)
        return True

    async def _check(self, replica: Replica, seconds: float) -> health.Health | None:
        if (peer := replica.connection()) is None:
            return None
        replica.poll_streams(self.now())
        if replica.is_down and replica.check is not None:
            self._cancel_if_lost(replica, replica.check)
        if not peer._has_capacity:  # Long-lived streams would otherwise starve every check.
            self.widen(replica)
        elif replica.check is None or not replica.check.is_outstanding:
            replica.check = health.Check(self.node, peer)
            replica.activity.check_began(self.now())
            self.tasks.start(self._run_check, replica, replica.check, self.check_metadata())
        if (check := replica.check) is None:
            return None
        found = await check.result(peer, seconds)
        if found == "serving" and check.is_outstanding and peer._has_unread_input:
            # That wait ends as a probe is due, whose unread acknowledgement would void the verdict.
            await self.sleep(POLL_SECONDS)
            found = found if replica.check is check else None
        if found == "serving" and check.is_outstanding:
            replica.poll_streams(self.now())
            self._cancel_if_lost(replica, check)
            found = verdicts.while_unanswered(self, replica)
        if found in ("silent", "stalled") and peer._has_unread_input:
            return None  # A busy event loop has not reached the server's bytes yet.
        return found

    def _cancel_if_lost(self, replica: Replica, check: health.Check) -> None:
        # A long-lived stream may be idle, and must not delay the return of an ejected server.
        with_streams = not replica.is_unhealthy
        has_calls = replica.running > 0 or self._is_used(check.peer, with_streams=with_streams)
        if replica.activity.gives_up_check(
            self.now(), is_down=replica.is_down, has_calls=has_calls
        ):
            check.cancel()
            verdicts.review_doubtful(self)

    async def _run_check(
        self, replica: Replica, check: health.Check, metadata: Metadata | None
    ) -> None:
        calls_before = replica.calls
        with self._checking(check.peer):
            await check.run(metadata, replica.health)
        if replica.check is check:
            replica.check = None
        if check.found is None:
            return
        had_lost_checks = replica.activity.loses_checks
        replica.activity.check_ended(self.now(), calls_before)
        # A proxy may fail the check only at its own timeout, when nobody waits for the result.
        if replica.is_connected and check.peer._takes_calls:
            verdicts.checked(self, replica, check.found)
        if had_lost_checks:
            verdicts.review_doubtful(self)

    @contextmanager
    def _checking(self, peer: Peer) -> Iterator[None]:
        self._checked.append(peer)
        try:
            yield
        finally:
            self._checked.remove(peer)

    async def _follow_health(self, replica: Replica, peer: Peer) -> None:
        """Check a gRPC server's health periodically, for as long as ``peer`` is its connection."""
        await self.sleep(health.CHECK_SECONDS)
        while replica.peer is peer and replica.is_connected:
            found = None
            if replica.check is not None and self.node._is_draining:
                replica.check.cancel()  # The drain would wait for it as for a running call.
            else:
                # An older check has a probe under way, which must get its full time.
                share = health.DOWN_SHARE if replica.is_down and replica.check is None else 1
                found = await self._check(replica, share * health.REPLY_SECONDS)
                if found is not None and replica.peer is peer:
                    verdicts.checked(self, replica, found)
            is_excused = found == "unavailable" and replica.health == "serving"
            share = health.DOWN_SHARE if replica.is_down or is_excused else 1
            await self.sleep(share * health.CHECK_SECONDS)

    def widen(self, replica: Replica) -> None:
        """Dial a further connection to a replica in the background; signal `changed` once up."""
        replica.spares = [each for each in replica.spares if each._takes_calls]
        if not replica.is_widening and 1 + len(replica.spares) < self.connections_max:
            replica.is_widening = True
            self.tasks.start(self._widen, replica)

    async def _widen(self, replica: Replica) -> None:
        try:
            peer = self._new_peer(replica)
            if (waiter := peer._opening()) is not None:
                await waiter
            replica.spares.append(peer)
            self.changed.notify()
        except Error:
            await self.sleep(WIDEN_PAUSE_SECONDS)
        finally:
            replica.is_widening = False

    def _new_peer(self, replica: Replica) -> Peer:
        if replica.is_removed:
            raise self.closed_error()
        address, server_name = replica.target.address, replica.target.server_name
        peer = self.node._new_peer(address, False, self.protocol, server_name, "", renews=True)
        self._peers.add(peer)
        return peer

    async def _keep_connected(self, replica: Replica) -> None:
        """Dial a replica, and again whenever its connection ends, until it is removed."""
        backoff, place = self.node._backoff(), replica.target.address

        def failed(error: Error, pause: float) -> None:
            last = replica.last_error
            is_repeated = last is not None and described(last) == described(error)
            replica.note_error(error)
            replica.peer = None
            # Each notification wakes every call that waits for a connection.
            if replica.is_pending or not is_repeated or self.node._has_stopped_calling:
                self._end_pending(replica)
            if self.node._has_stopped_calling:
                raise self.closed_error()
            self._log_failed_dial(replica, place, error, pause)

        while not replica.is_removed:
            if not replica.is_connected:  # It may be, if this task was restarted.
                sleep = partial(self._pause, self.now())
                await backoff.retry(partial(self._dial, replica), failed, sleep)
            assert replica.peer is not None
            who = "a gRPC server" if self.is_grpc else replica.peer.node_id
            place, began, calls = f"{who} at {replica.target.address}", self.now(), replica.calls
            is_graceful = await self._serve(replica)
            has_lasted = self.now() - began > LASTING_SECONDS
            # Keep backing off from a server that retires each connection at once, unused.
            if has_lasted or (is_graceful and replica.calls > calls):
                backoff.reset()
            pause = 0.0 if has_lasted and is_graceful else backoff.next()
            if pause > LASTING_SECONDS:  # Broadcasts do not wait that long for the next dial.
                self._end_pending(replica)
            await self._pause(self.now(), pause)

    async def _pause(self, down_since: float, seconds: float) -> None:
        """Sleep between two dials, but only briefly if calls wait for a replica that restarts.

        A rolling restart stops the next replica as soon as this one listens. A group that backs off
        for a second would then have too few connections, although enough replicas are up.
        """
        end = self.now() + seconds
        step = max(RESTART_PAUSE_SECONDS, self.node._limits.redial_base_ms / 1_000)
        while self.now() + step < min(end, down_since + RESTART_SECONDS) and not self.is_closed:
            await self.sleep(step)
            if self.waiting_calls:
                return
        await self.sleep(end - self.now())

    def _log_failed_dial(self, replica: Replica, place: str, error: Error, pause: float) -> None:
        """Log a failed dial.

        ``place`` must be the name under which the log reports this peer's reconnection, so that the
        outage is seen to end.
        """
        if not replica.is_removed and self.log is not None and not self.node._is_draining:
            with suppress(Exception):  # Log handlers are application code, and may raise.
                self.log.unreached(self.node.node_id, place, error.cause, round(1_000 * pause))

    async def _dial(self, replica: Replica) -> None:
        """Connect to a replica and put it in service. Raises `Closed` only if it was removed."""
        try:
            peer = replica.peer = self._new_peer(replica)
            if (waiter := peer._opening()) is not None:
                await waiter
        except Closed:
            if replica.is_removed:
                raise
            raise ConnectionLost("the connection ended", "not_started") from None
        replica.check_name(peer)
        if self.is_grpc:
            first = await self._check(replica, health.FIRST_REPLY_SECONDS)
            if first is None or first == "silent":
                first = replica.health if replica.health in health.DOUBTFUL else "serving"
            verdicts.checked(self, replica, first)
            self.keep_running(self._follow_health, replica, peer)
        if not replica.is_removed:
            self.balancer.connected(replica)
            self.peer_changes += 1
        self._end_pending(replica)

    def _end_pending(self, replica: Replica) -> None:
        replica.is_pending = False
        if self.is_grpc:
            verdicts.review_doubtful(self)
        replica.dialled.notify()
        self.changed.notify()

    async def _serve(self, replica: Replica) -> bool:
        """Wait until the connection accepts no new calls. Returns whether it ended gracefully."""
        assert replica.peer is not None
        is_graceful = True
        try:
            while (waiter := replica.peer._retiring()) is not None:
                await waiter
            self.keep_running(self._release, replica.peer)
        except Error as error:
            is_unexplained = isinstance(error, Closed)
            replica.note_error(ConnectionLost("the connection ended") if is_unexplained else error)
            is_graceful = False
        # A cancellation of this task must leave the connection in service.
        self.disconnected(replica)
        replica.peer = None
        return is_graceful

    async def _release(self, peer: Peer) -> None:
        """Keep a retired connection open for its forwarded calls, which hold no reference to it."""
        while self._is_used(peer, with_streams=False):
            await self.wait(self._closed, POLL_SECONDS)


def last_chance(now: float, deadline: float) -> float:
    """Return when to stop waiting for peers: while a quarter of the time, or a second, is left.

    A request that is sent later would time out, and its caller could not know whether it has run.
    """
    return deadline - min(REPLY_SECONDS, (deadline - now) / 4)


async def outlast(node: Node, notifier: Notifier, seconds: float) -> None:
    """Wait for ``notifier`` for at most ``seconds``, even if this task is cancelled."""
    with suppress(Closed):
        await node._driver.wait_bounded(notifier.wait(), max(seconds, 0.0), shield=True)


def pools_of(node: Node) -> list[Pool]:
    """Return the pools of a node's open groups."""
    return [each for each in node._memberships if isinstance(each, Pool)]


def _unused(name: str, taken: set[str]) -> str:
    """Make a group's name unique by appending a number, since it is a label of metrics."""
    numbered = (f"{name}#{number}" for number in itertools.count(2))
    return next(each for each in itertools.chain([name], numbered) if each not in taken)
