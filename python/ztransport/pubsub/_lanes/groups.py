"""One `ztransport.pubsub.publish` call on its lane, through a group of gateways."""

from __future__ import annotations

from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary, WeakSet

from ztransport import DeadlineExceeded, Error, NoHandler, Peer
from ztransport._broker import lane_wire
from ztransport._core.sending import before_failing
from ztransport._group import verdicts
from ztransport._group.calls import Call, abandon, ask, begin, frozen
from ztransport._group.group import Group
from ztransport._group.pool import PROBE_PAYLOAD
from ztransport.pubsub._lanes.calls import Publish, can_wait, unless_replaced
from ztransport.pubsub._lanes.paths import JITTER_SECONDS, PATIENCE_SECONDS
from ztransport.pubsub._lanes.queues import Lane, Lanes

if TYPE_CHECKING:
    from ztransport._base.types import Metadata, Payload
    from ztransport._group.pool import Pool
    from ztransport._group.replica import Replica

_SILENCE_SECONDS: Final = 0.1
"""The longest silence before new calls wait, because each one that follows the running calls on a
failed path has an unknown outcome.
"""

_CALL_SECONDS: Final = 0.0001
"""The silence allowed for each running call: a program that begins a burst reads no reply."""

_shallow: Final[WeakSet[Peer]] = WeakSet()
"""The gateways with custom routing, which reply to a probe without forwarding it to a broker."""

_lanes: Final[WeakKeyDictionary[Group, Lanes]] = WeakKeyDictionary()


