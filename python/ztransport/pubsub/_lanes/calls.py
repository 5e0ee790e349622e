"""One `ztransport.pubsub.publish` call on its lane, through a peer."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial
from time import monotonic
from types import FunctionType
from typing import TYPE_CHECKING, Any, ClassVar, Final

from ztransport import DeadlineExceeded, Error, NoHandler, Overloaded, Peer, ShuttingDown
from ztransport._backends import base
from ztransport._base.buffers import snapshot
from ztransport._broker import lane_wire, refusals
from ztransport._core.sending import before_failing
from ztransport._group.errors import detached
from ztransport._ztransport import Notifier, Waiter
from ztransport.config import check_seconds
from ztransport.pubsub._lanes.queues import NO_CONNECTION, Lanes, Ticket, serials
from ztransport.pubsub._source import node_of

if TYPE_CHECKING:
    from ztransport._base.types import Metadata, Payload
    from ztransport._group.replica import Replica

_ATTEMPT_SECONDS: Final = 0.25
"""The time that a call must have left to be sent after a long wait in an outage."""


def unless_replaced(method: object) -> object:
    """Return a method, or `None` if the program has replaced it before importing this module."""
    module = method.__globals__.get("__name__", "") if type(method) is FunctionType else ""
    return method if module.startswith("ztransport.") else None


UNTRACED_REQUEST: Final = unless_replaced(Peer.request)


class Publish(Ticket):
    """One `publish` call through a peer. Its retries keep its place in the lane until `release`."""

    __slots__ = ("_began", "_failure", "_lanes", "_needs_timer", "_server")

    request: ClassVar[object] = UNTRACED_REQUEST
    """The method for which an attempt stands. A program that replaces it gets no lanes."""

    def __init__(self, server: Any, lanes: Lanes, number: int, timeout: float | None) -> None:
        self._server, self._lanes, self.number = server, lanes, number
        self.serial, self.is_held, self.notifier = next(serials), False, None
        self._node, lanes.last_timeout = None, timeout
        self._failure: list[Error] | None = None
        if type(timeout) is not float:
            timeout = math.inf if timeout is None else check_seconds("timeout", timeout)
        self._began = monotonic()
        self.deadline = self._began + timeout
        # A timer costs more than the request. If all earlier calls end sooner, they wake this one.
        self._needs_timer = timeout < lanes.timeout_max
        if timeout > lanes.timeout_max:
            lanes.timeout_max = timeout

    def take_over(self, ticket: Ticket, began: float, error: Error) -> None:
        """Adopt a request that `publish` has sent inline with ``ticket``, and that has failed.

        The call keeps the ticket's place in the lane. The next `attempt` raises ``error``, unless
        the lane only needs to be reopened.
        """
        self.lane, self.serial = ticket.lane, ticket.serial
        self.deadline -= self._began - began
        self._began = began
        if not self._note_failure(self._server, ticket.subject, error):
            self._failure = [error]

    async def attempt(  # noqa: C901 - the hot path, in one frame
        self, payload: Payload, metadata: Metadata | None, timeout: float | None
    ) -> bytes:
        """Wait for the call's turn, and send it. This raises like `Peer.request`."""
        peer, lanes, seconds_left = self._server, self._lanes, timeout
        try:
            if self._failure:
                raise self._failure.pop()  # A variable would form a cycle with the traceback.
            while True:
                self.lane = lane = lanes.by_broker[self.number % lanes.partitions % lanes.brokers]
                if (subject := lane.flowing) is not None:
                    lane.running.add(self)
                else:
                    payload = snapshot(payload)
                    subject, seconds_left = await self._start(), self._seconds_left()
                    self._bypass_if_plain(subject)
                waiter = None
                try:
                    waiter = peer._request(subject, payload, seconds_left, metadata)
                    await (waiter.future or waiter)  # asyncio awaits its own futures fastest.
                    reply: bytes = waiter.unwrap()
                    if self.lane.is_in_doubt:
                        self.lane.note_reply()
                except Error as error:
                    if not self._note_failure(peer, subject, error):
                        raise
                except BaseException as cause:
                    cancel(waiter, cause)
                    self.lane.note_no_reply()
                    raise
                else:
                    return reply
                finally:
                    self.stop()
        except Error as error:
            peer._name(error, lane_wire.PLAIN, timeout)
            await before_failing(peer._engine)
            raise
        finally:
            if self._node is not None:
                self.release_drain()

    async def _closes_within(self, seconds: float) -> bool:
        """Pause before a retry. A drain waits neither for this call nor for those behind it."""
        if self.is_held and self.lane.held[0] is self:
            for ticket in self.lane.held:
                ticket.release_drain()
        return self._has_stopped() or await self._server._closes_within(seconds)

    def _has_stopped(self) -> bool:
        """Whether the program has ended its calls, so that none is retried."""
        return (node := node_of(self._server)) is not None and node._has_stopped_calling

    def _seconds_left(self) -> float:
        return max(0.0, self.deadline - monotonic())

    def _subject(self) -> str | None:
        """Return the lane's subject, if it takes a call now."""
        lane = self.lane
        return None if lane.is_full() else lane.subjects.get(self._server)

    async def _start(self) -> str:
        """Wait until the call may run, and return its subject. The first one opens the lane."""
        check_seconds("timeout", self.deadline)
        if not self.is_held and self.lane.outage is None:
            self._hold_drain()
        self.hold()
        try:
            while True:
                lane = self.lane
                if monotonic() >= self.deadline or (lane.outage and self._has_stopped()):
                    raise self._overdue()
                if lane.held[0] is not self:
                    await (self._sleep() if self._needs_timer else self._woken())
                elif lane.outage is not None and self._is_out_of_time():
                    self.release()
                    await base.running().sleep(self._seconds_left())
                    raise self._overdue()
                elif (subject := self._subject()) is not None:
                    lane.running.add(self)
                    self.release()
                    lane.flowing = None if lane.held or lane.outage else subject
                    return subject
                else:
                    await (self._wait_for_running() if lane.running else self._open())
        except Error as error:
            error.retry = "not_started"  # Whatever has failed, the message was not sent.
            raise

    def _note_failure(self, peer: Peer, subject: str, error: Error) -> bool:
        """Close the lane if the call was refused. Return whether it only needs to be reopened."""
        lane = self.lane
        kind = refusals.kind(error)
        is_closed = kind is refusals.Kind.LANE_NOT_OPEN and error.retry_safe
        # The plain subject serves all brokers, and the outage of one must not hold up the others.
        is_outage = _is_outage(error) and not (subject == lane_wire.PLAIN and peer._takes_calls)
        if kind is refusals.Kind.LANE_CLOSED:
            refusals.hide_lane(error)
        elif kind is refusals.Kind.UNREACHABLE and peer._takes_calls:
            is_outage = False  # The lane leads to another gateway, whose other brokers may be up.
        if is_closed or is_outage:
            self.hold()
            lane.subjects.pop(peer, None)
            lane.note_refusal(None if is_closed else detached(error))
        elif isinstance(error, DeadlineExceeded):
            lane.note_no_reply()
        else:
            lane.note_reply()
        return is_closed

    def _is_out_of_time(self) -> bool:
        """Whether an attempt would probably time out, and so leave the outcome unknown."""
        return self._seconds_left() < min((monotonic() - self._began) / 4, _ATTEMPT_SECONDS)

    def _overdue(self) -> Error:
        if self.lane.outage is not None:
            return detached(self.lane.outage)
        text = "the deadline passed while the message waited for the server to respond"
        return DeadlineExceeded(text, "not_started")

    def _woken(self) -> Waiter:
        self.notifier = Notifier(self._server._engine)
        return self.notifier.wait()

    async def _sleep(self, seconds: float = math.inf) -> None:
        await base.running().wait_bounded(
            self._woken(), min(seconds, self._seconds_left()), shield=False
        )
        self.notifier = None
        if not self._seconds_left():
            raise self._overdue()

    async def _wait_for_running(self) -> None:
        await self._sleep()

    async def _open(self) -> None:
        await self._open_at(self._server, self._seconds_left())

    async def _open_at(self, peer: Peer, seconds: float) -> None:
        """Open the lane at a peer, and adopt that peer's layout."""
        try:
            await self._adopt(peer, self._request_opening(peer, seconds), self.lane.replica)
        except BaseException as error:
            if isinstance(error, Error) and refusals.kind(error) is refusals.Kind.LANE_CLOSED:
                self._note_refused_opening(peer, error)
            is_cancelled = not isinstance(error, Exception | GeneratorExit)
            has_expired = is_cancelled or isinstance(error, DeadlineExceeded)
            node = node_of(self._server)
            if has_expired and len(self.lane.held) > 1 and node and not node._is_closed:
                node._begin(partial(self._open_for_others, peer, self.lane.replica))
            raise

    def _note_refused_opening(self, peer: Peer, error: Error) -> None:
        self._note_failure(peer, lane_wire.OPEN, error)

    async def _open_for_others(self, peer: Peer, source: Replica | None) -> None:
        """Open the lane without a deadline, and end when no call is held any more.

        After a long outage under a steady load, the first held call is always about to end, and so
        never gets its reply. No other call can stand in, as its task may be cancelled just as soon.
        """
        lane = self._lanes.of(self.number)
        if not lane.held or lane.running or peer in lane.openings or peer in lane.subjects:
            return
        with suppress(Error):  # The held calls meet the same error, and handle it.
            waiter = lane.openings[peer] = self._request_opening(peer, None)
            try:
                await self._adopt(peer, waiter, source)
            finally:
                if lane.openings.get(peer) is waiter:
                    del lane.openings[peer]

    def _request_opening(self, peer: Peer, seconds: float | None) -> Waiter:
        lanes, metadata = self._lanes, None
        if lanes.of(self.number).is_in_doubt:
            subject = lane_wire.subject(lanes.partitions, lanes.brokers, self.number)
            metadata = {lane_wire.RETRY: subject.encode()}
        return peer._request(lane_wire.OPEN, lane_wire.NUMBER.pack(self.number), seconds, metadata)

    async def _adopt(self, peer: Peer, opening: Waiter, source: Replica | None) -> None:
        """Wait for a peer's reply to `wire.OPEN`, and note its layout and the lane's subject."""
        lane, subject, reply = self._lanes.of(self.number), lane_wire.PLAIN, b""
        with suppress(NoHandler):
            await opening
            reply = opening.unwrap()
        if self._lanes.of(self.number) is not lane:  # Another call has adopted a layout meanwhile.
            return
        if len(reply) == lane_wire.LAYOUT.size:
            partitions, brokers = lane_wire.LAYOUT.unpack(reply)
            self._lanes.arrange(partitions, brokers, source)
            subject = lane_wire.subject(partitions, brokers, self.number)
        elif peer is self._server:  # In a group, the other gateways may have lanes.
            self._lanes.arrange(1, 1, None)
        if not (lane := self._lanes.of(self.number)).running:
            lane.subjects[peer] = subject

    def _bypass_if_plain(self, subject: str) -> None:
        """Let further calls on this connection go straight to the engine, once none is held."""
        if subject == lane_wire.PLAIN and not self.lane.held and self._server._lanes is self._lanes:
            self._server._lanes = Lanes(bypassed_on=self._server._connection_id)

    def _hold_drain(self) -> None:
        """Make a drain wait for this call, as it would if the engine had it already."""
        if self._node is None and (node := node_of(self._server)) and not node._is_draining:
            node._count_handlers(1)
            self._node = node


