"""Keeps the requests for a frozen broker from filling a client's window at the gateway.

All publishes of a client share one flow-control window, whichever broker they are for. So a gateway
with several brokers advertises a window that is larger than what one broker can hold, in flight and
in its queue. That alone would turn a long burst for a healthy broker into `Overloaded` errors,
where it should wait. The requests that only the larger window has admitted therefore wait here,
in order, and are refused only while their broker is frozen.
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

_WINDOW_COUNT_MAX: Final = 65_536
"""The highest ``request_window_count`` that the protocol allows."""

_SILENCE_SECONDS: Final = 1.0
"""A broker counts as frozen if it sends nothing for this long after a ping."""

_POLL_SECONDS: Final = 0.005
"""How often waiting requests are offered again. The engine reports no forwarded reply to Python."""


def client_limits(limits: zt.Limits, waiting_max: int, brokers: int) -> zt.Limits:
    """Widen the request window by all that one broker can hold, if there are others.

    A window below the default is kept, because it was set to bound the memory for each client.
    """
    window = limits.request_window_count
    if brokers == 1 or window < zt.Limits.request_window_count:
        return limits
    widened = min(2 * window + waiting_max // 2, _WINDOW_COUNT_MAX)
    return dataclasses.replace(limits, request_window_count=widened)


class _Waiting:
    """A message that waits for space in its broker's queue."""

    def __init__(self, message: zt.Message) -> None:
        self.message = message
        self.settled = trio.Event()
        self.error: zt.Error | None = None


_Queue = OrderedDict[_Waiting, None]


class Overflow:
    """Wraps a gateway's handler ``forward``, which sends a message to the broker of its ``route``.

    A client with at most ``window`` running requests is refused as soon as the queue is full.
    """

    def __init__(
        self,
        forward: Callable[[zt.Message], None],
        route: Callable[[dict[str, bytes]], zt.Peer],
        window: int,
        tasks: trio.Nursery,
    ) -> None:
        self._forward, self._route, self._window, self._tasks = forward, route, window, tasks
        self._queues: dict[zt.Peer, dict[zt.Peer, _Queue]] = {}
        """The waiting messages, by broker and client. Each broker in here has a task."""
        self._frozen: set[zt.Peer] = set()

    def forward(self, message: zt.Message) -> Awaitable[None] | None:
        """Forward a message, or return an awaitable that ends once it is forwarded or refused."""
        if self._queues and (queue := self._queue_ahead_of(message)):
            return self._enqueue(queue, message)
        try:
            self._forward(message)
        except zt.Overloaded:
            broker = self._route(message.metadata)
            if broker in self._frozen:
                raise _frozen_error(broker).passed_on() from None
            if message.peer.statistics().requests_running <= self._window:
                raise
            if broker not in self._queues:
                self._queues[broker] = {}
                self._tasks.start_soon(self._serve, broker)
            return self._enqueue(self._queues[broker].setdefault(message.peer, _Queue()), message)
        return None

    def _queue_ahead_of(self, message: zt.Message) -> _Queue | None:
        try:
            return self._queues[self._route(message.metadata)][message.peer]
        except (KeyError, zt.Error):
            return None

    def _enqueue(self, queue: _Queue, message: zt.Message) -> Awaitable[None]:
        # Tasks start in any order, so the message takes its turn before its task exists.
        queue[waiting := _Waiting(message)] = None
        return _settled(queue, waiting)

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
                self._forward(waiting.message)
            except zt.Overloaded:
                if broker not in self._frozen:
                    return
                waiting.error = _frozen_error(broker)
            except zt.Error as error:
                waiting.error = error.with_traceback(None)
            del queue[waiting]
            waiting.settled.set()


async def _settled(queue: _Queue, waiting: _Waiting) -> None:
    try:
        await waiting.settled.wait()
    finally:
        queue.pop(waiting, None)
    if waiting.error is not None:
        raise waiting.error.passed_on()  # The broker has not seen it, so a retry is safe.


async def _is_frozen(broker: zt.Peer) -> bool:
    """Ping a broker. One that is only busy may reply late, but sends other replies meanwhile."""
    with suppress(zt.Error):
        before = broker.statistics().bytes_received
        try:
            await broker.request("zt/ping", b"", timeout=_SILENCE_SECONDS)
        except zt.DeadlineExceeded:
            return broker.is_up and broker.statistics().bytes_received == before
    return False


def _frozen_error(broker: zt.Peer) -> zt.Overloaded:
    # `QUEUE_FULL` tells a client's group that the gateway is not at fault.
    return zt.Overloaded(f"the broker at {broker.address} does not respond, and {wire.QUEUE_FULL}")
