"""Keeps the requests for a frozen broker from filling a client's window at the gateway.

All publishes of a client share one flow-control window, whichever broker they are for. So a gateway
with several brokers advertises a window that is larger than what one broker can hold, in flight and
in its queue. That alone would turn a long burst for a healthy broker into `Overloaded` errors,
where it should wait. The requests that only the larger window has admitted therefore wait here,
in order, and are refused only while their broker is frozen.

A request that waits here needs a task, and costs several times as much as one in the engine's
queue. So the window exceeds that queue only a little, and each new request first forwards the
waiting ones that fit by now. Most of a burst then goes straight to the engine.
"""

from __future__ import annotations

import dataclasses
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

import ztransport as zt
from ztransport._broker import wire
from ztransport._ztransport import Notifier

_WINDOW_COUNT_MAX: Final = 65_536
"""The highest ``request_window_count`` that the protocol allows."""

_SPARE_COUNT: Final = 128
"""The requests that a client can have running at other brokers while one is frozen and full."""

_SILENCE_SECONDS: Final = 1.0
"""A broker counts as frozen if it sends nothing for this long after a ping."""

_POLL_SECONDS: Final = 0.005
"""How often waiting requests are offered again. The engine reports no forwarded reply to Python."""


def client_limits(limits: zt.Limits, waiting_max: int, brokers: int) -> zt.Limits:
    """Widen the request window beyond all that one broker can hold, if there are others.

    A window below the default is kept, because it was set to bound the memory for each client.
    """
    window = limits.request_window_count
    if brokers == 1 or window < zt.Limits.request_window_count:
        return limits
    widened = min(window + waiting_max // 2 + _SPARE_COUNT, _WINDOW_COUNT_MAX)
    return dataclasses.replace(limits, request_window_count=widened)


class _Waiting:
    """A message that waits for space in its broker's queue."""

    def __init__(self, message: zt.Message) -> None:
        self.message = message
        self.settled = Notifier(message.peer._engine)  # It wakes a task without Trio's Python code.
        self.error: zt.Error | None = None


class _Queue(OrderedDict[_Waiting, None]):
    """The waiting messages of one client for one broker."""

    refused_at = 0
    """The broker's load at the last refusal. Until it is lower, an attempt would only raise."""

    def add(self, message: zt.Message) -> Awaitable[None]:
        # Tasks start in any order, so the message takes its turn before its task exists.
        self[waiting := _Waiting(message)] = None
        return self._settled(waiting)

    async def _settled(self, waiting: _Waiting) -> None:
        try:
            if waiting in self:
                await waiting.settled.wait()
        finally:
            self.pop(waiting, None)
        if waiting.error is not None:
            raise waiting.error.passed_on()  # The broker has not seen it, so a retry is safe.


class Overflow:
    """A gateway's handler, which forwards each message to the broker of its ``route``.

    ``window`` is the request window before it was widened, and ``waiting_max`` bounds the engine's
    queue for each broker.
    """

    def __init__(
        self,
        route: Callable[[dict[str, bytes]], zt.Peer],
        window: int,
        waiting_max: int,
        tasks: trio.Nursery,
    ) -> None:
        self._route, self._window, self._tasks = route, window, tasks
        self._clients_max = waiting_max // window
        """The number of clients that cannot fill a broker's queue with ordinary windows."""
        self._queues: dict[zt.Peer, dict[zt.Peer, _Queue]] = {}
        """The waiting messages, by broker and client. Each broker in here has a task."""
        self._frozen: set[zt.Peer] = set()

    def forward(self, message: zt.Message) -> Awaitable[None] | None:
        """Forward a message, or return an awaitable that ends once it is forwarded or refused."""
        try:
            broker = self._route(message.metadata)
        except zt.Error:
            message._note_refused()  # A one-way message counts as undelivered.
            raise
        if self._queues and (queue := self._queues.get(broker, {}).get(message.peer)):
            if broker._running_requests < queue.refused_at:
                self._flush(queue, broker)
            if queue:
                return queue.add(message)
        try:
            message.forward(broker)
        except zt.Overloaded:
            if broker in self._frozen:
                raise _frozen_error(broker).passed_on() from None
            if not self._may_wait(message.peer, broker):
                raise
            return self._new_queue(message.peer, broker).add(message)
        return None

    def _may_wait(self, client: zt.Peer, broker: zt.Peer) -> bool:
        """Whether a broker's queue is full only because this client or a few have wide windows."""
        if broker in self._queues and len(self._queues[broker]) < self._clients_max:
            return True
        return client.statistics().requests_running > self._window

    def _new_queue(self, client: zt.Peer, broker: zt.Peer) -> _Queue:
        if broker not in self._queues:
            self._queues[broker] = {}
            self._tasks.start_soon(self._serve, broker)
        queue = self._queues[broker][client] = _Queue()
        queue.refused_at = broker._running_requests
        return queue

    async def _serve(self, broker: zt.Peer) -> None:
        """Forward what waits for a broker, and watch the broker, until all is back to normal."""
        queues = self._queues[broker]
        while queues or broker in self._frozen:
            await trio.sleep(_POLL_SECONDS)
            if await _is_frozen(broker):
                self._frozen.add(broker)
            else:
                self._frozen.discard(broker)
            for client, queue in list(queues.items()):
                self._flush(queue, broker)
                if not queue:
                    del queues[client]
        del self._queues[broker]

    def _flush(self, queue: _Queue, broker: zt.Peer) -> None:
        while queue:
            waiting = next(iter(queue))
            try:
                # The route raises if the broker has become unreachable.
                waiting.message.forward(self._route(waiting.message.metadata))
            except zt.Overloaded:
                if broker not in self._frozen:
                    queue.refused_at = broker._running_requests
                    return
                waiting.error = _frozen_error(broker)
            except zt.Error as error:
                waiting.message._note_refused()
                waiting.error = error.with_traceback(None)
            del queue[waiting]
            waiting.settled.notify()


async def _is_frozen(broker: zt.Peer) -> bool:
    """Ping a broker. One that is only busy may reply late, but sends other replies meanwhile."""
    with suppress(zt.Error):
        before = broker.statistics().bytes_received
        try:
            await broker.request("zt/ping", b"", timeout=_SILENCE_SECONDS)
        except zt.DeadlineExceeded:
            # A busy event loop runs the timer before it has read what the broker sent.
            is_silent = broker.statistics().bytes_received == before
            return broker.is_up and is_silent and not broker._has_unread_input
    return False


def _frozen_error(broker: zt.Peer) -> zt.Overloaded:
    # `QUEUE_FULL` tells a client's group that the gateway is not at fault.
    return zt.Overloaded(f"the broker at {broker.address} does not respond, and {wire.QUEUE_FULL}")