def cancel(waiter: Waiter | None, cause: BaseException) -> None:
    """End a request whose task has stopped waiting for it."""
    if waiter is not None:
        if type(cause) is RuntimeError:
            waiter.throw(cause)  # It explains a future that belongs to another loop.
        waiter.cancel()


def _is_outage(error: Error) -> bool:
    """Whether a refusal concerns the whole lane. A full topic must not hold up the others."""
    if isinstance(error, Overloaded):
        return error.retry_safe and refusals.kind(error) is refusals.Kind.ENGINE_QUEUE_FULL
    return error.retry_safe and isinstance(error, ConnectionError | ShuttingDown)


def can_wait(timeout: object) -> bool:
    """Whether a call has time to open a lane. A plain request is sent even without any."""
    return timeout is None or (isinstance(timeout, int | float) and timeout > 0)


def through_peer(peer: Peer, number: int, timeout: float | None) -> Publish | None:
    """Return a publish on one of the peer's lanes, or `None` to send an ordinary request."""
    if Peer.request is not Publish.request:
        return None
    lanes = getattr(peer, "_lanes", None)
    if lanes is not None and lanes.bypassed_on == NO_CONNECTION:
        return Publish(peer, lanes, number, timeout)
    # After a reconnect, a lane must not overtake the calls that have bypassed it.
    if lanes is not None and (lanes.bypassed_on == peer._connection_id or peer._running_requests):
        return None
    if peer.protocol != "zt/1" or not can_wait(timeout):
        return None
    peer._lanes = Lanes()
    return Publish(peer, peer._lanes, number, timeout)
