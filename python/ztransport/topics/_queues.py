"""The queue of each partition, its subscriptions, and the table of topics."""

from __future__ import annotations

import math
import os
import sys
import time
import zlib
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableSequence, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import accumulate, filterfalse, islice, product
from typing import Final, TypeVar

import trio
from trio.lowlevel import ParkingLot

import ztransport as zt
from ztransport._broker import refusals, wire
from ztransport._broker.throttle import Throttle
from ztransport._broker.wire import Block
from ztransport._errors import error_reply
from ztransport._public import public
from ztransport.topics import _declarations, _memory
from ztransport.topics._backpressure import Holds, HoldTime
from ztransport.topics._budget import Budget
from ztransport.topics._cursors import Places
from ztransport.topics._history import History
from ztransport.topics._losses import Losses
from ztransport.topics._memory import MESSAGE_OVERHEAD
from ztransport.topics._reports import HELD_BYTES_MAX, Reports, report_unseen
from ztransport.topics._subscription import Subscription
from ztransport.topics._timers import Timers

__all__ = ["Partition", "Subscription", "Topics", "partition_of"]

TOPIC_BYTES_MAX: Final = 255
"""The maximum length of a topic's name in bytes."""

PARTITIONS_MAX: Final = 4_096
"""The maximum number of partitions of a topic."""

BAD_REQUEST: Final = wire.BAD_REQUEST
"""The rejection code for an invalid topic, partition or position."""

_REVIEW_BYTES_PER_PARTITION: Final = 8 << 10
"""Spaces out the reviews of a broker with many partitions, since each review visits them all."""

_COMPACTED_BYTES_MAX: Final = 16 << 20
"""Bounds the messages that one compaction copies, because it blocks the event loop."""

MEMORY_FULL: Final = f"{refusals.QUEUE_FULL}, or give the broker more memory"

_UNDECLARED: Final = _declarations.Declaration()

_Key = TypeVar("_Key")
_Watcher = Callable[[list[bytes]], object]


@public("ztransport.topics")
def partition_of(metadata: Mapping[str, bytes], partitions: int) -> int:
    """Return the partition that the metadata selects, from 0 to ``partitions`` - 1.

    ``partition`` gives it in decimal. Otherwise it is the CRC-32 of ``key`` modulo ``partitions``,
    or 0 without a key. Raises `Rejected` for an invalid partition.
    """
    if (number := metadata.get("partition")) is not None:
        if not (number.isdigit() and len(number) <= 9 and int(number) < partitions):
            raise error_reply(BAD_REQUEST, f"a partition must be a number below {partitions}")
        return int(number)
    key = metadata.get("key")
    return 0 if key is None else zlib.crc32(key) % partitions


