"""A client's subscription to all partitions of a topic."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Final

import ztransport as zt
from ztransport._backends import base
from ztransport._broker.wire import BAD_REQUEST, PARTITIONS, PARTITIONS_QUERY, POSITION
from ztransport._ztransport import Notifier
from ztransport.pubsub._reader import Reader
from ztransport.pubsub._source import Source, abandon

_MARK: Final = b"*"
"""The first byte of a topic's position. The position of each partition follows."""

_UNKNOWN: Final = b"\xff" * POSITION.size
"""The position of a partition whose broker has not been reached yet."""

_ADDED: Final = bytes(POSITION.size)
"""The position of a partition that a stored position lacks. It is in no broker's epoch, so the
partition is read from its oldest message, and a gap is reported.
"""

_SLICE_SECONDS: Final = 0.001
"""How long one partition is read while others have messages. A switch costs an acknowledgement."""

_SILENCE_SECONDS: Final = 2.0
"""How long `subscribe` waits for an unresponsive broker, once another has accepted."""

_QUERY_SECONDS: Final = 0.05
"""How long partition 0 may take to report the number of partitions, before the server is asked."""


class Merge:
    """Reads several partitions round robin, with the methods of a `Reader`.

    Each reader is either *ready*, and then belongs to the subscriber's task, or waits in a
    background task of its own. So an unreachable broker delays no other partition.
    """

    def __init__(
        self,
        source: Source,
        position: bytes,
        on_gap: Callable[[int | None], object] | None,
        loop: base.Loop,
        stack: ExitStack,
    ) -> None:
        self._source, self._on_gap, self._loop, self._stack = source, on_gap, loop, stack
        self._stored = _split(position)
        self._is_plain = len(position) % POSITION.size == 0
        """Whether positions have no `_MARK` while there is only one partition."""
        self._readers: list[Reader] = []
        self._unwatched: list[int] = []
        """The readers without a task: at first, and after a program has cancelled all tasks."""
        self._position = bytearray(_MARK)
        self._ready: deque[int] = deque()
        self._exhausted: list[Notifier] = []
        self._changed = Notifier(loop.engine)
        self._untried: set[int] = set()
        self._switch_at = -math.inf
        self._error: Exception | None = None

    async def watch(self, number: int) -> None:
        """Mark a reader as ready whenever it has messages or a new stream. Runs until cancelled."""
        reader, on_tried = self._readers[number], partial(self._on_tried, number)
        try:
            if number in self._ready:
                await self._exhausted[number].wait()
            while True:
                await reader.wait(on_tried)
                self._ready.append(number)
                on_tried()
                await self._exhausted[number].wait()
        except Exception as error:
            self._error = self._error or error
        finally:
            self._unwatched.append(number)
            self._changed.notify()

    def _keep_watching(self) -> None:
        while self._unwatched and self._error is None:
            watch = partial(self.watch, self._unwatched.pop(0))
            self._stack.enter_context(self._loop.running(watch))

    def _on_tried(self, number: int) -> None:
        self._untried.discard(number)
        self._changed.notify()

    async def begin(self) -> None:
        """Wait until one partition is subscribed, and each other one is too or has failed once."""
        await self._count_partitions()
        if len(self._stored) > (count := self._source.partitions):
            text = f"the position is of {len(self._stored)} partitions, but the topic has {count}"
            raise zt.Rejected(BAD_REQUEST, f"{text}: give a position from this topic, or none")
        self._add_readers(count)
        self._keep_watching()
        while not self._ready:
            await self.wait()
        wait = base.running().wait_bounded
        while self._untried and self._error is None:
            if not await wait(self._changed.wait(), _SILENCE_SECONDS, shield=False):
                break
        await self.wait()
        await self._resume_all()

    async def _count_partitions(self) -> None:
        """Wait for partition 0's first message, or for a gateway's answer if that is delayed."""
        self._add_readers(1)
        self._keep_watching()
        with self._loop.running(self._query):
            while not self._source.partitions:
                await self.wait()
        self._source.end_attempt(PARTITIONS_QUERY["partition"], is_subscribed=True)

    async def _query(self) -> None:
        await base.running().wait_bounded(self._changed.wait(), _QUERY_SECONDS, shield=False)
        if not self._source.partitions and self._error is None:
            with suppress(zt.Error):  # Partition 0 will bring the number, or the same error.
                await _query_partitions(self._source)
                self._changed.notify()

    def _add_readers(self, count: int) -> None:
        missing = _ADDED if self._stored or self._source.is_established else b""
        for number in range(len(self._readers), count):
            position = self._stored[number] if number < len(self._stored) else missing
            self._readers.append(Reader(self._source, number, position, self._on_gap))
            self._exhausted.append(Notifier(self._loop.engine))
            self._position += position or _UNKNOWN
            self._unwatched.append(number)
            self._untried.add(number)

    def current(self) -> Reader | Merge:
        """Begin to read partitions that were added, and return what the subscriber must read.

        That is the reader of an only partition itself, which stays ready. It is faster, and its
        positions are those of a single partition.
        """
        if len(self._readers) == 1:
            if self._is_plain and self._source.partitions == 1:
                return self._readers[0]
            self._store(0, self._readers[0].position)
        self._add_readers(self._source.partitions)
        self._keep_watching()
        return self

    def close(self) -> None:
        """End the streams, and keep the places."""
        self._changed.notify()  # Another task may still be reading.
        for reader in self._readers:
            reader.close()

    def take(self) -> tuple[bytes, int, bytes] | None:
        """Acknowledge the previous message, and return the next of any partition."""
        ready = self._ready
        if len(ready) > 1 and (now := time.monotonic()) >= self._switch_at:
            self._switch_at = now + _SLICE_SECONDS
            self.acknowledge()
            ready.rotate(-1)
        while ready and self._error is None and not self.must_resume:
            if (taken := self._readers[ready[0]].take()) is not None:
                self._store(ready[0], taken[2])
                return taken[0], taken[1], bytes(self._position)
            self._exhausted[ready.popleft()].notify()
        return None

    async def wait(self) -> None:
        """Wait until a partition may be ready, and raise the error that has ended any."""
        self._keep_watching()
        if not self._ready and self._error is None:
            await self._changed.wait()
        if self._error is not None:
            raise self._error

    @property
    def must_resume(self) -> bool:
        """Whether the current partition has a new stream."""
        return bool(self._ready) and self._readers[self._ready[0]].must_resume

    async def resume(self) -> None:
        """Switch the current partition to its new stream."""
        await self._resume(self._ready[0])
        if self._source.dropped:  # One error is enough for all partitions.
            await self._resume_all()

    async def _resume_all(self) -> None:
        for number in list(self._ready):
            if self._readers[number].must_resume:
                await self._resume(number)

    async def _resume(self, number: int) -> None:
        await self._readers[number].resume()
        self._store(number, self._readers[number].position)

    def _store(self, number: int, position: bytes) -> None:
        start = len(_MARK) + number * POSITION.size
        self._position[start : start + POSITION.size] = position

    def acknowledge(self) -> None:
        """Acknowledge the current partition's messages. `take` has acknowledged the others."""
        if self._ready:
            self._readers[self._ready[0]].acknowledge()

    async def leave(self) -> None:
        """Unsubscribe from all partitions."""
        for reader in self._readers:
            reader.begin_leaving()
        for reader in self._readers:
            await reader.leave()
        self._changed.notify()


