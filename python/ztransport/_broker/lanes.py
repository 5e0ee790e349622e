"""A gateway's side of `ztransport._lanes`."""

from __future__ import annotations

from collections.abc import Callable

import ztransport as zt
from ztransport._lanes import wire


class Lanes:
    """Forwards the messages of lanes as ``publish``, unless the program handles or routes those."""

    def __init__(
        self,
        node: zt.Node,
        layout: tuple[int, int],
        route: Callable[[dict[str, bytes]], zt.Peer],
        is_standard: Callable[[], bool],
    ) -> None:
        self._node, self._layout, self._route, self._is_standard = node, layout, route, is_standard
        self._default_handler = node._handler("", False)
        self._loads: dict[zt.Peer, int] = {}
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
                if not broker._has_capacity:
                    self._refuse_after_goaway(broker)
                if used.setdefault(broker, connection := broker._local_address) == connection:
                    return message.forward(broker, wire.PLAIN)
            except (ConnectionError, zt.ShuttingDown, zt.Overloaded):
                del lanes[subject]
                raise
        lanes.pop(subject, None)
        raise zt.NoHandler(f"{subject} is not open: request {wire.OPEN}").passed_on()

    def _refuse_after_goaway(self, broker: zt.Peer) -> None:
        """Keep a message from waiting for the next broker, ahead of those that this one refuses."""
        load = broker._running_requests
        # Statistics are costly, and a queue is still there if only the last message has joined it.
        if self._loads.get(broker) != load and not broker.statistics().pending_calls:
            raise zt.ShuttingDown(f"the broker at {broker.address} is reconnecting").passed_on()
        self._loads[broker] = load + 1