@public("ztransport.topics")
class Partition:
    """The queue of one partition.

    ``messages_max`` and ``bytes_max`` bound it; bytes are those of the payloads. ``label`` names it
    in the log. ``on_place_lost`` is called when the offset kept for a disconnected subscriber is
    given up.
    """

    def __init__(
        self,
        messages_max: int,
        bytes_max: int,
        subscriptions_max: int,
        begin: int = 0,
        *,
        label: str = "a partition",
        on_place_lost: Callable[[], object] = lambda: None,
    ) -> None:
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._subscriptions_max = subscriptions_max
        self._messages: list[bytes] = []
        """The messages from the offset `_first` on. Those before `begin` are blanked, and removed
        once they fill half the list, because removing any shifts all the others.
        """
        self._first = self._end = begin
        self._bytes = 0
        self._dropped_bytes = 0
        self._bytes_before: dict[int, int] = {}
        """Caches the total bytes of the messages before each place's offset."""
        self._timers = Timers()
        self._places = Places(begin, self._end_timing)
        self._holds = Holds(self._places)
        self._origin = begin
        """The offset of the first message since the topic was created."""
        self._consumed, self._consumed_at = begin, -math.inf
        """The offset up to which messages are consumed, and the time at which it last advanced."""
        self._declared: tuple[str, ...] = ()
        """The declared subscribers, until the partition's first use gives them their places.

        Behind a gateway, a broker serves only some of its partitions. No subscriber would ever
        claim a place in the others.
        """
        self._declaration = _UNDECLARED
        self._history: History | None = None
        self._refused_at: int | None = None
        """The oldest offset that was needed when a message was last refused."""
        self._fills_memory = False
        """Whether this was one of the long queues when the broker last ran out of memory."""
        # `Topics` replaces these five, so that its partitions share one budget and one log.
        self._budget, self._reports, self._losses = Budget(), Reports(), Losses()
        self._measure: Callable[[], None] = self._budget.measure
        self._find_memory: Callable[[int], int] = lambda needed: needed
        self._label = label
        self._on_place_lost = on_place_lost
        self._watchers: tuple[_Watcher, ...] = ()
        self._appended = ParkingLot()
        self._released = ParkingLot()
        self._refused = ParkingLot()
        self._on_full: set[Callable[[], object]] = set()
        """The callbacks for the next refusal of a message. Each is called once."""
        self.begin = begin
        """The offset of the oldest message that is kept."""

    def __len__(self) -> int:
        return self._end - self.begin

    @property
    def _capacity(self) -> tuple[int, int]:
        """The queue's bounds in messages and bytes, as integers even if they are infinite."""
        return int(min(self._messages_max, sys.maxsize)), int(min(self._bytes_max, sys.maxsize))

    @property
    def _is_full(self) -> bool:
        """Whether a message was refused, and no space has been freed since."""
        is_full = self._refused_at is not None and self._places.needed <= self._refused_at
        return is_full or (self._fills_memory and self._budget.is_exhausted)

    @property
    def _cost(self) -> int:
        """The bytes that the queue takes from the budget."""
        return self._bytes + MESSAGE_OVERHEAD * (self._end - self.begin)

    @property
    def _cost_with_history(self) -> int:
        return self._cost + (0 if self._history is None else self._history.cost)

    def _storage(self) -> Iterator[MutableSequence[bytes]]:
        """Yield the containers that hold messages."""
        if self._messages:
            yield self._messages
        if self._history:
            yield self._history._messages

    @property
    def subscribers_count(self) -> int:
        """The number of current subscribers."""
        return len(self._places.connected)

    @property
    def absent_count(self) -> int:
        """The number of disconnected subscribers whose offsets are kept so that they can resume."""
        return len(self._places.absent)

    @property
    def is_consumed(self) -> bool:
        """Whether the queue is empty, or keeps messages only for disconnected subscribers."""
        return self._places.needed == self.end

    @property
    def end(self) -> int:
        """The offset that the next message gets."""
        return self._end

    def append(self, batch: Sequence[bytes]) -> int:
        """Queue as many messages as fit, in order, and return their number.

        If the queue is full, disconnected subscribers that the broker no longer waits for are
        evicted, starting with the one that is furthest behind.
        """
        count, budget = len(batch), self._budget
        size = len(batch[0]) if count == 1 else sum(map(len, batch))
        cost = size + MESSAGE_OVERHEAD * count
        if (
            self._end - self.begin + count > self._messages_max
            or self._bytes + size > self._bytes_max
            or cost > budget.free
        ):
            count, size = self._admit(batch)
            batch, cost = batch[:count], size + MESSAGE_OVERHEAD * count
        self._messages += map(_memory.on_heap, batch) if budget.prefers_heap else batch
        self._end += count
        self._bytes += size
        budget.free -= cost
        budget.until_measurement -= cost
        if count:
            if self._history is not None:
                queued = self._end - self.begin
                self._history.trim(self._messages_max - queued, self._bytes_max - self._bytes)
            for watcher in self._watchers:
                watcher(self._messages[-count:])
        if budget.until_measurement < 0:
            self._measure()
        return count

    def _has_space_for(self, message: bytes) -> bool:
        """Whether a message fits without an eviction or the memory reserve."""
        size = len(message)
        return (
            self._end - self.begin + 1 <= self._messages_max
            and self._bytes + size <= self._bytes_max
            and size + MESSAGE_OVERHEAD <= self._budget.free
        )

    def _admit(self, batch: Sequence[bytes]) -> tuple[int, int]:
        """Return the number and the bytes of a batch's first messages that fit after evictions."""
        count, size = self._fitting(batch)
        while count < len(batch) and self._make_room(batch[count], count, size):
            size += len(batch[count])
            count += 1
        return count, size

    def _fitting(self, batch: Sequence[bytes]) -> tuple[int, int]:
        """Return the number and the bytes of the first messages for which there is space."""
        count = int(min(len(batch), self._messages_max - len(self)))
        size = sum(map(len, islice(batch, count)))
        space, free = self._bytes_max - self._bytes, self._budget.free
        if size + MESSAGE_OVERHEAD * count > free:
            free = self._find_memory(0)
        while size > space or size + MESSAGE_OVERHEAD * count > free:
            count -= 1
            size -= len(batch[count])
        return count, size

    def _make_room(self, message: bytes, count: int, size: int) -> bool:
        """Evict places until ``message`` fits behind ``count`` new ones of ``size`` bytes.

        Returns whether it fits. An oversized message is refused without evicting any subscriber.
        """
        if len(message) > self._bytes_max:
            return False
        bytes_max = self._bytes_max - size - len(message)
        while len(self) + count >= self._messages_max or self._bytes > bytes_max:
            if (place := self._evictable()) is None:
                self._note_wait(self._holds.holder())
                self._refused_at = self._places.needed
                self._report_full()
                return False
            self._release_place(place, "queue_full")
        budget, cost = self._budget, len(message) + MESSAGE_OVERHEAD
        if cost > budget.limit:
            return False
        needed = size + MESSAGE_OVERHEAD * count + cost
        if needed <= budget.free or needed <= self._find_memory(needed):
            return True
        budget.refused = cost
        return False

    def _report_full(self) -> None:
        self._refused.unpark_all()
        while self._on_full:
            self._on_full.pop()()

    def _evictable(self) -> Subscription | None:
        """Return the next place to evict, or `None` if that would free no message."""
        return None if self._holds.holder() else next(self._places.furthest_behind(), None)

    def _note_wait(self, holder: Subscription | None) -> None:
        """Record and log that a publisher is refused, if that is on account of a place."""
        if holder is not None:
            self._holds.note_wait(holder)
            is_declared = holder.name in self._declaration.names
            self._reports.publishers_wait(holder.name, self._label, is_declared=is_declared)

    def _lagging(self) -> list[Subscription]:
        """Return the places that have messages to read."""
        return [place for place in self._places.absent if place.offset < self._end]

    def _has_unread(self, name: str | None) -> bool:
        """Whether there are messages that nobody has consumed, or that a name still lacks."""
        return not self.is_consumed or any(one.offset < self._end for one in self._places.of(name))

    def read(self, offset: int, count_max: int) -> list[bytes]:
        """Return at most ``count_max`` messages from ``offset`` on, which stay queued."""
        if offset < self.begin:
            return []
        start = offset - self._first
        return self._messages[start : start + count_max]

    def _watch(self, watcher: _Watcher) -> None:
        """Call ``watcher`` with each batch that is queued from now on."""
        if watcher not in self._watchers:
            self._watchers += (watcher,)

    def _unwatch(self, watcher: _Watcher) -> None:
        self._watchers = tuple([one for one in self._watchers if one != watcher])

    def _wake_readers(self, _: list[bytes]) -> None:
        self._unwatch(self._wake_readers)
        self._appended.unpark_all()

    async def wait_beyond(self, offset: int) -> None:
        """Wait until there is a message at ``offset``."""
        while self.end <= offset:
            self._watch(self._wake_readers)
            await self._appended.park()

    async def wait_full(self) -> None:
        """Wait until a published message is refused because the queue is full."""
        await self._refused.park()

    async def wait_delivered(self) -> None:
        """Wait until all subscribers have acknowledged all messages, or their places expire."""
        while True:
            if self._places.connected and not self.is_consumed:
                seconds = math.inf
            elif not (seconds := max(map(self._holds.seconds_left, self._lagging()), default=0)):
                return
            with trio.move_on_after(seconds):
                await self._released.park()

    def subscribe(
        self, name: str | None = None, grace: float = math.inf
    ) -> AbstractContextManager[Subscription]:
        """Subscribe for the duration of the block, from the oldest unacknowledged message.

        With a ``name``, it resumes at the offset that was kept under that name. When the block
        ends, its own offset is kept for ``grace`` seconds, unless `Subscription.is_closed` was set.

        Raises `Overloaded` if the partition has the maximum number of subscribers, and `Rejected`
        if one of them has this name.
        """
        self._check_name_is_free(name, None, None)
        self._note_reader(name)
        return self._subscribe(name, grace, None, None)

    def _check_name_is_free(self, name: str | None, peer: object, block: Block | None) -> None:
        if self._places.is_taken(name, peer, block):
            raise error_reply(
                BAD_REQUEST,
                f"{name!r} already reads {self._label}: give each subscriber a name, with"
                f" subscribe(name=…) or the metadata {wire.SUBSCRIBER_KEY}=NODE_ID#NAME",
            )

    @contextmanager
    def _subscribe(
        self,
        name: str | None,
        grace: float,
        offset: int | None,
        connection: object,
        block: Block | None = None,
    ) -> Iterator[Subscription]:
        """Like `subscribe`, but start as close to ``offset`` as possible, if one is given."""
        if self.subscribers_count >= self._subscriptions_max:
            text = f"the partition has {self._subscriptions_max} subscribers: subscriptions_max"
            raise zt.Overloaded(text).passed_on()
        position = None if offset is None else self._restore(offset)
        subscription = self._places.join(name, position, connection, block)
        self._limit_places(name, grace)
        try:
            yield subscription
        finally:
            self._places.leave(subscription, may_return=grace > 0)
            if not self._places.knows(name):
                self._holds.readers.discard(name or "")
                if not (subscription.is_closed or subscription._is_replaced):
                    self._note_loss(subscription)
            self._limit_places(name, grace)

    def _place_declared(self, grace: float) -> None:
        """Give each declared subscriber the place that it would have after a lost connection."""
        names, self._declared = self._declared, ()
        for name in names:
            with self._subscribe(name, grace, None, None):
                pass

    def _late_start(self, name: str | None) -> int | None:
        """Return 0 if a subscriber that has waited for a new broker must get the history.

        Others may have reconnected sooner, and consumed messages since its subscription began.
        """
        return None if self._history is None or self._places.knows(name) else 0

    def _note_reader(self, name: str | None) -> None:
        """Record that a name subscribes itself, as opposed to being declared."""
        if name is not None and name in self._declaration.names:
            self._declaration.unseen.discard(name)
            self._holds.readers.add(name)

    def _skipped_age(self, subscription: Subscription) -> float:
        """Return the `wire.AGE` of a new subscription that has lost nothing."""
        return math.inf if subscription._has_resumed else time.monotonic() - self._consumed_at

    def _restore(self, offset: int) -> int:
        """Queue the history from ``offset`` on again, and return the first such offset kept."""
        if offset > self.end:
            text = f"{self._label} ends at offset {self.end}, before the position {offset}"
            raise error_reply(BAD_REQUEST, f"{text}: give a position from this partition, or none")
        if self._history and offset < self.begin:
            restored = self._history.take_newest(self.begin - offset)
            self._messages[: self.begin - self._first] = restored
            size = sum(map(len, restored))
            self._bytes += size
            self._dropped_bytes -= size
            self._first = self.begin = self.begin - len(restored)
        return max(offset, self.begin)

    def _limit_places(self, name: str | None, grace: float) -> None:
        """Apply the grace period and ``subscriptions_max``, after a subscriber joins or leaves."""
        places = self._places
        self._release()
        self._start_grace(name, grace)
        self._holds.begin(name)
        excess = max(0, self.subscribers_count + self.absent_count - self._subscriptions_max)
        for place in list(islice(filterfalse(self._holds.is_held, places.absent), excess)):
            self._release_place(place, "subscriptions_max")
        # Held places do not make way for subscribers, but they too need a bound.
        undeclared = (one for one in places.absent if one.name not in self._declaration.names)
        for place in list(islice(undeclared, max(0, self.absent_count - self._subscriptions_max))):
            self._release_place(place, "subscriptions_max")

    def _end_timing(self, place: Subscription) -> None:
        self._timers.cancel(place)
        self._holds.end(place)

    def _start_grace(self, name: str | None, grace: float) -> None:
        if grace < math.inf:
            for place in self._places.of(name):
                self._timers.start(place, grace, partial(self._expire, place))

    def _expire(self, place: Subscription, is_due: bool) -> None:
        self._release_place(place, "subscriber_grace" if is_due else "the broker has ended")

    def _reserve(self, subscription: Subscription, seconds: float) -> None:
        """Protect the place that a subscription is about to leave from limits, for ``seconds``."""
        self._places.interrupt(subscription)
        self._timers.start(object(), seconds, lambda _: self._places.reserved.discard(subscription))

    def _release_place(self, place: Subscription, reason: str) -> None:
        """Stop keeping messages for a disconnected subscriber, and log how many it will miss."""
        if place not in self._places.superseded(place.name):
            missed = max(0, self._places.consumed - place.offset)
            self._reports.place_lost(place.name, self._label, missed, reason)
        self._holds.give_up(place)
        self._places.remove(place)
        if not self._places.knows(place.name):
            self._note_loss(place)
        self._release()
        self._on_place_lost()

    def _note_loss(self, place: Subscription) -> None:
        if place.name is not None:
            is_known = place._raised_at == place.offset
            self._losses.note(self._label, place.name, place.offset, is_known=is_known)

    def release_places(self, reason: str) -> None:
        """Stop keeping messages for any disconnected subscriber. ``reason`` is for the log."""
        for place in list(self._places.absent):
            self._release_place(place, reason)

    def acknowledge(self, subscription: Subscription, offset: int) -> None:
        """Record that a subscriber has consumed all messages before ``offset``."""
        if self._places.acknowledge(subscription, offset):
            self._release()

    def _acknowledge_late(self, subscription: Subscription, offset: int) -> None:
        """Like `acknowledge`, for a subscription that has ended."""
        self._places.acknowledge_late(subscription, offset)
        self._release()

    def _held(self) -> dict[str | None, int]:
        """Return the memory of the messages that each absent subscriber has yet to read."""
        awaited, known = self._places.awaited(), self._bytes_before
        self._bytes_before = {}
        start, size = self.begin, self._dropped_bytes
        for offset in sorted(set(awaited.values())):
            size = known.get(offset) or size + sum(map(len, self.read(start, offset - start)))
            start, self._bytes_before[offset] = offset, size
        total = self._dropped_bytes + self._bytes
        return {
            name: total - self._bytes_before[offset] + MESSAGE_OVERHEAD * (self._end - offset)
            for name, offset in awaited.items()
        }

    def _eviction_rank(self, place: Subscription) -> tuple[bool, float]:
        """Order places for eviction: superseded ones first, then by their estimated memory."""
        size = (self._places.needed - place.offset) * (self._bytes / len(self) + MESSAGE_OVERHEAD)
        return place in self._places.superseded(place.name), size

    def _keep_history(self, is_kept: bool) -> None:
        if self._history is not None:
            self._history.clear()
        self._history = History(self._budget) if is_kept else None

    def _release(self) -> None:
        """Drop the messages that all subscribers, including disconnected ones, have consumed."""
        if self._places.consumed != self._consumed:
            self._consumed, self._consumed_at = self._places.consumed, time.monotonic()
        begin = self._places.oldest()
        if begin != self.begin:
            self._drop_before(begin)
        if self._released:
            self._released.unpark_all()

    def _drop_before(self, begin: int) -> None:
        start, stop = self.begin - self._first, begin - self._first
        dropped = self._messages[start:stop]
        size = sum(map(len, dropped))
        if self._history is not None:
            self._history.extend(dropped, size)
        else:
            self._budget.free += size + MESSAGE_OVERHEAD * len(dropped)
        self._dropped_bytes += size
        self._bytes -= size
        self.begin = begin
        if 2 * stop >= len(self._messages):
            del self._messages[:stop]
            self._first = begin
        else:
            self._messages[start:stop] = [b""] * len(dropped)


