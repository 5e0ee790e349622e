"""Opens a client's streams at a broker, a gateway or a group of gateways, and retries."""

from __future__ import annotations

import itertools
import logging
import math
import random
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final, TypeAlias, cast
from weakref import WeakKeyDictionary

import ztransport as zt
from ztransport._backends import base
from ztransport._broker import refusals, wire
from ztransport._broker.reports import REPEAT_SECONDS, Throttle

Server: TypeAlias = "zt.Peer | zt.Group"

TEMPORARY: Final = (ConnectionError, zt.ShuttingDown, zt.Overloaded)
"""The errors of a server that is unreachable, restarting or busy."""

INTERRUPTED: Final = (*TEMPORARY, zt.DeadlineExceeded, zt.ProtocolError)
"""The errors after which a subscriber subscribes again."""

PAUSE_SECONDS_MIN: Final = 0.02

_PROMPT_SECONDS: Final = 0.4
"""How long a broker may take to accept a subscription before its start counts as late.

That covers two round trips between continents, which a whole topic needs.
"""

_PROMPT_SECONDS_PER_PARTITION: Final = 0.002
"""Extends `_PROMPT_SECONDS` for a process that opens hundreds of streams at once."""

_logger = logging.getLogger("ztransport.pubsub")


def now() -> float:
    """Return the running loop's time in seconds."""
    return base.running().now()


def may_be_from_broker(error: zt.Error) -> bool:
    """Whether a healthy gateway fails a call like this while its broker is down or full."""
    if isinstance(error, zt.Overloaded):
        return refusals.kind(error) is refusals.Kind.QUEUE_FULL
    return isinstance(error, zt.ConnectionLost | zt.ShuttingDown | zt.DeadlineExceeded)


def abandon(stream: zt.Stream) -> None:
    """End a stream so that the broker keeps its place, which a plain `close` would give up."""
    with suppress(*INTERRUPTED):
        stream.reset(zt.ConnectionLost("the subscriber has left, and may return"))
    stream.close()


class Warnings:
    """Logs each outage and restart of a server once, however many subscriptions it affects."""

    def __init__(self) -> None:
        self._retrying = 0
        self._restarts: deque[bytes] = deque(maxlen=256)
        self._late_starts = Throttle(REPEAT_SECONDS)

    def begin_retrying(self, topic: str, error: Exception) -> None:
        """Count a subscription as reconnecting, and log it if it is the first."""
        if not self._retrying:
            _logger.warning("cannot subscribe to %r, and retrying: %s", topic, error)
        self._retrying += 1

    def end_retrying(self, topic: str, *, is_subscribed: bool) -> None:
        """Note that a subscription has reconnected or ended, and log the last that reconnects."""
        self._retrying -= 1
        if is_subscribed and not self._retrying:
            _logger.warning("subscribed to %r again, and no other subscription is retrying", topic)

    def gap(self, topic: str, missed: int | None, epoch: bytes) -> None:
        """Log that messages were dropped, or that a broker has restarted into ``epoch``."""
        text = "the subscriber of %r may have missed messages: %s"
        if missed is not None:
            _logger.warning(text, topic, f"{missed} were dropped")
        elif epoch not in self._restarts:
            self._restarts.append(epoch)
            _logger.warning(text, topic, "its broker has restarted, which affects all its topics")

    def late_start(self, topic: str) -> None:
        """Log that others may have consumed messages before a subscription reached its broker."""
        if self._late_starts.allows():
            _logger.warning(
                "the subscriber of %r may have missed messages: it reached its broker late. To keep"
                " them for it, declare it at the broker (--subscriber)",
                topic,
            )


_warnings: Final[WeakKeyDictionary[Server, Warnings]] = WeakKeyDictionary()
_readers: Final[WeakKeyDictionary[Server, int]] = WeakKeyDictionary()
"""The number of partitions that the running `subscribe` calls read through each server."""
_block_numbers: Final = itertools.count(1)
_open_blocks: Final[dict[tuple[bytes, bytes], dict[int, None]]] = {}
"""The numbers of the running `subscribe` calls, oldest first, by node token and topic."""