class GroupPublish(Publish):
    """A call through a group. Its lane stays with one gateway while it has running calls."""

    __slots__ = ("_open_seconds", "_retries", "_timeout")

    _server: Group
    request = unless_replaced(Group.request)

    async def attempt(  # noqa: C901, PLR0915 - the hot path, in one frame
        self, payload: Payload, metadata: Metadata | None, timeout: float | None
    ) -> bytes:
        """Wait for the call's turn, and send it. This retries and raises like `Group.request`."""
        pool, lanes, seconds_left = self._server._pool, self._lanes, timeout
        payload = payload if type(payload) is bytes else frozen(pool, payload)
        self._timeout, self._open_seconds = timeout, PATIENCE_SECONDS
        self._retries: Call | None = None
        if pool.cancelled:
            pool.resume()
        pool.counts.begin()
        try:
            if pool.is_closing:
                raise self._call.final(pool.closed_error())
            while True:
                self.lane = lane = lanes.by_broker[self.number % lanes.partitions % lanes.brokers]
                if (
                    (subject := lane.flowing) is not None
                    and lane.running
                    and (replica := lane.replica) is not None
                    and self._began - lane.active_at < JITTER_SECONDS
                    and replica.peer is not None
                    and not replica.is_ejected
                ):
                    lane.running.add(self)  # The usual case of `_subject`, without its calls.
                elif not lane.held and (subject := self._subject()) is not None:
                    lane.running.add(self)
                    lane.flowing = None if lane.outage else subject
                else:
                    subject, seconds_left = await self._start(), self._seconds_left()
                replica, waiter = self.lane.replica, None
                assert replica is not None
                assert replica.peer is not None
                peer = replica.peer
                try:
                    waiter = begin(pool, replica, subject, payload, seconds_left, metadata)
                    await (waiter.future or waiter)
                    reply: bytes = waiter.unwrap()
                except Error as error:
                    if not self._note_failure(peer, subject, error):
                        self._note_path(replica, error)
                        self._call.report(replica, peer, error)
                        if not self._call.retries(replica, error):
                            raise
                except BaseException as cause:
                    abandon(pool, replica, waiter, cause)
                    if waiter is not None and type(cause) is RuntimeError:
                        waiter.throw(cause)  # It explains a future that belongs to another loop.
                    self._note_path(replica, cause)
                    self.lane.note_no_reply()
                    raise
                else:
                    lane = self.lane
                    lane.active_at = lane.replied_at = now = monotonic()
                    lane.round_trip = now - self._began
                    if lane.outage is not None:
                        lane.paths.avoided.pop(replica, None)
                    elif (
                        lane.round_trip > JITTER_SECONDS
                        and now - lane.paths.compared_at > PATIENCE_SECONDS
                        and len(lane.running) > 1
                    ):
                        self._compare_after(PATIENCE_SECONDS)  # On a slow path it is never idle.
                    if lane.is_in_doubt:
                        lane.note_reply()
                    if lane.paths.hanging:
                        lane.paths.hanging.discard(replica)
                    if lane.held and (first := lane.held[0].notifier):
                        first.notify()  # It may wait for the end of a silence.
                    if replica.failures or replica.suspicion:
                        verdicts.replied(pool, replica, lane_wire.PLAIN)
                    return reply
                finally:
                    replica.running -= 1
                    self.stop()
                if not self.is_held:
                    return await self._send_unordered(payload, metadata)
        except Error:
            await before_failing(pool.node.engine)
            raise
        finally:
            pool.counts.end()
            if self._server._pool.is_closing:
                pool.changed.notify()
            if self._node is not None:
                self.release_drain()

    @property
    def _call(self) -> Call:
        """The group's state for retries, which most attempts never need."""
        if self._retries is None:
            self._retries = Call(self._server._pool, lane_wire.PLAIN, None, 0.0, self._timeout)
            self._retries.deadline = self.deadline
        return self._retries

    def _overdue(self) -> Error:
        pool = self._server._pool
        if pool.is_closed:
            return self._call.final(pool.closed_error())
        has_no_peer = pool.balancer.is_empty and not self._has_stopped()
        return self._call.final(pool.no_peer() if has_no_peer else super()._overdue())

    async def _send_unordered(self, payload: Payload, metadata: Metadata | None) -> bytes:
        """Try the other gateways with a message that one has refused for a reason of its own."""
        call = self._call
        while True:
            replica = await call.next_replica()
            try:
                return await ask(call, replica, payload, metadata)
            except Error as error:
                if not call.retries(replica, error):
                    raise

    def _subject(self) -> str | None:
        lane = self.lane
        if not lane.running:
            lane.active_at = lane.replied_at = now = monotonic()
            lane.flowing, lane.replica = None, lane.replica or self._pick(now)
        if (replica := lane.replica) is None or replica.peer is None:
            return None
        subject = lane.flowing or lane.subjects.get(replica.peer)
        return None if lane.running and self._must_wait(replica, subject) else subject

    def _pick(self, now: float) -> Replica | None:
        pool, tried = self._server._pool, self._retries.tried if self._retries else ()
        if (paths := self.lane.paths).avoided or paths.hanging:
            self._compare_after(PATIENCE_SECONDS)
            worse = paths.worse(pool.replicas.values())
            if replica := pool.balancer.pick(now, None, {*tried, *worse}):
                return replica
        return pool.balancer.pick(now, None, tried)

    def _note_path(self, replica: Replica, cause: BaseException) -> None:
        """Update the lane's paths after an attempt has failed or was cancelled."""
        lane, now = self.lane, monotonic()
        paths, is_cancelled = lane.paths, not isinstance(cause, Error)
        if self.is_held:
            paths.avoided.setdefault(replica, now)
            return
        if not is_cancelled and not isinstance(cause, DeadlineExceeded):
            return
        if lane.replica is replica and now - lane.replied_at > PATIENCE_SECONDS:
            paths.stalled(
                replica, passes_probes=lane.active_at - lane.replied_at > PATIENCE_SECONDS
            )
            lane.flowing = None
            _log_worse(self._server._pool, lane)
        if not is_cancelled:
            paths.timed_out(replica)
        elif now - lane.active_at > _SILENCE_SECONDS:
            paths.timed_out(replica)
            self._compare_after(PATIENCE_SECONDS)  # The group ejects nobody for a cancellation.

    def _must_wait(self, replica: Replica, subject: str | None) -> bool:
        """Whether this call must not follow the running ones yet."""
        paths = self.lane.paths
        if self.lane.is_full() or replica.is_ejected:
            return True
        if replica in paths.worse(self._server._pool.replicas.values()):
            return True
        if not self._is_silent(replica):
            return False
        if replica.is_probed or replica not in paths.probed:
            return True
        if paths.excluded() and subject != lane_wire.PLAIN:
            return True  # If this probe fails, the broker may still answer on an untried path.
        # If the gateway responds, but the broker on no path, calls wait best in the lane's window.
        # The plain subject serves all brokers, so its calls do not wait for the probe of one.
        return subject != lane_wire.PLAIN and monotonic() - paths.probed[replica] < _SILENCE_SECONDS

    def _is_silent(self, replica: Replica) -> bool:
        """Whether a reply was late when this call began. Its own wait since then does not count."""
        lane = self.lane
        allowed = 2 * lane.round_trip + JITTER_SECONDS + len(lane.running) * _CALL_SECONDS
        silence = self._began - lane.active_at
        return (silence > allowed or silence > _SILENCE_SECONDS) and not _has_unread_replies(
            replica
        )

    async def _wait_for_running(self) -> None:
        """Wait for the lane's calls in flight, or let the lane change gateways if theirs fails."""
        await self._sleep(JITTER_SECONDS)  # Most late replies arrive now, and save the probes.
        lane, replica, pool = self.lane, self.lane.replica, self._server._pool
        if replica is None or not lane.running or self._subject() is not None:
            return
        patience = min(max((self.deadline - self._began) / 2, _SILENCE_SECONDS), PATIENCE_SECONDS)
        if lane.paths.seconds_behind(replica, lane.active_at) > patience:
            verdicts.overtaken(pool, replica)
        elif replica.is_responsive or monotonic() - lane.active_at < patience:
            interval = PATIENCE_SECONDS / 10
            if self._compare_after(0.0 if self._is_silent(replica) else interval):
                pool.probe(replica)
            # No event reports the gateway's response, so this polls with a backoff.
            await self._sleep(min(interval, monotonic() - self._began))
            return
        lane.running.clear()
        lane.replica = None

    def _compare_after(self, seconds: float) -> bool:
        """Compare the paths, unless that was done within ``seconds``. Return whether it was due."""
        if is_due := monotonic() - self.lane.paths.compared_at >= seconds:
            # On the plain subject, the call that holds up the lane may be for another broker.
            oldest = min(self.lane.running, key=lambda ticket: ticket.serial, default=self)
            _compare(self._server._pool, self.lane, lane_wire.NUMBER.pack(oldest.number))
        return is_due

    async def _open(self) -> None:
        call, pool = self._call, self._server._pool
        if (replica := self.lane.replica) is None:
            replica = await call.next_replica()
            self.lane.replica = self.lane.replica or replica
            return
        began = monotonic()
        try:
            await self._open_at(pool.usable(replica), min(self._open_seconds, self._seconds_left()))
            self.lane.round_trip = monotonic() - began
        except Error as error:
            error.retry = "not_started"
            self.stop()
            call.report(replica, replica.peer, error)
            if isinstance(error, DeadlineExceeded) and self._seconds_left():
                self._open_seconds *= 2
            elif not call.retries(replica, error):
                raise
        except BaseException:
            self.stop()
            pool.probe(replica)
            raise

    def _note_refused_opening(self, peer: Peer, error: Error) -> None:
        super()._note_refused_opening(peer, error)
        if (replica := self.lane.replica) is not None and replica.peer is peer:
            self._note_path(replica, error)

    def _has_stopped(self) -> bool:
        return self._server._pool.is_closing or super()._has_stopped()


