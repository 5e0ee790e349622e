"""Keeps a partition's messages for its subscribers, and evicts absent ones at a limit."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import filterfalse, islice
from typing import NamedTuple

import trio
from trio.lowlevel import ParkingLot

import ztransport as zt
from ztransport._broker import wire
from ztransport._broker.wire import ReaderId
from ztransport.topics._backpressure import Backpressure
from ztransport.topics._budget import Budget
from ztransport.topics._cursors import Cursor, Cursors
from ztransport.topics._log import Log
from ztransport.topics._losses import Losses
from ztransport.topics._memory import MESSAGE_OVERHEAD
from ztransport.topics._reports import Reports
from ztransport.topics._timers import Timers


class Shared(NamedTuple):
    """The state that all queues of a broker share."""

    budget: Budget
    reports: Reports
    losses: Losses


class Queue(Log):
    """The messages of one partition, and the cursors of its subscribers.

    ``bounds`` are the maximum numbers of messages, bytes and subscriptions. ``on_evicted`` is
    called when the cursor of an absent subscriber is given up.
    """

    def __init__(
        self,
        bounds: tuple[int, int, int],
        begin: int,
        label: str,
        on_evicted: Callable[[], object],
        shared: Shared,
    ) -> None:
        budget, self._reports, self.losses = shared
        messages_max, bytes_max, self._subscriptions_max = bounds
        super().__init__(messages_max, bytes_max, begin, budget)
        self.label, self._on_evicted = label, on_evicted
        self._bytes_before: dict[int, int] = {}
        """By an absent subscriber's offset, the bytes of all messages ever queued before it. With
        this cache, `retained_bytes` need not add them up again.
        """
        self._timers = Timers()
        self.cursors = Cursors(begin, self._stop_timers)
        self.backpressure = Backpressure(self.cursors)
        self.origin = begin
        """The offset at which this queue began. No message before it can count as dropped."""
        self._consumed, self.consumed_at = begin, -math.inf
        """The offset up to which messages are consumed, and the time at which it last advanced."""
        self.unregistered: tuple[str, ...] = ()
        """The declared subscribers that have no cursor yet, because the partition is unused.

        Behind a gateway, a broker serves only some of its partitions. No subscriber would ever
        claim a cursor in the others.
        """
        self._refused_at: int | None = None
        """The value of `Cursors.needed` at the last refusal. The queue is full until it grows."""
        self.fills_memory = False
        """Whether this was one of the long queues when the broker last ran out of memory. It then
        counts as full while memory is short, so that its stalled subscribers are cut off.
        """
        self.on_full: set[Callable[[], object]] = set()
        """The callbacks for the next refusal of a message. Each is called once."""
        self._released, self.refused = ParkingLot(), ParkingLot()

    @property
    def is_full(self) -> bool:
        """Whether a message was refused, and no space has been freed since."""
        is_full = self._refused_at is not None and self.cursors.needed <= self._refused_at
        return is_full or (self.fills_memory and self._budget.is_exhausted)

    @property
    def is_consumed(self) -> bool:
        """Whether the queue is empty, or keeps messages only for absent subscribers."""
        return self.cursors.needed == self.end

    def _evict(self) -> bool:
        if (cursor := self.evictable()) is not None:
            self.evict(cursor, "queue_full")
            return True
        self.note_refusal(self.backpressure.cause())
        self._refused_at = self.cursors.needed
        self.report_full()
        return False

    def report_full(self) -> None:
        """Announce that a message was refused, which starts the checks for stalled subscribers."""
        self.refused.unpark_all()
        while self.on_full:
            self.on_full.pop()()

    def evictable(self) -> Cursor | None:
        """Return the absent cursor whose eviction frees the oldest message, unless protected."""
        return None if self.backpressure.cause() else next(self.cursors.furthest_behind(), None)

    def note_refusal(self, cause: Cursor | None) -> None:
        """Record and log that a publisher is refused, if an absent subscriber is the cause."""
        if cause is not None:
            self.backpressure.note_refusal(cause)
            is_declared = cause.name in self.backpressure.declared
            self._reports.publishers_wait(cause.name, self.label, is_declared=is_declared)

    def lagging(self) -> list[Cursor]:
        """Return the absent subscribers that have messages to read."""
        return [cursor for cursor in self.cursors.absent if cursor.offset < self.end]

    async def wait_delivered(self) -> None:
        """Wait until all subscribers have acknowledged all messages, or have expired."""
        seconds_left = self.backpressure.seconds_left
        while True:
            if self.cursors.connected and not self.is_consumed:
                seconds = math.inf
            elif not (seconds := max(map(seconds_left, self.lagging()), default=0)):
                return
            with trio.move_on_after(seconds):
                await self._released.park()

    def check_name(self, name: str | None, connection: object, reader: ReaderId | None) -> None:
        """Raise `Rejected` if the subscriber's process already reads under this name."""
        if self.cursors.is_taken(name, connection, reader):
            raise wire.bad_request(
                f"{name!r} already reads {self.label}: give each subscriber a name, with"
                f" subscribe(name=…) or the metadata {wire.SUBSCRIBER_KEY}=NODE_ID#NAME"
            )

    @contextmanager
    def subscribe(
        self,
        name: str | None,
        grace: float,
        offset: int | None = None,
        connection: object = None,
        reader: ReaderId | None = None,
    ) -> Iterator[Cursor]:
        """Subscribe during the block, as close to ``offset`` as possible if one is given."""
        if len(self.cursors.connected) >= self._subscriptions_max:
            text = f"the partition has {self._subscriptions_max} subscribers: subscriptions_max"
            raise zt.Overloaded(text)
        if offset is not None:
            if offset > self.end:
                text = f"{self.label} ends at offset {self.end}, before the position {offset}"
                raise wire.bad_request(f"{text}: give a position from this partition, or none")
            self._restore(offset)
            offset = max(offset, self.begin)
        cursor = self.cursors.connect(name, offset, connection, reader)
        self._apply_limits(name, grace)
        try:
            yield cursor
        finally:
            self.cursors.disconnect(cursor, may_return=grace > 0)
            if not self.cursors.knows(name):
                self.backpressure.readers.discard(name or "")
                if not (cursor.is_closed or cursor.is_replaced):
                    self._note_loss(cursor)
            self._apply_limits(name, grace)

    def register_declared(self, grace: float) -> None:
        """Give each declared subscriber the cursor that it would have after a lost connection."""
        names, self.unregistered = self.unregistered, ()
        for name in names:
            with self.subscribe(name, grace):
                pass

    def _apply_limits(self, name: str | None, grace: float) -> None:
        """Apply the grace period and ``subscriptions_max``, after a subscription starts or ends."""
        absent, backpressure = self.cursors.absent, self.backpressure
        self._release()
        self.start_grace(name, grace)
        backpressure.begin(name)
        if (excess := len(self.cursors.connected) + len(absent) - self._subscriptions_max) <= 0:
            return
        for cursor in list(islice(filterfalse(backpressure.is_protected, absent), excess)):
            self.evict(cursor, "subscriptions_max")
        # The loop above spares protected cursors, so their number needs a bound of its own. Beyond
        # it, the oldest ones of undeclared subscribers are evicted after all.
        undeclared = (cursor for cursor in absent if cursor.name not in backpressure.declared)
        for cursor in list(islice(undeclared, max(0, len(absent) - self._subscriptions_max))):
            self.evict(cursor, "subscriptions_max")

    def _stop_timers(self, cursor: Cursor) -> None:
        self._timers.cancel(cursor)
        self.backpressure.end(cursor)

    def start_grace(self, name: str | None, grace: float) -> None:
        """Evict a name's absent cursors after ``grace`` seconds."""
        if grace < math.inf:
            for cursor in self.cursors.absent_of(name):
                self._timers.start(cursor, grace, partial(self._end_grace, cursor))

    def _end_grace(self, cursor: Cursor, is_due: bool) -> None:
        self.evict(cursor, "subscriber_grace" if is_due else "the broker has ended")

    def reserve(self, cursor: Cursor, seconds: float) -> None:
        """Protect a cursor from limits for ``seconds``, because its gateway is about to stop."""
        self.cursors.interrupt(cursor)
        self._timers.start(object(), seconds, lambda _: self.cursors.reserved.discard(cursor))

    def evict(self, cursor: Cursor, reason: str) -> None:
        """Stop keeping messages for an absent subscriber, and log how many it will miss."""
        if cursor not in self.cursors.superseded(cursor.name):
            missed = max(0, self.cursors.consumed - cursor.offset)
            self._reports.evicted(cursor.name, self.label, missed, reason)
        self.backpressure.give_up(cursor)
        self.cursors.remove(cursor)
        if not self.cursors.knows(cursor.name):
            self._note_loss(cursor)
        self._release()
        self._on_evicted()

    def evict_all(self, reason: str) -> None:
        """Stop keeping messages for any absent subscriber."""
        for cursor in list(self.cursors.absent):
            self.evict(cursor, reason)

    def _note_loss(self, cursor: Cursor) -> None:
        if cursor.name is not None:
            is_known = cursor.raised_at == cursor.offset
            self.losses.note(self.label, cursor.name, cursor.offset, is_known=is_known)

    def acknowledge(self, cursor: Cursor, offset: int) -> None:
        """Record that a subscriber has consumed all messages before ``offset``."""
        if self.cursors.acknowledge(cursor, offset):
            self._release()

    def acknowledge_late(self, cursor: Cursor, offset: int) -> None:
        """Like `acknowledge`, for a subscription that has ended."""
        self.cursors.acknowledge_late(cursor, offset)
        self._release()

    def retained_bytes(self) -> dict[str | None, int]:
        """Return the memory of the messages that each absent subscriber has yet to read."""
        awaited, known = self.cursors.awaited(), self._bytes_before
        self._bytes_before = {}
        start, size = self.begin, self._dropped_bytes
        for offset in sorted(set(awaited.values())):
            size = known.get(offset) or size + sum(map(len, self.read(start, offset - start)))
            start, self._bytes_before[offset] = offset, size
        total = self._dropped_bytes + self.size
        return {
            name: total - self._bytes_before[offset] + MESSAGE_OVERHEAD * (self.end - offset)
            for name, offset in awaited.items()
        }

    def eviction_rank(self, cursor: Cursor) -> tuple[bool, float]:
        """Order cursors for eviction: superseded ones first, then by their estimated memory."""
        size = (self.cursors.needed - cursor.offset) * self.cost / len(self)
        return cursor in self.cursors.superseded(cursor.name), size

    def _release(self) -> None:
        """Drop the messages that all subscribers, including disconnected ones, have consumed."""
        if self.cursors.consumed != self._consumed:
            self._consumed, self.consumed_at = self.cursors.consumed, time.monotonic()
        begin = self.cursors.oldest()
        if begin != self.begin:
            self._drop_before(begin)
        if self._released:
            self._released.unpark_all()
