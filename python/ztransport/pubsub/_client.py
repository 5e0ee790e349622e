"""`publish`, `subscribe`, and the subscriber that reads a topic."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import cache
from time import monotonic
from typing import Final, Literal, NamedTuple, Self
from zlib import crc32

import ztransport as zt
from ztransport import Peer
from ztransport._types import public
from ztransport._ztransport import Notifier
from ztransport.pubsub._lanes.calls import UNTRACED_REQUEST, Publish, cancel, through_peer
from ztransport.pubsub._lanes.queues import Lanes
from ztransport.pubsub._merge import Merge, open_merge
from ztransport.pubsub._reader import Reader, open_reader
from ztransport.pubsub._source import (
    PAUSE_SECONDS_MIN,
    TEMPORARY,
    Source,
    encoded,
    may_be_from_broker,
    now,
)

__all__ = ["Delivery", "Subscriber", "publish", "subscribe"]

_PAUSE_SECONDS_MAX: Final = 0.5

_logger = logging.getLogger("ztransport.pubsub")

_from_bytes: Final = int.from_bytes


@public("ztransport.pubsub")
async def publish(  # noqa: C901, PLR0915 - the hot path, in one frame
    peer: zt.Peer | zt.Group,
    topic: str,
    payload: zt.Payload,
    *,
    key: bytes | str | None = None,
    partition: int | None = None,
    timeout: float | None = 30.0,
) -> int:
    """Queue a message at a broker, and return its offset.

    While the broker is unreachable, restarting or full, the call is retried. It never queues a
    message twice: an error that is not `Error.retry_safe` is raised at once.

    Behind a gateway, each broker has its own queue, so a slow one delays no other. Concurrent calls
    for one partition usually keep their order there. For strict order, await each before the next.

    Args:
        peer: A broker, a gateway in front of brokers, or a group of such gateways.
        topic: The topic's name. The broker creates it on first use.
        payload: The message, as `bytes` or another buffer.
        key: Selects the partition by its hash. Default: none.
        partition: Selects the partition by its number. Default: 0.
        timeout: Seconds for all attempts together, after which the last error is raised.
            Default: 30. `None` retries until ``peer`` is closed.

    Raises:
        Overloaded: The queue stayed full.
        ShuttingDown: The broker did not come back in time.
        DeadlineExceeded: No reply arrived within ``timeout``.
        ConnectionLost: The connection ended before the reply arrived, or ``peer`` is closed.
        Rejected: The topic's name or the partition is invalid.
        LimitExceeded: The message is too large, or the broker has too many topics.
        ConfigurationError: Both ``key`` and ``partition`` are given.

    Example::

        offset = await pubsub.publish(broker, "orders", b"tea", key="customer-12")
    """
    is_routed = key is not None or partition is not None
    metadata = _route(key, partition) if is_routed else {}
    # rust/proto/src/connection/request.rs reads this key, to keep a topic's messages in order.
    metadata["topic"] = topic.encode() if type(topic) is str else encoded(topic)
    began, call = monotonic(), None
    if type(peer) is not Peer and type(peer) is zt.Group:
        peer._expect_upstream_errors(may_be_from_broker)
        call = _through_group()(peer, _number(metadata) if is_routed else 0, timeout)
    elif type(peer) is not Peer or (request := Peer.request) is not Publish.request:
        pass  # A subclass or a wrapper may override `request`, and so gets no lanes.
    elif type(lanes := getattr(peer, "_lanes", "")) is Lanes:
        number = _number(metadata) if is_routed else 0
        if request is not UNTRACED_REQUEST or (ticket := lanes.follow(number, timeout)) is None:
            call = Publish(peer, lanes, number, timeout)
        else:
            # The usual case of `Publish.attempt`. Even a bare coroutine would cost a tenth more.
            waiter = None
            try:
                waiter = peer._request(ticket.subject, payload, timeout, metadata)
                await (waiter.future or waiter)
                return _from_bytes(waiter.unwrap(), "little")
            except zt.Error as error:
                call = Publish(peer, lanes, number, timeout)
                call.take_over(ticket, began, error)
            except BaseException as cause:
                cancel(waiter, cause)
                raise
            finally:
                ticket.stop()
    elif lanes != peer._connection_id:
        call = through_peer(peer, _number(metadata), timeout)
    left, pause, deadline = timeout, PAUSE_SECONDS_MIN, None
    try:
        while True:
            try:
                reply = await (
                    peer.request("publish", payload, metadata=metadata, timeout=left)
                    if call is None
                    else call.attempt(payload, metadata, left)
                )
                return _from_bytes(reply, "little")
            except TEMPORARY as error:
                if deadline is None:  # The loop's clock is too costly to read for every message.
                    spent = monotonic() - began
                    deadline = math.inf if timeout is None else now() + timeout - spent
                # An attempt with too little time would time out, and leave the outcome unknown.
                is_safe = isinstance(error, zt.Error) and error.retry_safe
                if not is_safe or now() + 2 * pause > deadline:
                    raise
                if await (call or peer)._closes_within(pause):
                    raise
            left = None if timeout is None else max(0.0, deadline - now())
            pause = min(2 * pause, _PAUSE_SECONDS_MAX)
    finally:
        if call is not None and call.is_held:
            call.release()


@cache
def _through_group() -> Callable[[zt.Group, int, float | None], Publish | None]:
    """Import the lanes of groups on first use. Groups cost several times this module's import."""
    from ztransport.pubsub._lanes.groups import through_group

    return through_group


