"""A client for `ztransport.broker`, directly or through a gateway, under Trio and asyncio.

::

    await publish(gateway, "orders", b"tea")

    async with subscribe(gateway, "orders") as orders:
        async for order in orders:
            print(order.offset, order.payload)
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from struct import Struct
from typing import Final, NamedTuple, Self

import sniffio
import trio

import ztransport as zt

__all__ = ["Delivery", "Subscriber", "publish", "subscribe"]

_POSITION: Final = Struct("<Q8s")
_PAUSE_SECONDS_MIN: Final = 0.02
_PAUSE_SECONDS_MAX: Final = 0.5

_TEMPORARY: Final = (ConnectionError, zt.ShuttingDown, zt.Overloaded)
"""The errors of a server that is unreachable, restarting or busy."""

_INTERRUPTED: Final = (*_TEMPORARY, zt.DeadlineExceeded, zt.ProtocolError)
"""The errors after which a subscriber subscribes again."""

_logger = logging.getLogger("ztransport.pubsub")


async def publish(
    peer: zt.Peer,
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

    Args:
        peer: A broker, or a gateway in front of brokers.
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
    metadata = {} if key is None and partition is None else _route(key, partition)
    metadata["topic"] = _encoded(topic)
    began, left, pause = _now(), timeout, _PAUSE_SECONDS_MIN
    while True:
        try:
            reply = await peer.request("publish", payload, metadata=metadata, timeout=left)
            return int.from_bytes(reply, "little")
        except _TEMPORARY as error:
            deadline = math.inf if timeout is None else began + timeout
            # An attempt with too little time would time out, and leave the outcome unknown.
            is_safe = isinstance(error, zt.Error) and error.retry_safe
            if not is_safe or _now() + 2 * pause > deadline or await _closes_within(peer, pause):
                raise
        left = None if timeout is None else max(0.0, deadline - _now())
        pause = min(2 * pause, _PAUSE_SECONDS_MAX)


class Delivery(NamedTuple):
    """A message of a topic."""

    payload: bytes
    """What was published."""

    offset: int
    """Its number in its partition. Offsets restart with the broker."""

    position: bytes
    """The point after this message, at which `subscribe` can resume."""


class _Feed:
    """One ``subscribe`` stream, whose first message has been read."""

    def __init__(self, stream: zt.Stream, first: bytes) -> None:
        if len(first) != _POSITION.size:
            raise zt.NotSupported("the broker is too old to report its epoch: upgrade it")
        self.stream = stream
        self.start, self.epoch = _POSITION.unpack(first)
        self.offset: int = self.start
        self.first_new = 0
        """The offset of the first message that is no duplicate."""

    def has_ended(self) -> bool:
        """Whether nothing more will arrive. Messages may still be unread."""
        return self.stream._is_closed or self.stream.is_peer_finished

    def acknowledge(self) -> None:
        """Acknowledge all that was read."""
        self.stream.acknowledge(1 + self.offset - self.start)


class Subscriber:
    """An asynchronous iterator of `Delivery`, for one task. Create one with `subscribe`."""

    def __init__(
        self,
        peer: zt.Peer,
        topic: str,
        route: dict[str, bytes],
        position: bytes,
        on_gap: Callable[[int | None], object] | None,
    ) -> None:
        self._peer, self._topic, self._route = peer, topic, route
        self._position, self._on_gap = position, on_gap
        self._feed: _Feed | None = None
        self._successor: _Feed | None = None
        """The stream that is read once `_feed` has no more messages."""
        self._retry_at = -math.inf
        self._is_interrupted = self._is_closed = False

    def __aiter__(self) -> Self:
        """Iterate over the messages."""
        return self

    async def __anext__(self) -> Delivery:
        """Acknowledge the previous message, and return the next. A cancelled call consumes none."""
        while not self._is_closed:
            if self._feed is not None and self._feed.has_ended():
                await self._look_ahead(self._feed)
            feed = self._feed or await self._resume()
            try:
                payload = await feed.stream.__anext__()
            except (StopAsyncIteration, *_INTERRUPTED):
                _abandon(feed.stream)
                self._feed = None
                continue
            offset = feed.offset
            feed.offset = offset + 1
            if offset >= feed.first_new:
                self._position = _POSITION.pack(offset + 1, feed.epoch)
                # The constructor of a named tuple is Python code, and costs twice as much.
                return tuple.__new__(Delivery, (payload, offset, self._position))
        raise StopAsyncIteration

    async def unsubscribe(self) -> None:
        """Give up the place at the broker, and end the iteration. Waits while it is unreachable."""
        while not self._is_closed:
            feed = self._feed or await self._resume()
            with suppress(*_INTERRUPTED):
                if not feed.has_ended():
                    feed.acknowledge()
                    feed.stream.finish()
                    async for _ in feed.stream.batches(hold=True):
                        pass
                    self._close()
            _abandon(feed.stream)
            self._feed = None

    async def _look_ahead(self, feed: _Feed) -> None:
        """Try to subscribe again while the messages of an ended stream are still being read.

        They may take long to process, and a new broker waits for its subscribers only a minute.
        """
        is_due = _now() >= self._retry_at and self._peer.is_up
        if not is_due or not (self._successor is None or self._successor.stream.is_closed):
            return
        with suppress(*_INTERRUPTED):
            successor = await self._open(_PAUSE_SECONDS_MAX)
            if self._successor is not None:
                _abandon(self._successor.stream)
            self._successor = successor
            if self._missed(successor) == 0:  # It has the same messages, and can acknowledge them.
                _abandon(feed.stream)
                self._feed = None

    async def _resume(self) -> _Feed:
        """Switch to a new stream, and report the gap before it."""
        feed = self._successor = self._successor or await self._open_patiently()
        if (missed := self._missed(feed)) != 0:
            cause = "its broker has restarted" if missed is None else f"{missed} were dropped"
            _logger.warning("the subscriber of %r may have missed messages: %s", self._topic, cause)
            if self._on_gap is not None and inspect.isawaitable(told := self._on_gap(missed)):
                await told
        if missed != 0 or not self._position:
            self._position = _POSITION.pack(feed.start, feed.epoch)
        feed.first_new = _POSITION.unpack(self._position)[0]
        self._feed, self._successor = feed, None
        return feed

    def _missed(self, feed: _Feed) -> int | None:
        """Return the number of messages between the position and a stream; `None` if unknown."""
        if not self._position:
            return 0
        offset, epoch = _POSITION.unpack(self._position)
        return max(0, int(feed.start - offset)) if epoch == feed.epoch else None

    async def _open_patiently(self) -> _Feed:
        while True:
            if (pause := self._retry_at - _now()) > 0:
                await _closes_within(self._peer, pause)
            try:
                feed = await self._open(None)
            except _INTERRUPTED as error:
                if await _closes_within(self._peer, _PAUSE_SECONDS_MIN):
                    raise
                if not self._is_interrupted:
                    _logger.warning("cannot subscribe to %r, and retrying: %s", self._topic, error)
                self._is_interrupted = True
            else:
                return feed

    async def _open(self, timeout: float | None) -> _Feed:
        metadata = {**self._route, "with_epoch": self._position}
        self._retry_at = _now() + _PAUSE_SECONDS_MAX * random.uniform(0.5, 1)  # noqa: S311
        stream = await self._peer.open_stream(
            "subscribe", _encoded(self._topic), metadata=metadata, timeout=timeout
        )
        try:
            if (first := await anext(stream, None)) is None:
                raise zt.ShuttingDown("the broker has ended the subscription")  # noqa: TRY301
            feed = _Feed(stream, first)
        except BaseException:
            _abandon(stream)
            raise
        if self._is_interrupted:
            _logger.warning("subscribed to %r again", self._topic)
        self._is_interrupted = False
        return feed

    def _close(self) -> None:
        self._is_closed = True
        for feed in filter(None, (self._feed, self._successor)):
            _abandon(feed.stream)
        self._feed = self._successor = None


@asynccontextmanager
async def subscribe(
    peer: zt.Peer,
    topic: str,
    *,
    key: bytes | str | None = None,
    partition: int | None = None,
    position: bytes | None = None,
    on_gap: Callable[[int | None], object] | None = None,
) -> AsyncIterator[Subscriber]:
    """Subscribe to one partition of a topic, for the duration of an ``async with`` block.

    The block begins once the broker has accepted. After an outage, the subscriber resumes where it
    was and drops duplicates. It retries until ``peer`` is closed. A message is acknowledged when
    the next one is requested, or when the block ends without an exception.

    The broker keeps the subscriber's place under its node id, also after the block, until
    `Subscriber.unsubscribe`.

    Args:
        peer: A broker, or a gateway in front of brokers.
        topic: The topic's name. The broker creates it on first use.
        key: Selects the partition by its hash. Default: none.
        partition: Selects the partition by its number. Default: 0.
        position: A stored `Delivery.position` to resume after. Default: the subscriber's place, or
            else the oldest message that is not consumed.
        on_gap: A function that is called or awaited before the first message after a gap. It gets
            the number of messages that the broker has dropped, or `None` if the broker has
            restarted. By default, a gap is only logged.

    Raises:
        Rejected: The topic's name or the partition is invalid, or ``position`` is beyond the
            partition's end.
        LimitExceeded: The broker has too many topics.
        Closed: ``peer`` is closed.
        NotSupported: The broker is too old to report positions.
        ConfigurationError: Both ``key`` and ``partition`` are given, or ``position`` is not a
            position.

    Example::

        async with pubsub.subscribe(broker, "orders") as orders:
            async for order in orders:
                print(order.offset, order.payload)
    """
    given: object = position  # Callers without type checks may pass anything.
    if position and not (isinstance(given, bytes) and len(given) == _POSITION.size):
        raise zt.ConfigurationError("position is the 16 bytes of a Delivery.position, or None")
    subscriber = Subscriber(peer, topic, _route(key, partition), position or b"", on_gap)
    try:
        await subscriber._resume()
        yield subscriber
        if subscriber._feed is not None:
            with suppress(*_INTERRUPTED):
                subscriber._feed.acknowledge()
    finally:
        subscriber._close()


def _abandon(stream: zt.Stream) -> None:
    """End a stream so that the broker keeps its place, which a plain `close` would give up."""
    with suppress(*_INTERRUPTED):
        stream.reset(zt.ConnectionLost("the subscriber has left, and may return"))
    stream.close()


def _route(key: bytes | str | None, partition: int | None) -> dict[str, bytes]:
    if key is None:
        return {} if partition is None else {"partition": str(partition).encode()}
    if partition is not None:
        raise zt.ConfigurationError("give key or partition, not both")
    return {"key": _encoded(key)}


def _encoded(text: bytes | str) -> bytes:
    return text.encode() if isinstance(text, str) else text


def _now() -> float:
    is_trio = sniffio.current_async_library() == "trio"
    return trio.current_time() if is_trio else asyncio.get_running_loop().time()


async def _closes_within(peer: zt.Peer, seconds: float) -> bool:
    """Wait for ``seconds``, unless the peer is closed for good. Return whether it is."""
    is_trio = sniffio.current_async_library() == "trio"
    with suppress(trio.TooSlowError, TimeoutError):
        if is_trio:
            with trio.fail_after(seconds):
                await peer.wait_closed()
        else:
            async with asyncio.timeout(seconds):
                await peer.wait_closed()
        return True
    return False