@asynccontextmanager
async def open_merge(
    source: Source, position: object, on_gap: Callable[[int | None], object] | None, *, is_all: bool
) -> AsyncIterator[Merge]:
    """Subscribe to all partitions during the block. With ``is_all``, positions have a `_MARK`."""
    position = position or (_MARK if is_all else b"")
    if not isinstance(position, bytes) or not (
        position[: len(position) % POSITION.size] == _MARK or len(position) in {0, POSITION.size}
    ):
        raise zt.ConfigurationError("position must be a Delivery.position, or None")
    # A stored position that lacks a partition is of a subscription that still waits for it.
    source.is_continued = b"" in _split(position)
    source.has_waited = source.is_continued or not source.is_up
    if is_all and len(position) == POSITION.size:
        # It may be of any partition, and would make partition 0 skip messages.
        await _query_partitions(source)
        if source.partitions != 1:
            raise zt.ConfigurationError(
                f"the position is of one partition, but the topic has {source.partitions}: if it is"
                ' that of partition 0, leave out partition="all"'
            )
        position = _MARK + position
    # The loop's background tasks, because a nursery would wrap the block's exceptions in a group.
    async with base.running().serving(None) as loop:
        with ExitStack() as stack:
            merge = Merge(source, position, on_gap, loop, stack)
            stack.callback(merge.close)
            await merge.begin()
            source.is_established = True
            yield merge


async def _query_partitions(source: Source) -> None:
    """Learn the number of partitions without subscribing to any."""

    def failed() -> None:
        source.has_waited = True

    stream, first = await source.open_patiently(lambda: PARTITIONS_QUERY, failed)
    abandon(stream)
    if len(first) == PARTITIONS.size:
        source.note_partitions(*PARTITIONS.unpack(first))


def _split(position: bytes) -> list[bytes]:
    size = POSITION.size
    starts = range(len(position) % size, len(position), size)
    parts = (position[start : start + size] for start in starts)
    return [b"" if part == _UNKNOWN else part for part in parts]
