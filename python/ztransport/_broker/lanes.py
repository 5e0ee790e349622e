"""The servers' side of `ztransport._lanes`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

import ztransport as zt
from ztransport._lanes import wire

_STOP_SECONDS_MAX: Final = 2.0
_POLL_SECONDS: Final = 0.005


class Lanes:
    """Forwards the messages of lanes as ``publish``, unless the program handles or routes those."""

    def __init__(
        self,
        node: zt.Node,
        dialler: zt.Node,
        layout: tuple[int, int],
        route: Callable[[dict[str, bytes]], zt.Peer],
        is_standard: Callable[[], bool],
    ) -> None:
        self._node, self._layout, self._route, self._is_standard = node, layout, route, is_standard
        self._default_handler = node._handler("", False)
        self._loads: dict[zt.Peer, int] = {}
        self._stopping: dict[zt.Peer, str | None] = {}
        """The connection on which each broker has last announced its stop."""
        dialler._handle(wire.STOPPING, self._note_stop, True)
        node._handle(wire.OPEN, self._open_lane, False)
        for number in range(layout[1]):
            node._handle(wire.subject(*layout, number), self._forward, False)

    def _open_lane(self, message: zt.Message) -> bytes:
        is_default = self._node._handler(wire.PLAIN, False) is self._default_handler
        if not (is_default and self._is_standard() and len(message.payload) == wire.NUMBER.size):
            return b""
        subject = wire.subject(*self._layout, *wire.NUMBER.unpack(message.payload))
        message.peer._open_lanes = {**getattr(message.peer, "_open_lanes", {}), subject: {}}
        return wire.LAYOUT.pack(*self._layout)

    def _forward(self, message: zt.Message) -> None:
        lanes, subject = getattr(message.peer, "_open_lanes", {}), message.subject
        used = lanes.get(subject)
        if used is not None and self._node._handler(wire.PLAIN, False) is self._default_handler:
            try:
                broker = self._route(message.metadata)
                connection = broker._local_address
                is_stopping = used and self._stopping.get(broker) == connection
                if is_stopping or (not broker._has_capacity and self._has_sent_goaway(broker)):
                    # It could wait for the next broker, and overtake those that this one refuses.
                    raise zt.ShuttingDown(f"the broker at {broker.address} is stopping").passed_on()
                if used.setdefault(broker, connection) == connection:
                    return message.forward(broker, wire.PLAIN)
            except (ConnectionError, zt.ShuttingDown, zt.Overloaded) as error:
                del lanes[subject]
                if isinstance(error, zt.ConnectFailed) and error.text.endswith(wire.UNREACHABLE):
                    raise zt.ConnectFailed(error.text + wire.CLOSED).passed_on() from None
                raise
        lanes.pop(subject, None)
        raise zt.NoHandler(f"{subject} is not open: request {wire.OPEN}").passed_on()

    def _has_sent_goaway(self, broker: zt.Peer) -> bool:
        """Whether a broker without capacity has no queue, which is the only other cause."""
        load = broker._running_requests
        # Statistics are costly, and a queue is still there if only the last message has joined it.
        if has_queue := self._loads.get(broker) == load or broker.statistics().pending_calls:
            self._loads[broker] = load + 1
        return not has_queue

    async def _note_stop(self, message: zt.Message) -> None:
        self._stopping[message.peer] = message.peer._local_address
        while message.peer.statistics().pending_calls:  # noqa: ASYNC110 - no event reports it
            await trio.sleep(_POLL_SECONDS)


async def announce_stop(gateways: list[zt.Peer]) -> None:
    """Wait until the gateways have nothing queued that this broker's successor would get."""

    async def announce(gateway: zt.Peer) -> None:
        with suppress(zt.Error):  # An earlier release has no handler.
            await gateway._request(wire.STOPPING, b"", _STOP_SECONDS_MAX, None)

    async with trio.open_nursery() as tasks:
        for gateway in gateways:
            tasks.start_soon(announce, gateway)