class _Topic:
    """The partitions of a topic, and the number of its current users."""

    def __init__(self, partitions: list[Partition]) -> None:
        self.partitions = partitions
        self.users = 0
        self.evictable_size: int | None = None
        """The number of its messages while it is listed as kept only for disconnected subscribers.
        """

    def cost(self) -> int:
        """Return the bytes that the queues take from the budget."""
        return sum(one._cost for one in self.partitions)

    def cost_with_history(self) -> int:
        """Like `cost`, but including the consumed messages that are kept."""
        return sum(one._cost_with_history for one in self.partitions)

    def history_count(self) -> int:
        """Return the number of consumed messages that are kept."""
        return sum(len(one._history or ()) for one in self.partitions)

    def forget_history(self) -> None:
        """Stop keeping consumed messages."""
        for partition in self.partitions:
            partition._keep_history(False)

    def holders(self) -> dict[Partition, Subscription]:
        """Return a place of each partition that keeps the topic from being evicted."""
        return {
            one: place
            for one in self.partitions
            for place in (*one._places.reserved, *filter(one._holds.is_held, one._lagging()))
        }

    def is_needed(self) -> bool:
        """Whether the topic is in use, or has messages not just for disconnected subscribers."""
        return self.users > 0 or not all(one.is_consumed for one in self.partitions)