def _number(route: dict[str, bytes]) -> int:
    """Return the number that selects a lane. The server rejects an invalid partition on any."""
    if "partition" in route:
        return int(route["partition"][:9]) if route["partition"].isdigit() else 0
    return crc32(route["key"]) if "key" in route else 0


@public("ztransport.pubsub")
class Delivery(NamedTuple):
    """A message of a topic."""

    payload: bytes
    """What was published."""

    offset: int
    """Its number in its partition. Offsets restart with the broker."""

    position: bytes
    """The point after this message, at which `subscribe` can resume all that it was reading."""


@public("ztransport.pubsub")
class Subscriber:
    """An asynchronous iterator of `Delivery`, which one task reads. Create one with `subscribe`."""

    def __init__(self, source: Source, opened: Reader | Merge) -> None:
        self._source, self._opened, self._reader = source, opened, opened
        self._left = Notifier(source.server._engine)
        self._unacknowledged: tuple[bytes, int, bytes] | None = None
        self._leaving = 0
        """The number of running calls of `unsubscribe`."""
        self._is_closed = False

    def __aiter__(self) -> Self:
        """Iterate over the messages."""
        return self

    async def __anext__(self) -> Delivery:
        """Acknowledge the previous message, and return the next. A cancelled call consumes none."""
        reader = self._reader
        while not self._is_closed:
            if self._leaving:
                await self._left.wait()
                continue
            self._unacknowledged = taken = reader.take()
            if taken is not None:
                # The constructor of a named tuple is Python code, and costs twice as much.
                return tuple.__new__(Delivery, taken)
            if reader.must_resume:
                await reader.resume()
                reader = self._proceed()
            else:
                await reader.wait()
        raise StopAsyncIteration

    def _proceed(self) -> Reader | Merge:
        """Act on what a new stream has reported: added partitions, and lost messages."""
        if isinstance(self._opened, Merge) and not (self._leaving or self._is_closed):
            self._reader = self._opened.current()
        self._source.raise_losses()
        return self._reader

    def acknowledge(self) -> None:
        """Acknowledge the last message that was read. It never waits.

        Asking for the next message does this too. Call it before you leave the block after a
        message that you have processed, or that message comes again.
        """
        if not self._is_closed:
            self._reader.acknowledge()
            self._unacknowledged = None

    async def unsubscribe(self) -> None:
        """Give up the place at the broker, and end the iteration. Waits while it is unreachable.

        Any task of the same event loop may call it. It acknowledges the last message that was read.
        """
        if self._is_closed:
            return
        self._leaving += 1
        try:
            await self._reader.leave()
            self._is_closed = True
        finally:
            self._leaving -= 1
            self._left.notify()


