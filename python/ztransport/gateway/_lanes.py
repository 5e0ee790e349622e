"""A gateway's side of the lanes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, Protocol

import trio

import ztransport as zt
from ztransport._broker import lane_wire, layouts, refusals
from ztransport.topics import partition_of

_POLL_SECONDS: Final = 0.01


class Brokers(Protocol):
    """What the lanes use of `ztransport.gateway.Brokers`."""

    _node: zt.Node
    count: int
    partitions: int
    peers: dict[int, zt.Peer]

    def at(self, partition: int, /) -> zt.Peer:
        """Return the broker of a partition."""


class GatewayLanes:
    """Forwards the messages of lanes as ``publish``, unless the program handles or routes those."""

    def __init__(self, node: zt.Node, brokers: Brokers, is_standard: Callable[[], bool]) -> None:
        self._node, self._brokers, self._is_standard = node, brokers, is_standard
        self._layout = brokers.partitions, brokers.count
        self._stamp = layouts.stamp(brokers.partitions)
        self._default_handler = node._handler("", False)
        self._loads: dict[zt.Peer, int] = {}
        self._stopping: dict[zt.Peer, int | None] = {}
        """The connection on which each broker has last announced its stop."""
        brokers._node._handle(lane_wire.STOPPING, self._note_stop, True)
        node._handle(lane_wire.OPEN, self._open_lane, False)
        node._handle(lane_wire.PROBE, self._probe, True)
        self.divide(1)

    def divide(self, count: int) -> None:
        """Offer enough lanes to keep the ``count`` brokers of an inner gateway apart too."""
        partitions, lanes = self._layout
        self._layout = partitions, max(lanes, min(math.lcm(lanes, count), partitions))
        for number in range(self._layout[1]):
            self._node._handle(lane_wire.subject(*self._layout, number), self._forward, False)

    @property
    def count(self) -> int:
        """The number of lanes that the gateway offers to each publisher."""
        return self._layout[1]

    def _open_lane(self, message: zt.Message) -> bytes:
        is_default = self._node._handler(lane_wire.PLAIN, False) is self._default_handler
        is_valid = len(message.payload) == lane_wire.NUMBER.size
        if not (is_default and is_valid and self._is_standard()):
            return b""
        (number,) = lane_wire.NUMBER.unpack(message.payload)
        subject = lane_wire.subject(*self._layout, number)
        # A retry is refused during a broker's outage only if it names this lane's subject. A client
        # with another layout must get the reply, or its lane would delay the healthy brokers too.
        if message.metadata.get(lane_wire.RETRY) == subject.encode():
            try:
                self._brokers.at(number % self._brokers.partitions)
            except zt.ConnectFailed as error:
                if (marked := _marked(error)) is not None:
                    raise marked from None
        message.peer._open_lanes = {**getattr(message.peer, "_open_lanes", {}), subject: {}}
        return lane_wire.LAYOUT.pack(*self._layout)

    async def _probe(self, message: zt.Message) -> bytes:
        """Return a probe's number once that partition's broker has responded."""
        brokers, payload = self._brokers, message.payload
        if len(payload) != lane_wire.NUMBER.size or not self._is_standard():
            return b""
        try:
            broker = brokers.at(lane_wire.NUMBER.unpack(payload)[0] % brokers.partitions)
            if not broker._has_capacity and self._has_sent_goaway(broker):
                return lane_wire.NO_BROKER  # A queued probe would hide the stop from `_forward`.
            await (
                waiter := broker._request(lane_wire.PROBE, payload, lane_wire.PROBE_SECONDS, None)
            )
            return waiter.unwrap() or payload
        except zt.Error as error:
            return payload if isinstance(error, zt.NoHandler) else lane_wire.NO_BROKER

    def _forward(self, message: zt.Message) -> None:
        lanes, subject = getattr(message.peer, "_open_lanes", {}), message.subject
        used, brokers = lanes.get(subject), self._brokers
        if (
            used is not None
            and self._node._handler(lane_wire.PLAIN, False) is self._default_handler
        ):
            try:
                # This inlines `Brokers.of` for speed. A broker with capacity is reachable.
                partition = partition_of(message.metadata, brokers.partitions)
                broker, is_stopping = brokers.peers.get(partition % brokers.count), False
                if broker is None or not broker._has_capacity:
                    is_stopping = self._has_sent_goaway(broker := brokers.at(partition))
                connection = broker._connection_id
                if self._stopping.get(broker) == connection:
                    # A reopened lane may try until the GOAWAY: the broker's node may serve again.
                    is_stopping = is_stopping or bool(used) or broker._is_ending
                if is_stopping:
                    # It could wait for the next broker, and overtake those that this one refuses.
                    raise zt.ShuttingDown(f"the broker at {broker.address} is stopping").passed_on()
                if used.setdefault(broker, connection) == connection:
                    return message._forward_pinned(broker, lane_wire.PLAIN, self._stamp)
            except (ConnectionError, zt.ShuttingDown, zt.Overloaded) as error:
                del lanes[subject]
                if (marked := _marked(error)) is not None:
                    raise marked from None
                raise
        lanes.pop(subject, None)
        raise zt.NoHandler(f"{subject} is not open: request {lane_wire.OPEN}").passed_on()

    def _has_sent_goaway(self, broker: zt.Peer) -> bool:
        """Whether a broker without capacity has no queue, which is the only other cause."""
        load = broker._running_requests
        # Statistics are costly, and a queue is still there if only the last message has joined it.
        if has_queue := self._loads.get(broker) == load or broker.statistics().pending_calls:
            self._loads[broker] = load + 1
        return not has_queue

    async def _note_stop(self, message: zt.Message) -> None:
        self._stopping[message.peer] = message.peer._connection_id
        while message.peer.statistics().pending_calls:  # noqa: ASYNC110 - no event reports it
            await trio.sleep(_POLL_SECONDS)


def _marked(error: Exception) -> zt.Error | None:
    """Return the refusal that closes a lane, if the lane's own broker is unreachable."""
    if isinstance(error, zt.ConnectFailed) and refusals.kind(error) is refusals.Kind.UNREACHABLE:
        return zt.ConnectFailed(error.text + refusals.LANE_CLOSED).passed_on()
    return None