@public("ztransport.topics")
class Topics:
    """All topics of a broker, each created on first use.

    Topics with messages live as long as this object, so another broker of the same process can take
    them over after a graceful shutdown.
    """

    def __init__(
        self,
        *,
        partitions: int = 1,
        topics_max: int = 256,
        queue_messages_max: int = 131_072,
        queue_bytes_max: int = 64 << 20,
        subscriptions_max: int = 1_024,
        subscribers: Mapping[str, Iterable[str]] | None = None,
    ) -> None:
        """Every partition keeps at most ``queue_messages_max`` and ``queue_bytes_max``.

        ``subscribers`` declares names by topic, as in ``{"orders": ["billing", "shop#mailer"]}``.
        Each has a place in every partition from the first message on, and counts as absent until it
        connects.

        Raises `ConfigurationError` for a number below 1, more than 4,096 partitions of a topic, or
        a declaration that is invalid or exceeds ``topics_max`` or ``subscriptions_max``.
        """
        bounds = (topics_max, queue_messages_max, queue_bytes_max, subscriptions_max)
        if min(bounds) < 1 or not 1 <= partitions <= PARTITIONS_MAX:
            raise zt.ConfigurationError(
                f"a topic must have 1 to {PARTITIONS_MAX} partitions, "
                "and its bounds must be at least 1"
            )
        self.partitions = partitions
        """The number of partitions of each topic."""
        self.epoch = os.urandom(8)
        """Eight random bytes. Offsets are comparable only within one epoch."""
        self._topics_max = topics_max
        self._bounds = (queue_messages_max, queue_bytes_max, subscriptions_max)
        self._declared = _declarations.checked(
            {} if subscribers is None else subscribers, topics_max, subscriptions_max
        )
        self._unused = set(self._declared)
        """The topics with declared subscribers that have never existed."""
        self._grace = math.inf
        """The ``subscriber_grace`` of the broker that serves these topics."""
        self._hold = HoldTime()
        self._losses = Losses()
        self._topics: dict[bytes, _Topic] = {}
        self._evictable: list[tuple[int, bytes]] = []
        """The sizes and names of the topics that are kept only for disconnected subscribers,
        smallest first.
        """
        self._forgotten_end = 0
        """The highest end offset of any removed topic. New topics start here, so no offset is
        reused.
        """
        self._forgotten_at = -math.inf
        """The last time at which a message of any removed topic was consumed."""
        self._keeps_history = False
        self._reports = Reports()
        self._budget = Budget(_memory.queues_limit(), _memory.Headroom())
        self._review_at = 0
        """The budget's `traffic` at which the next review is due."""
        self._stall_checks, self._trims = Throttle(0.5), Throttle(0.5)
        self._pauses = _memory.Pauses()

    @contextmanager
    def using(self, topic: bytes, metadata: Mapping[str, bytes]) -> Iterator[Partition]:
        """Yield the partition that a topic's name and metadata select; a new topic is created.

        An empty topic is removed when its last user exits, so that mistyped and obsolete names do
        not count towards ``topics_max``.
        """
        number, name = self._place(topic, metadata)
        found = self._topics[name]
        found.users += 1
        try:
            yield found.partitions[number]
        finally:
            found.users -= 1
            self._remove_if_unused(name)

    def _append(self, metadata: Mapping[str, bytes], payload: bytes) -> int | None:
        """Queue a message for the metadata's ``topic``; return its offset, or `None` if full."""
        name = metadata.get("topic", b"")
        # A user or a message that fits keeps the topic alive, and `using` would cost much more.
        # A subclass may override `using`, and so must see every message.
        if type(self) is Topics and (topic := self._topics.get(name)) is not None:
            is_routed = self.partitions > 1 or "partition" in metadata
            number = partition_of(metadata, self.partitions) if is_routed else 0
            partition = topic.partitions[number]
            if not partition._declared and (topic.users or partition._has_space_for(payload)):
                return partition._end - 1 if partition.append([payload]) else None
        with self.using(name, metadata) as partition:
            return partition.end - 1 if partition.append([payload]) else None

    def _remove_if_unused(self, name: bytes) -> None:
        topic = self._topics[name]
        self._unlist(name)
        if topic.is_needed():
            return
        if (consumed := topic.history_count()) or any(one.absent_count for one in topic.partitions):
            topic.evictable_size = consumed + sum(map(len, topic.partitions))
            insort(self._evictable, (topic.evictable_size, name))
        else:
            del self._topics[name]
            self._budget.free += self.partitions * _memory.PARTITION_BYTES
            for partition in topic.partitions:
                self._losses.shift(partition._label, -partition.end)
                # This reference cycle would keep the memory until a full garbage collection.
                partition._places.on_removed = id
            ends = (partition.end for partition in topic.partitions)
            self._forgotten_end = max(self._forgotten_end, *ends)
            times = (partition._consumed_at for partition in topic.partitions)
            self._forgotten_at = max(self._forgotten_at, *times)

    def _unlist(self, name: bytes) -> None:
        topic = self._topics[name]
        if topic.evictable_size is not None:
            del self._evictable[bisect_left(self._evictable, (topic.evictable_size, name))]
            topic.evictable_size = None

    def partition(self, topic: bytes, metadata: Mapping[str, bytes]) -> Partition:
        """Return the partition for a topic's name, in UTF-8, and metadata.

        The topic is kept from then on. Raises `Rejected` for an invalid name or partition,
        `LimitExceeded` for a topic beyond ``topics_max``, and `Overloaded` if memory is full.
        """
        number, name = self._place(topic, metadata)
        self._topics[name].users += 1
        return self._topics[name].partitions[number]

    def _number_of(self, metadata: Mapping[str, bytes]) -> int:
        return partition_of(metadata, self.partitions)

    def _place(self, topic: bytes, metadata: Mapping[str, bytes]) -> tuple[int, bytes]:
        """Return a partition's number and its topic's name, and make the topic if it is new."""
        number, name = self._number_of(metadata), bytes(topic)
        if name not in self._topics:
            self._create(name)
        if (partition := self._topics[name].partitions[number])._declared:
            partition._place_declared(self._grace)
        return number, name

    def _create(self, name: bytes) -> None:
        _check_name(name)
        if len(self._topics) >= self._topics_max and not self._evict_topic("topics_max"):
            unread = (other for other, topic in self._topics.items() if not topic.users)
            self._reports.topic_refused(name, self._topics_max, unread)
            text = f"the broker has {self._topics_max} topics: topics_max"
            raise zt.LimitExceeded(text).passed_on()
        budget, cost = self._budget, self.partitions * _memory.PARTITION_BYTES
        if budget.until_measurement < 0:
            self._measure()
        while cost > budget.free and cost > self._find_memory(name, cost):
            if not self._evict_topic("memory"):
                raise zt.Overloaded(MEMORY_FULL).passed_on()
        budget.free -= cost
        budget.until_measurement -= cost
        numbers = range(self.partitions)
        self._topics[name] = _Topic([self._new_partition(name, number) for number in numbers])
        self._unused.discard(name)

    def _new_partition(self, name: bytes, number: int) -> Partition:
        label = _label(name, number)
        tidy = partial(self._remove_if_unused, name)
        # Offset 0 shows a subscriber that arrives late that it has missed nothing.
        begin = 0 if name in self._unused else self._forgotten_end
        made = Partition(*self._bounds, begin, label=label, on_place_lost=tidy)
        made._declaration = self._declared.get(name, _UNDECLARED)
        made._declared, made._consumed_at = made._declaration.names, self._forgotten_at
        made._budget, made._reports, made._losses = self._budget, self._reports, self._losses
        self._losses.shift(label, begin)
        made._holds.restart(self._hold)
        if made._declared:
            made._holds.declared = made._declared
            made._holds.readers = made._declaration.readers[number]
        made._measure, made._find_memory = self._measure, partial(self._find_memory, name)
        made._keep_history(self._keeps_history)
        return made

    def _set_grace(self, grace: float) -> None:
        """Limit how long the places of declared subscribers are kept, also those that exist."""
        self._grace = grace
        for name in self._declared.keys() & self._topics.keys():
            for partition in self._topics[name].partitions:
                for subscriber in self._declared[name].names:
                    partition._start_grace(subscriber, grace)

    def _set_hold(self, hold: HoldTime) -> None:
        """Set how long publishers wait for an absent subscriber, also for those that exist."""
        self._hold = hold
        for partition in self:
            partition._holds.restart(hold)

    def _keep_history(self, is_kept: bool) -> None:
        """Begin to keep the messages that all subscribers have consumed, or drop them."""
        self._keeps_history = is_kept
        for partition in self:
            partition._keep_history(is_kept)
        for name in list(self._topics):
            self._remove_if_unused(name)

    def _evict_topic(self, limit: str) -> bool:
        """Remove a topic kept only for disconnected subscribers; return whether there was one.

        Raises `Overloaded` if there are such topics, but their subscribers hold them all.
        """
        while self._evictable and self._topics[used := self._evictable[0][1]].is_needed():
            self._unlist(used)
        held: dict[Partition, Subscription] = {}
        for _, name in self._evictable:
            if not (topic := self._topics[name]).is_needed():
                if not (holders := topic.holders()):
                    break
                held |= holders
        else:
            for partition, place in held.items():
                partition._note_wait(place)
            if held:
                text = f"{refusals.QUEUE_FULL}, or raise topics_max"
                raise zt.Overloaded(MEMORY_FULL if limit == "memory" else text).passed_on()
            return False
        topic.forget_history()
        self._remove_if_unused(name)
        for partition in topic.partitions:
            partition.release_places(limit)
        return True

    def _find_memory(self, name: bytes, needed: int) -> int:
        """Return the bytes that a topic may add, after trying to make them ``needed`` or more."""
        budget, topic = self._budget, self._topics.get(name, _Topic([]))
        while (available := budget.available(topic.cost())) < needed:
            if budget.capacity < budget.limit:
                self._compact()
            if budget.available(topic.cost()) < needed and not self._reclaim(name):
                break
        return available

    def _compact(self) -> None:
        """Measure the process, and return the memory that queues or the program have freed."""
        budget = self._budget
        budget.measure()
        if not self._pauses.allow():
            return
        with self._pauses.charged():
            if budget.is_fragmented:
                costs = {one: one._cost_with_history for one in self}
                short = _smallest(costs, min(budget.headroom // 4, _COMPACTED_BYTES_MAX))
                _memory.compact(queue for one in short for queue in one._storage())
                budget.compacted()
            elif budget.capacity < budget.limit and self._trims.allows():
                _memory.trim()  # No measurement shows what the rest of the program has freed.
                budget.measure()

    def _reclaim(self, wanting: bytes) -> bool:
        """Drop histories, or else evict one place. Return `False` if neither would free memory.

        The shortest topics are exempt, except the one that is ``wanting`` the memory: they have not
        caused the shortage, and could not end it.
        """
        costs = {name: topic.cost_with_history() for name, topic in self._topics.items()}
        exempt = _smallest(costs, self._budget.reserve) - {wanting}
        topics = {name: topic for name, topic in self._topics.items() if name not in exempt}
        partitions = [one for topic in topics.values() for one in topic.partitions]
        if any(one._history is not None for one in partitions):
            for name, topic in topics.items():
                topic.forget_history()
                self._remove_if_unused(name)
            return True
        if places := {one: place for one in partitions if (place := one._evictable())}:
            partition = max(places, key=lambda one: one._eviction_rank(places[one]))
            partition._release_place(places[partition], "memory")
            return True
        self._reports.memory_full(self._budget.used)
        for partition in partitions:
            partition._note_wait(partition._holds.holder())
        if self._stall_checks.allows():
            self._check_stalls(set(filter(len, partitions)))
        return False

    def _check_stalls(self, partitions: set[Partition]) -> None:
        """Treat these partitions as full, so that their stalled subscribers are disconnected."""
        for partition in self:
            partition._fills_memory = partition in partitions
        for partition in partitions:
            partition._report_full()

    def _measure(self) -> None:
        self._budget.measure()
        if self._budget.traffic >= self._review_at:
            self._review()

    def _review(self) -> None:
        """Warn of absent subscribers that hold much memory."""
        budget, partitions = self._budget, len(self._topics) * self.partitions
        self._review_at = budget.traffic + partitions * _REVIEW_BYTES_PER_PARTITION
        held: Counter[str | None] = Counter()
        if budget.used > HELD_BYTES_MAX:
            for partition in self:
                if partition.absent_count:
                    held.update(partition._held())
        self._reports.held(held)

    def _tidy(self) -> None:
        """Expire histories and superseded places, and log warnings. Brokers call it each minute."""
        if self._keeps_history:
            self._keep_history(False)
        for partition in self:
            for place in partition._places.sweep():
                partition._release_place(place, "it is superseded")
        for topic, declaration in self._declared.items():
            report_unseen(topic, declaration.unseen)
            declaration.unseen.clear()
        self._reports.shared_names(one._places.connected_processes() for one in self)
        self._compact()
        self._review()

    def _samples(self) -> Iterator[tuple[str, tuple[str, ...], float]]:
        """Yield the gauges and counters of the queues for `ztransport.metrics`."""
        absent = {name for one in self if one.absent_count for name in one._places.awaited()}
        absent.update(name for topic in self._unused for name in self._declared[topic].names)
        unacknowledged = sum(one.end - one._places.needed for one in self)
        yield "broker_unacknowledged_messages", (), unacknowledged
        yield "broker_queued_messages", (), sum(map(len, self))
        yield "broker_queued_bytes", (), sum(partition._bytes for partition in self)
        yield "broker_topics", (), len(self._topics)
        yield "broker_absent_subscribers", (), len(absent)
        for reason, count in self._reports.losses.items():
            yield "broker_places_lost", (reason,), count

    def _lacking_declared(self) -> Iterator[tuple[Partition | None, str]]:
        """Yield each declared name that lacks messages of a partition, or of a removed one."""
        for topic, declaration in self._declared.items():
            for number, name in product(range(self.partitions), declaration.names):
                partition = (
                    self._topics[topic].partitions[number] if topic in self._topics else None
                )
                is_consumed = partition is None or partition.is_consumed
                if is_consumed and declaration.reads_only_others(name, number):
                    continue  # The declared replicas of a service may share the partitions out.
                end = 0 if partition is None else partition.end
                place = None if partition is None else partition._places.highest(name)
                dropped = self._losses.count(_label(topic, number), name, end, None, raises=False)
                if dropped or (place is not None and place.offset < end):
                    yield partition, name

    def __iter__(self) -> Iterator[Partition]:
        # Iterate over a copy, because topics may be added or removed while the caller awaits.
        return iter([one for topic in self._topics.values() for one in topic.partitions])


def _smallest(costs: Mapping[_Key, int], total_max: int) -> set[_Key]:
    """Return the keys with the lowest costs that add up to at most ``total_max``."""
    keys = sorted(costs, key=costs.__getitem__)
    totals = accumulate(costs[key] for key in keys)
    return {key for key, total in zip(keys, totals, strict=True) if total <= total_max}


def _label(topic: bytes, number: int) -> str:
    return f"partition {number} of {topic.decode()!r}"


def _check_name(topic: bytes) -> None:
    try:
        name = topic.decode()
    except UnicodeDecodeError:
        name = ""
    if len(topic) > TOPIC_BYTES_MAX or not name:
        raise error_reply(BAD_REQUEST, f"a topic must be 1 to {TOPIC_BYTES_MAX} bytes of UTF-8")
    if _declarations.WILDCARD.search(name):
        raise error_reply(BAD_REQUEST, _declarations.NO_WILDCARDS.format(name))