@public("ztransport.pubsub")
@asynccontextmanager
async def subscribe(
    peer: zt.Peer | zt.Group,
    topic: str,
    *,
    key: bytes | str | None = None,
    partition: int | Literal["all"] | None = None,
    position: bytes | None = None,
    on_gap: Callable[[int | None], object] | None = None,
) -> AsyncIterator[Subscriber]:
    """Subscribe to a topic or one of its partitions, for the duration of an ``async with`` block.

    The block begins once the broker has accepted. After an outage, the subscriber resumes where it
    was and drops duplicates. It retries until ``peer`` is closed. A message is acknowledged when
    the next one is requested, or by `Subscriber.acknowledge`. Leaving the block acknowledges
    nothing.

    The broker keeps the subscriber's place under its node id, also after the block, until
    `Subscriber.unsubscribe`. It gives the place up if it needs the space after 20 seconds, unless
    the subscriber is declared there.

    Args:
        peer: A broker, a gateway in front of brokers, or a group of such gateways.
        topic: The topic's name. The broker creates it on first use.
        key: Is refused, because the broker stores no keys to filter by. Default: none.
        partition: Selects one partition by its number. By default, and with ``"all"``, it reads
            every partition, each in its own order. The block then begins without those whose
            brokers are unreachable.
        position: A stored `Delivery.position` to resume after. Default: the subscriber's place, or
            else the oldest message that is not consumed.
        on_gap: A function that is called or awaited before the first message after a gap. It gets
            the number of messages that the broker has dropped, or `None` if that is unknown: the
            broker has restarted, or was reached late by a subscription without a position. By
            default, dropped messages raise `Rejected` once, and other gaps are logged.

    Raises:
        Rejected: The topic's name or the partition is invalid, or ``position`` is beyond the
            partition's end. With the code 2, messages were dropped, and with 3, the gateway hides
            some. Reading can raise those two as well, and can continue afterwards.
        LimitExceeded: The broker has too many topics.
        Closed: ``peer`` is closed.
        NotSupported: The server is no broker or gateway.
        ConfigurationError: ``key`` is given, or ``position`` is not a position of this kind of
            subscription.

    Example::

        async with pubsub.subscribe(broker, "orders") as orders:
            async for order in orders:
                print(order.offset, order.payload)
    """
    if key is not None:
        raise zt.ConfigurationError(
            "a subscription cannot select a key, because a partition has the messages of many: give"
            " each key a topic, or pass the partition's number"
        )
    with closing(Source(peer, topic, _PAUSE_SECONDS_MAX)) as source:
        async with (
            open_merge(source, position, on_gap, is_all=partition == "all")
            if partition is None or partition == "all"
            else open_reader(source, partition, position, on_gap)
        ) as opened:
            subscriber = Subscriber(source, opened)
            try:
                subscriber._proceed()
                yield subscriber
                if (last := subscriber._unacknowledged) and not subscriber._is_closed:
                    _logger.warning(
                        "the message at offset %d of %r is not acknowledged, and will come again:"
                        " if it is processed, call acknowledge() before you leave the block",
                        last[1],
                        topic,
                    )
            finally:
                subscriber._is_closed = True


def _route(key: bytes | str | None, partition: int | None) -> dict[str, bytes]:
    if key is None:
        return {} if partition is None else {"partition": str(partition).encode()}
    if partition is not None:
        raise zt.ConfigurationError("give key or partition, not both")
    return {"key": key.encode() if type(key) is str else encoded(key)}
