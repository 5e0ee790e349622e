"""A client's subscription to one partition, which reopens its stream after each outage."""

from __future__ import annotations

import inspect
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress

import ztransport as zt
from ztransport._backends import base
from ztransport._broker.wire import (
    AGE,
    AGE_KEY,
    GAPS_KEY,
    LATE_KEY,
    MISROUTED,
    PARTITIONS,
    PARTITIONS_KEY,
    POSITION,
    POSITION_KEY,
    RAISES,
    RESUMES,
)
from ztransport._ztransport import Notifier
from ztransport.pubsub._source import INTERRUPTED, Source, abandon, now


class Feed:
    """One ``subscribe`` stream, whose first message has been read."""

    def __init__(self, stream: zt.Stream, first: bytes) -> None:
        self.stream = stream
        self.start, self.epoch = POSITION.unpack_from(first)
        self.offset: int = self.start
        self.first_new = 0
        """The offset of the first message that is no duplicate."""
        self.is_finished = False
        """Whether the client has finished its side of the stream, which unsubscribes."""
        self.may_skip = self.start > 0
        """Whether others may have consumed earlier messages since `subscribe` was called."""
        self.dropped = 0
        """The number of the subscriber's messages that the broker reports as dropped."""

    def acknowledge(self) -> None:
        """Acknowledge the first message, and all that were taken since."""
        with suppress(zt.Rejected, *INTERRUPTED):
            self.stream.acknowledge(1 + self.offset - self.start)

    def has_ended(self) -> bool:
        """Whether nothing more will arrive. Messages may still be unread."""
        return self.stream._is_closed or self.stream.is_peer_finished