class _Attempt:
    """The effort to subscribe to one partition, which outlasts the reads that are cancelled.

    A program's reads may all be shorter than a round trip, so none could subscribe by itself.
    """

    def __init__(self) -> None:
        self.unanswered: dict[zt.Peer, zt.Stream] = {}
        """The streams whose first message has not arrived. After a cancelled read, the next still
        tries the peers in their usual order, so that a frozen one holds up no better one.
        """
        self.has_failed = False
        """Whether `Warnings` counts it as retrying."""

    def keep_only(self, peers: Collection[zt.Peer]) -> None:
        """End the unanswered streams at all other peers."""
        for peer in [one for one in self.unanswered if one not in peers]:
            abandon(self.unanswered.pop(peer))


class Source:
    """Opens and reopens the streams of one `subscribe` call.

    ``pause`` is the maximum delay between two attempts, in seconds.
    """

    def __init__(self, server: Server, topic: str, pause: float) -> None:
        self.server, self.topic, self.pause = server, topic, pause
        self.warnings = _warnings.setdefault(server, Warnings())
        self.is_established = False
        """Whether `subscribe` has returned its subscriber."""
        self.has_waited = False
        """Whether the subscription was held up before it could open any partition's stream."""
        self.is_continued = False
        """Whether it continues an earlier subscription, which never reached some partition."""
        self._began, self._readers = time.monotonic(), 0
        self.partitions = 0
        """The most partitions that a server has reported; 0 until one has."""
        self.dropped = 0
        """The lost messages for which the subscriber has yet to raise an error."""
        self.misrouting: zt.Rejected | None = None
        """A broker's report of hidden messages, which the subscriber has yet to raise."""
        self._attempts: dict[bytes, _Attempt] = {}
        """By partition."""
        # A peer that has dialled this node has no token, and its subscriptions are anonymous.
        self._process: bytes = getattr(server, "_node_token", b"")
        self._name = encoded(topic)
        self._number = next(_block_numbers)
        self._siblings = _open_blocks.setdefault((self._process, self._name), {})
        self._siblings[self._number] = None

    def close(self) -> None:
        """Record that the `subscribe` call has ended."""
        self.add_readers(-self._readers)
        for partition in list(self._attempts):
            self.end_attempt(partition, is_subscribed=False)
        del self._siblings[self._number]
        if not self._siblings:
            _open_blocks.pop((self._process, self._name), None)

    def add_readers(self, count: int) -> None:
        """Record that the subscription reads ``count`` more partitions."""
        self._readers += count
        _readers[self.server] = _readers.get(self.server, 0) + count

    @property
    def is_late(self) -> bool:
        """Whether a partition's first stream would no longer be part of an ordinary start."""
        allowed = _PROMPT_SECONDS + _PROMPT_SECONDS_PER_PARTITION * _readers.get(self.server, 0)
        return self.is_established or self.has_waited or time.monotonic() - self._began > allowed

    def has_overlapped(self, age: float) -> bool:
        """Whether something that is ``age`` seconds old can have happened since the call began."""
        return age < math.inf if self.is_continued else age <= time.monotonic() - self._began

    @property
    def is_up(self) -> bool:
        """Whether a connection exists."""
        return self.server.is_up if hasattr(self.server, "is_up") else bool(self.server.peers)

    def jittered_pause(self) -> float:
        """Return the seconds until another attempt."""
        return self.pause * random.uniform(0.5, 1)  # noqa: S311

    def note_partitions(self, count: int) -> None:
        """Record the number of partitions that a server has reported."""
        self.partitions = max(self.partitions, count)

    def note_misrouting(self, error: zt.Rejected) -> None:
        """Keep a broker's report of hidden messages for `raise_losses`, or raise another error.

        Each broker reports once. Raising before all were asked would fail one start for each.
        """
        if error.code != wire.MISROUTED:
            raise error
        self.misrouting = self.misrouting or error

    def raise_losses(self) -> None:
        """Raise one error for what the subscriber has missed since the last call, if anything."""
        dropped, misrouting, self.dropped, self.misrouting = self.dropped, self.misrouting, 0, None
        if dropped:
            raise zt.Rejected(
                wire.DROPPED,
                f"{dropped} messages of {self.topic!r} were dropped while the subscriber was away:"
                " declare it at the broker (--subscriber) to keep them, or pass on_gap to continue",
            ) from misrouting
        if misrouting is not None:
            raise misrouting

    async def open(
        self, metadata: Mapping[str, bytes], timeout: float | None
    ) -> tuple[zt.Stream, bytes]:
        """Open a ``subscribe`` stream at a peer that accepts it, and read its first message."""
        if self._process:
            oldest = tuple(itertools.islice(self._siblings, wire.OPEN_BLOCKS_MAX))
            block = wire.Block(self._process, self._number, oldest)
            metadata = {**metadata, wire.BLOCK_KEY: block.encode()}
        partition = metadata.get("partition", b"")
        attempt = self._attempts.setdefault(partition, _Attempt())
        opened = await self._open_at_any(attempt, self._peers(partition), metadata, timeout)
        self.end_attempt(partition, is_subscribed=True)
        return opened

    async def _open_at_any(
        self,
        attempt: _Attempt,
        peers: list[zt.Peer],
        metadata: Mapping[str, bytes],
        timeout: float | None,
    ) -> tuple[zt.Stream, bytes]:
        attempt.keep_only(peers)
        *others, last = peers
        for peer in others:
            with suppress(zt.Error):
                return await self._open_at(attempt, peer, metadata, timeout)
        try:
            return await self._open_at(attempt, last, metadata, timeout)
        except zt.LimitExceeded as error:
            # After a failover, the streams fit again once the other gateway has returned.
            if self.is_established and refusals.kind(error) is refusals.Kind.TOO_MANY_STREAMS:
                raise zt.Overloaded(str(error)) from error
            raise

    async def _open_at(
        self, attempt: _Attempt, peer: zt.Peer, metadata: Mapping[str, bytes], timeout: float | None
    ) -> tuple[zt.Stream, bytes]:
        try:
            return await self._open_once(attempt, peer, metadata, timeout)
        except zt.Rejected as error:
            self.note_misrouting(error)
        return await self._open_once(attempt, peer, metadata, timeout)

    async def _open_once(
        self, attempt: _Attempt, peer: zt.Peer, metadata: Mapping[str, bytes], timeout: float | None
    ) -> tuple[zt.Stream, bytes]:
        if (stream := attempt.unanswered.get(peer)) is None:
            name = self._name
            stream = await peer.open_stream("subscribe", name, metadata=metadata, timeout=timeout)
            attempt.unanswered[peer] = stream
        try:
            if (first := await anext(stream, None)) is None:
                raise zt.ShuttingDown("the broker has ended the subscription")  # noqa: TRY301
        except BaseException as error:
            if isinstance(error, Exception) or attempt not in self._attempts.values():
                attempt.unanswered.pop(peer, None)
                abandon(stream)
            raise
        attempt.unanswered.pop(peer, None)
        return stream, first

    def end_attempt(self, partition: bytes, *, is_subscribed: bool) -> None:
        """End the effort to subscribe to a partition, and its unanswered streams."""
        if (attempt := self._attempts.pop(partition, None)) is not None:
            attempt.keep_only(())
            if attempt.has_failed:
                self.warnings.end_retrying(self.topic, is_subscribed=is_subscribed)

    def _peers(self, partition: bytes) -> list[zt.Peer]:
        """Return the peers to try in turn.

        Successive subscriptions to a partition prefer the same gateway. Through another, a new one
        could reach the broker before the last acknowledgement of its predecessor.
        """
        if hasattr(self.server, "is_up"):  # It is a peer. Naming `Group` would import that.
            return [cast("zt.Peer", self.server)]
        first = self.server.peer_for(self._process + self._name + partition)
        return [first, *(peer for peer in self.server.peers.values() if peer is not first)]

    async def open_patiently(
        self, metadata: Callable[[], Mapping[str, bytes]], on_failure: Callable[[], object]
    ) -> tuple[zt.Stream, bytes]:
        """Like `open`, but call ``on_failure`` once and retry, until the server is closed."""
        try:
            return await self.open(metadata(), None)
        except INTERRUPTED as error:
            if await self.server._closes_within(PAUSE_SECONDS_MIN):
                raise
            # A query runs beside partition 0's attempt, which reports the same outage.
            if not wire.is_partitions_query(refused := metadata()):
                self._note_failure(refused.get("partition", b""), error)
        on_failure()
        while True:
            is_closed = await self.server._closes_within(self.jittered_pause())
            try:
                return await self.open(metadata(), None)
            except INTERRUPTED:
                if is_closed:
                    raise

    def _note_failure(self, partition: bytes, error: Exception) -> None:
        if (attempt := self._attempts.get(partition)) is not None and not attempt.has_failed:
            attempt.has_failed = True
            self.warnings.begin_retrying(self.topic, error)


def encoded(text: bytes | str) -> bytes:
    """Return a topic's name or a key as bytes."""
    return text.encode() if isinstance(text, str) else bytes(memoryview(text))