def _has_unread_replies(replica: Replica) -> bool:
    """Whether this event loop is behind, and not the gateway."""
    peer = replica.peer
    return peer is not None and (peer._running_requests < replica.running or peer._has_unread_input)


def _compare(pool: Pool, lane: Lane, payload: bytes) -> None:
    """Probe a lane's broker through all gateways, in the background."""
    replicas, now = (
        [replica for replica in pool.replicas.values() if replica.is_connected],
        monotonic(),
    )
    if any(replica.peer in _shallow for replica in replicas):
        payload = b""  # That gateway would otherwise win whenever the broker pauses.
    # The lane is not open at a gateway that has reconnected, so that one gets another chance.
    lane.paths.hanging = {
        replica for replica in lane.paths.hanging if replica.peer in lane.subjects
    }
    for replica in lane.paths.compare(replicas, now):
        pool.tasks.start(_probe, pool, lane, replica, payload, now)


async def _probe(pool: Pool, lane: Lane, replica: Replica, payload: bytes, began: float) -> None:
    paths, reply = lane.paths, b""
    try:
        with pool._checking(peer := pool.usable(replica)), suppress(NoHandler):
            sent = payload or PROBE_PAYLOAD
            await (waiter := peer._request(lane_wire.PROBE, sent, PATIENCE_SECONDS, None))
            reply = waiter.unwrap()
    except Error:
        reply = lane_wire.NO_BROKER
    if payload and not reply:
        _shallow.add(peer)
        paths.probed.clear()
        _compare(pool, lane, b"")
        return
    paths.ended(replica, began, now := monotonic(), is_answered=reply == payload)
    if lane.replica in paths.avoided:
        lane.flowing = None
    elif lane.replica is replica and reply == payload:
        lane.active_at = now
        lane.wake()
    _log_worse(pool, lane)


def _log_worse(pool: Pool, lane: Lane) -> None:
    if pool.log is None or pool.is_closing:
        return
    for replica, reason in lane.paths.newly_worse(pool.replicas.values()).items():
        with suppress(Exception):  # Log handlers are application code, and may raise.
            pool.log.path_avoided(pool.name, replica.name, reason)


def through_group(group: Group, number: int, timeout: float | None) -> Publish | None:
    """Return a call on the group's lanes, or `None` if it must do without."""
    if getattr(group.request, "__func__", group) is not GroupPublish.request:
        return None
    if (lanes := _lanes.get(group)) is None:
        if group._pool.is_grpc or not group._pool.is_real_time or not can_wait(timeout):
            return None
        lanes = _lanes[group] = Lanes()
    return GroupPublish(group, lanes, number, timeout)