class Reader:
    """Reads one partition: call `take`, and whenever that has nothing, `resume` or else `wait`.

    Another task may do the waiting, because that consumes no message and calls no user code.

    A reader without a position cannot count what it has missed. If it reaches its broker *late*,
    others may have consumed messages that were queued after `subscribe` was called. It then asks
    for the oldest message that is kept, and reports a gap unless the broker rules one out.
    """

    def __init__(
        self,
        source: Source,
        partition: object,
        position: bytes,
        on_gap: Callable[[int | None], object] | None,
    ) -> None:
        self._source, self._on_gap = source, on_gap
        self._partition = str(partition).encode()
        self.position = position
        """The position after the last message that was returned; empty while it is unknown."""
        self.feed: Feed | None = None
        self._successor: Feed | None = None
        """The stream that is read once `feed` has no more messages."""
        self._retry_at = -math.inf
        self._is_late = self._has_begun = False
        source.add_readers(1)
        self.must_resume = False
        """Whether `feed` is exhausted, and its successor is open."""
        self._is_waiting = self._is_leaving = self._has_left = self._is_closed = False
        self._idle: Notifier | None = None
        """Wakes the tasks that wait for another one to stop using the streams."""

    def take(self) -> tuple[bytes, int, bytes] | None:
        """Acknowledge the previous message, and return the next with its offset and position."""
        while (feed := self.feed) is not None:
            stream = feed.stream
            if stream._is_closed and self._may_look_ahead():
                break
            try:
                if (payload := stream._next()) is None:
                    break
            except (StopAsyncIteration, *INTERRUPTED):
                self._drop_feed()
                break
            except zt.Rejected as error:
                self._source.note_misrouting(error)
                self._drop_feed()
                break
            offset = feed.offset
            feed.offset = offset + 1
            if offset >= feed.first_new:
                self.position = position = POSITION.pack(offset + 1, feed.epoch)
                return payload, offset, position
        return None

    async def wait(self, on_failure: Callable[[], object] = lambda: None) -> None:
        """Wait for a message, or for a new stream. ``on_failure`` is called if that is delayed."""
        while self._idle is not None and self._is_leaving:
            await self._idle.wait()
        if self._is_waiting:
            raise zt.ConfigurationError("a subscriber has one reader at a time: read in one task")
        if self._has_left or self._is_closed:
            self._has_left = False  # Another call means that unsubscribing was cancelled.
            return
        self._is_waiting = True
        try:
            if (feed := self.feed) is None:
                await self._open_successor(on_failure)
            elif not feed.has_ended():
                await feed.stream._readable()
            elif feed.stream._is_closed and self._may_look_ahead():
                await self._look_ahead()
            else:  # The task's time slice is used up.
                await base.running().sleep(0)
                feed.stream.peer._engine.renew_slice()
        finally:
            self._is_waiting = False
            if self._idle is not None:
                self._idle.notify()

    async def resume(self) -> None:
        """Switch to the new stream, and report its gap, or leave that to `Source.raise_losses`."""
        feed = self._successor
        assert feed is not None
        if feed.dropped:
            feed.acknowledge()  # The broker reports the loss to each new stream until then.
        if (missed := self._missed(feed)) != 0:
            if self.position:
                self._source.warnings.gap(self._source.topic, missed, feed.epoch)
            else:
                self._source.warnings.late_start(self._source.topic)
            if self._on_gap is None:
                self._source.dropped += min(feed.dropped, missed or feed.dropped)
            elif inspect.isawaitable(result := self._on_gap(missed)):
                await result
        self._has_begun = True
        if missed != 0 or not self.position:
            self.position = POSITION.pack(feed.start, feed.epoch)
        feed.first_new = POSITION.unpack(self.position)[0]
        if self._successor is feed:  # Otherwise `leave` has ended it meanwhile.
            self.feed, self._successor, self.must_resume = feed, None, False

    def acknowledge(self) -> None:
        """Acknowledge every message that `take` has returned."""
        if self.feed is not None:
            self.feed.acknowledge()

    def begin_leaving(self) -> None:
        """Ask the broker to end the subscription, which also ends a `wait` for messages."""
        if (feed := self.feed or self._successor) and not feed.has_ended():
            with suppress(*INTERRUPTED):
                self.acknowledge()
                feed.stream.finish()
                feed.is_finished = True

    async def leave(self) -> None:
        """Unsubscribe at the broker, once a `wait` of another task has ended."""
        self._idle = self._idle or Notifier(self._source.server._engine)
        self.begin_leaving()
        while self._is_waiting or self._is_leaving:
            await self._idle.wait()
        self._is_leaving = True
        try:
            while not self._has_left:
                if self.feed is None:
                    await self._open_successor(lambda: None)
                await self._try_leaving()
        finally:
            self._is_leaving = False
            self._idle.notify()

    async def _try_leaving(self) -> None:
        self.begin_leaving()
        feed = self.feed or self._successor
        assert feed is not None
        try:
            with suppress(*INTERRUPTED):
                if feed.is_finished:
                    async for _ in feed.stream.batches(hold=True):
                        pass
                    self._has_left = True
        finally:
            self._drop_streams()

    def close(self) -> None:
        """End the streams, and keep the place."""
        self._is_closed = True
        if not self._is_leaving:
            self._drop_streams()

    def _drop_streams(self) -> None:
        self._drop_feed()
        self._set_successor(None)

    def _drop_feed(self) -> None:
        if self.feed is not None:
            abandon(self.feed.stream)
        self.feed, self.must_resume = None, self._successor is not None

    def _set_successor(self, successor: Feed | None) -> None:
        if self._successor is not None:
            abandon(self._successor.stream)
        self._successor = successor
        self.must_resume = self.feed is None and successor is not None

    def _may_look_ahead(self) -> bool:
        is_needed = self._successor is None or self._successor.stream.is_closed
        return is_needed and now() >= self._retry_at and self._source.is_up

    async def _look_ahead(self) -> None:
        """Try to subscribe again while the messages of a closed stream are still being read.

        They may take long to process, and a new broker waits for its subscribers only a minute.
        A stream that is only finished must be read first: its broker is shutting down, and waits
        for that, while a gateway would hold the new stream until the broker has restarted.
        """
        assert self.feed is not None
        try:
            self.feed.stream._check_open()
        except zt.Error as error:  # The stream may be dropped before `take` reaches its error.
            if isinstance(error, zt.Rejected) and error.code == MISROUTED:
                self._source.note_misrouting(error)
        with suppress(*INTERRUPTED):
            successor = await self._adopt(self._source.open(self._metadata(), self._source.pause))
            if self._missed(successor) == 0:  # The new stream redelivers the unread messages.
                self._drop_feed()

    async def _open_successor(self, on_failure: Callable[[], object]) -> None:
        def failed() -> None:
            self._is_late = True
            on_failure()

        if self._successor is None:
            if (pause := self._retry_at - now()) > 0:
                await self._source.server._closes_within(pause)
            # A disconnected peer does not fail the attempt, but holds it until it has redialled.
            self._is_late |= self._source.is_late or not self._source.is_up
            await self._adopt(self._source.open_patiently(self._metadata, failed))
            self._is_late |= self._source.is_late

    def _metadata(self) -> dict[str, bytes]:
        words = [RAISES] * (self._on_gap is None) + [RESUMES] * self._has_begun
        metadata = {
            "partition": self._partition,
            POSITION_KEY: self.position,
            PARTITIONS_KEY: b"",
            AGE_KEY: b"",
            GAPS_KEY: b" ".join(words),
        }
        if self._is_late and not self.position:
            metadata[LATE_KEY] = b""
        return metadata

    async def _adopt(self, opening: Awaitable[tuple[zt.Stream, bytes]]) -> Feed:
        """Wait for a stream to open, and make it the successor of `feed`."""
        try:
            stream, first = await opening
        finally:
            self._retry_at = now() + self._source.jittered_pause()
        if len(first) < POSITION.size:
            abandon(stream)
            text = "the server's first message has no position"
            raise zt.NotSupported(f"{text}: subscribe at a broker, or at a gateway in front of one")
        successor, rest = Feed(stream, first), first[POSITION.size :]
        if len(rest) == PARTITIONS.size + AGE.size:
            (age,) = AGE.unpack(rest[-AGE.size :])
            successor.may_skip &= self._source.has_overlapped(age)
            successor.dropped = int(max(0, -age))
            if successor.dropped and not self.position:  # `resume` counts the gap from there.
                self.position = POSITION.pack(successor.start - successor.dropped, successor.epoch)
            rest = rest[: -AGE.size]
        self._source.note_partitions(
            *PARTITIONS.unpack(rest) if len(rest) == PARTITIONS.size else [1]
        )
        self._set_successor(successor)
        if self._is_closed and not self._is_leaving:  # The reader was closed meanwhile.
            self._drop_streams()
        return successor

    def _missed(self, feed: Feed) -> int | None:
        """Return the number of messages between the position and a stream; `None` if unknown."""
        if not self.position:
            return None if self._is_late and feed.may_skip else 0
        offset, epoch = POSITION.unpack(self.position)
        return max(0, int(feed.start - offset)) if epoch == feed.epoch else None


@asynccontextmanager
async def open_reader(
    source: Source,
    partition: object,
    position: object,
    on_gap: Callable[[int | None], object] | None,
) -> AsyncIterator[Reader]:
    """Subscribe to one partition during the block."""
    position = position or b""
    if not (isinstance(position, bytes) and len(position) in {0, POSITION.size}):
        text = "position must be the 16 bytes of a Delivery.position, or None"
        raise zt.ConfigurationError(f"{text}; that of a whole topic takes no partition")
    with closing(Reader(source, partition, position, on_gap)) as reader:
        await reader.wait()
        await reader.resume()
        source.is_established = True
        yield reader
