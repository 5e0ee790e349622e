"""A broker's topics: bounded in-memory queues, one per partition.

A message's number in its partition is its *offset*. A partition keeps a message until every current
subscriber has acknowledged it, and keeps everything while it has no subscriber. A subscriber that
reconnects gets its unacknowledged messages again.

A subscriber that was lost is *absent*, and keeps its place under its name. What is kept for absent
subscribers alone is given up when a publisher needs the space. So are the consumed messages that a
broker keeps during its first minute, which do not count as queued.

A topic without messages or users is removed. If its name is used again, offsets continue above the
earlier ones, so subscribers can still deduplicate by offset.

`ztransport.broker` serves these queues over the network.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import zlib
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import Final

import trio
from trio.lowlevel import ParkingLot

import ztransport as zt
from ztransport._broker.history import History

__all__ = ["Partition", "Subscription", "Topics", "partition_of"]

TOPIC_BYTES_MAX: Final = 255
"""The maximum length of a topic's name in bytes."""

SUBSCRIBER_KEY: Final = "subscriber_node_id"
"""The metadata in which a gateway names the client for which it subscribes."""

PARTITIONS_MAX: Final = 4_096
"""The maximum number of partitions of a topic."""

BAD_REQUEST: Final = 1
"""The rejection code for an invalid topic, partition or position."""

_FULL: Final = "the queue is full"
_CROWDED: Final = "there are too many subscribers"
_EVICTED: Final = "the broker has too many topics"
_EXPIRED: Final = "its grace period is over"
_LIMITS: Final = {
    _FULL: "queue_full",
    _CROWDED: "subscriptions_max",
    _EVICTED: "topics_max",
    _EXPIRED: "subscriber_grace",
}
"""The reasons for which a place is lost: the log's text, and the metric's label."""

_OFFSET: Final = attrgetter("offset")

_logger = logging.getLogger("ztransport.broker")


def partition_of(metadata: Mapping[str, bytes], partitions: int) -> int:
    """Return the partition that the metadata selects, from 0 to ``partitions`` - 1.

    ``partition`` gives it in decimal. Otherwise it is the CRC-32 of ``key`` modulo ``partitions``,
    or 0 without a key. Raises `Rejected` for an invalid partition.
    """
    if (number := metadata.get("partition")) is not None:
        if not (number.isdigit() and len(number) <= 9 and int(number) < partitions):
            raise zt.Rejected(BAD_REQUEST, f"a partition is a number below {partitions}")
        return int(number)
    key = metadata.get("key")
    return 0 if key is None else zlib.crc32(key) % partitions


@dataclass(eq=False, slots=True)
class Subscription:
    """One subscriber's position in a partition."""

    offset: int
    """The offset of the first message that the subscriber has not acknowledged."""

    name: str | None = None
    """The subscriber's name, under which its offset is kept after it disconnects so that it can
    resume; `None` to keep nothing.
    """

    is_closed: bool = False
    """Set this if the subscriber leaves on purpose. Its offset is then not kept for it to resume.
    """

    _connection: object = field(default=None, init=False, repr=False)

    _replaced_at: int = field(default=-1, init=False, repr=False)
    """The offset that it had reached when its name subscribed on another connection."""

    @property
    def _is_replaced(self) -> bool:
        """Whether its subscriber seems to have moved to another connection.

        A dead connection goes unnoticed for a while. A second reader with the same name differs
        from one only in that it goes on acknowledging.
        """
        return self.offset <= self._replaced_at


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
        self._subscriptions: set[Subscription] = set()
        self._absent: dict[Subscription, trio.CancelScope] = {}
        """The disconnected subscribers whose offsets are kept, longest absent first, each with the
        timer of its grace period.
        """
        self._places: list[Subscription] = []
        """The disconnected subscribers again, furthest behind first."""
        self._named: dict[str | None, list[Subscription]] = {}
        """The connected and disconnected subscribers that have a name, by that name."""
        self._needed = begin
        """The offset of the oldest message that would be kept if disconnected subscribers were
        ignored.
        """
        self._consumed = begin
        """The highest value of `_needed` so far, where new subscribers start."""
        self._holding_oldest = 0
        """How many connected subscribers are still at the offset `_needed`. No message can be
        dropped before they acknowledge more.
        """
        self._history: History | None = None
        self._refused_at: int | None = None
        """The value of `_needed` when a message was last refused."""
        self._losses: Counter[str] = Counter()
        self._label = label
        self._on_place_lost = on_place_lost
        self._watchers: set[Callable[[], object]] = set()
        self._appended = ParkingLot()
        self._released = ParkingLot()
        self._refused = ParkingLot()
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
        return self._refused_at is not None and self._needed <= self._refused_at

    @property
    def subscribers_count(self) -> int:
        """The number of current subscribers."""
        return len(self._subscriptions)

    @property
    def absent_count(self) -> int:
        """The number of disconnected subscribers whose offsets are kept so that they can resume."""
        return len(self._absent)

    @property
    def is_consumed(self) -> bool:
        """Whether the queue is empty, or keeps messages only for disconnected subscribers."""
        return self._needed == self.end

    @property
    def end(self) -> int:
        """The offset that the next message gets."""
        return self._end

    def append(self, batch: Sequence[bytes]) -> int:
        """Queue as many messages as fit, in order, and return their number.

        To make room, the messages kept for disconnected subscribers are given up, starting with the
        subscriber that is furthest behind.
        """
        count, size = len(batch), sum(map(len, batch))
        queued = self._end - self.begin
        if queued + count > self._messages_max or self._bytes + size > self._bytes_max:
            count, size = self._admit(batch)
            batch = batch[:count]
        self._messages += batch
        self._end += count
        self._bytes += size
        if count and (self._watchers or self._history is not None):
            self._after_append()
        return count

    def _has_space_for(self, message: bytes) -> bool:
        """Whether a message fits without making room."""
        is_short = self._end - self.begin + 1 <= self._messages_max
        return is_short and self._bytes + len(message) <= self._bytes_max

    def _after_append(self) -> None:
        if self._history is not None:
            queued = self._end - self.begin
            self._history.trim(self._messages_max - queued, self._bytes_max - self._bytes)
        if self._watchers:
            watchers, self._watchers = self._watchers, set()
            for watcher in watchers:
                watcher()

    def _admit(self, batch: Sequence[bytes]) -> tuple[int, int]:
        """Make room for the first messages, refuse the rest, and return their number and bytes."""
        count, size = self._fitting(batch)
        while count < len(batch) and self._make_room(batch[count], count, size):
            size += len(batch[count])
            count += 1
        # A message that is larger than the whole queue is not refused because of a subscriber.
        if count < len(batch) and len(batch[count]) <= self._bytes_max:
            self._refused_at = self._needed
            self._refused.unpark_all()
        return count, size

    def _fitting(self, batch: Sequence[bytes]) -> tuple[int, int]:
        """Return the number and the bytes of the first messages for which there is space."""
        count = int(min(len(batch), self._messages_max - len(self)))
        size = sum(map(len, islice(batch, count)))
        while size > self._bytes_max - self._bytes:
            count -= 1
            size -= len(batch[count])
        return count, size

    def _make_room(self, message: bytes, count: int, size: int) -> bool:
        """Give up places until ``message`` fits behind ``count`` new ones of ``size`` bytes.

        Returns whether it fits. One that is larger than the whole queue costs nobody a place.
        """
        size += len(message)
        while len(self) + count >= self._messages_max or self._bytes + size > self._bytes_max:
            if self.begin == self._needed or len(message) > self._bytes_max:
                return False
            self._release_place(self._places[0], _FULL)
        return True

    def read(self, offset: int, count_max: int) -> list[bytes]:
        """Return at most ``count_max`` messages from ``offset`` on, which stay queued."""
        if offset < self.begin:
            return []
        start = offset - self._first
        return self._messages[start : start + count_max]

    def _watch(self, watcher: Callable[[], object]) -> None:
        """Call ``watcher`` once, when the next messages are queued."""
        self._watchers.add(watcher)

    def _unwatch(self, watcher: Callable[[], object]) -> None:
        self._watchers.discard(watcher)

    async def wait_beyond(self, offset: int) -> None:
        """Wait until there is a message at ``offset``."""
        while self.end <= offset:
            self._watch(self._appended.unpark_all)
            await self._appended.park()

    async def wait_full(self) -> None:
        """Wait until a published message is refused because the queue is full."""
        await self._refused.park()

    async def wait_delivered(self) -> None:
        """Wait until the current subscribers, if any, have acknowledged all messages."""
        while self._subscriptions and not self.is_consumed:
            await self._released.park()

    def subscribe(
        self, name: str | None = None, grace: float = math.inf
    ) -> AbstractContextManager[Subscription]:
        """Subscribe for the duration of the block, from the oldest unacknowledged message.

        With a ``name``, it resumes at the offset that was kept under that name. When the block
        ends, its own offset is kept for ``grace`` seconds, unless `Subscription.is_closed` was set.

        Raises `Overloaded` if the partition has the maximum number of subscribers.
        """
        return self._subscribe(name, grace, None, None)

    @contextmanager
    def _subscribe(
        self, name: str | None, grace: float, offset: int | None, connection: object
    ) -> Iterator[Subscription]:
        """Like `subscribe`, but start as close to ``offset`` as possible, if one is given."""
        if self.subscribers_count >= self._subscriptions_max:
            raise zt.Overloaded(f"the partition has {self._subscriptions_max} subscribers")
        start = self._take_place(name) if offset is None else self._resume(name, offset)
        subscription = Subscription(start, name)
        subscription._connection = connection
        for other in self._named.get(name, ()):
            if other in self._subscriptions and other._connection != connection:
                other._replaced_at = max(other.offset, start)
        self._subscriptions.add(subscription)
        if name is not None:
            self._named.setdefault(name, []).append(subscription)
        self._holding_oldest += subscription.offset == self._needed
        if subscription.offset < self._needed or not self._holding_oldest:
            self._advance()
        self._release()
        if self.subscribers_count + len(self._absent) > self._subscriptions_max:
            self._release_place(next(iter(self._absent)), _CROWDED)
        try:
            yield subscription
        finally:
            self._unsubscribe(subscription, grace)

    def _unsubscribe(self, subscription: Subscription, grace: float) -> None:
        self._subscriptions.remove(subscription)
        if subscription.is_closed:
            for place in self._places_of(subscription.name):
                self._remove_place(place)
        subscription._connection = None
        may_return = not (subscription.is_closed or subscription._is_replaced)
        if subscription.name is not None and grace > 0 and may_return:
            self._keep_place(subscription, grace)
        else:
            self._forget_name(subscription)
        if subscription._is_replaced and self._places and not self._subscriptions:
            self._consumed = max(self._consumed, self._places[0].offset)  # Only it held them back.
        self._holding_oldest -= subscription.offset == self._needed
        if not self._holding_oldest:
            self._advance()
        self._release()

    def _forget_name(self, subscription: Subscription) -> None:
        if namesakes := self._named.get(subscription.name):
            namesakes.remove(subscription)
            if not namesakes:
                del self._named[subscription.name]

    def _keep_place(self, place: Subscription, grace: float) -> None:
        insort(self._places, place, key=_OFFSET)
        timer = self._absent[place] = trio.CancelScope()
        if grace < math.inf:
            timer.deadline = trio.current_time() + grace
            # A system task, because the kept offset outlives the subscriber's task, and the broker
            # too if another broker takes over these topics.
            trio.lowlevel.spawn_system_task(self._expire, place, timer)

    def _places_of(self, name: str | None) -> list[Subscription]:
        return [place for place in self._named.get(name, ()) if place in self._absent]

    def _take_place(self, name: str | None) -> int:
        """Return the offset at which a subscriber starts, and remove one kept under its name.

        Several streams may share a name, and a lost one may not have been noticed yet. So the
        subscriber starts at the earliest offset of its name. The latest kept offset is removed,
        which leaves the earlier ones for subscribers that return later.
        """
        places = self._places_of(name)
        namesakes = self._named.get(name, ())
        offsets = [one.offset for one in namesakes if not one._is_replaced]
        if not places:
            return min([self._consumed, *offsets])
        self._remove_place(max(places, key=_OFFSET))
        return min(offsets)

    def _resume(self, name: str | None, offset: int) -> int:
        """Return the first offset from ``offset`` on that is kept, and remove the name's place."""
        if offset > self.end:
            text = f"{self._label} ends at offset {self.end}, before the position {offset}"
            raise zt.Rejected(BAD_REQUEST, f"{text}: give a position from this partition, or none")
        if self._history and offset < self.begin:
            restored = self._history.take_newest(self.begin - offset)
            self._messages[: self.begin - self._first] = restored
            self._bytes += sum(map(len, restored))
            self._first = self.begin = self.begin - len(restored)
        if places := self._places_of(name):
            # Of several places under one name, its own is the last one that it has reached.
            reached = [place for place in places if place.offset <= offset]
            self._remove_place(max(reached, key=_OFFSET, default=min(places, key=_OFFSET)))
        return max(offset, self.begin)

    def _remove_place(self, place: Subscription) -> None:
        self._absent.pop(place).cancel()
        self._unlist(place)
        self._forget_name(place)

    def _unlist(self, place: Subscription) -> None:
        first = bisect_left(self._places, place.offset, key=_OFFSET)
        del self._places[self._places.index(place, first)]

    def _release_place(self, place: Subscription, reason: str) -> None:
        """Stop keeping messages for a disconnected subscriber, and log how many it will miss."""
        missed = max(0, self._consumed - place.offset)
        if missed or reason in _LIMITS:
            text = "the absent subscriber %r loses its place in %s and misses %d messages: %s"
            _logger.warning(text, place.name, self._label, missed, reason)
        self._losses[_LIMITS.get(reason, "other")] += 1
        self._remove_place(place)
        self._release()
        self._on_place_lost()

    async def _expire(self, place: Subscription, timer: trio.CancelScope) -> None:
        try:
            with timer:
                await trio.sleep_forever()
        finally:
            if place in self._absent:
                reason = _EXPIRED if timer.cancel_called else "the broker has ended"
                self._release_place(place, reason)

    def release_places(self, reason: str) -> None:
        """Stop keeping messages for any disconnected subscriber. ``reason`` is for the log."""
        for place in list(self._absent):
            self._release_place(place, reason)

    def acknowledge(self, subscription: Subscription, offset: int) -> None:
        """Record that a subscriber has consumed all messages before ``offset``."""
        self._holding_oldest += (offset == self._needed) - (subscription.offset == self._needed)
        subscription.offset = offset
        if not self._holding_oldest:
            self._advance()
            self._release()

    def _acknowledge_late(self, subscription: Subscription, offset: int) -> None:
        """Like `acknowledge`, for a subscription that has ended."""
        if subscription in self._absent:
            self._unlist(subscription)
            subscription.offset = offset
            insort(self._places, subscription, key=_OFFSET)
        if not self._subscriptions:
            self._consumed = max(self._consumed, offset)
            self._advance()
        self._release()

    def _advance(self) -> None:
        """Find the oldest message that a connected subscriber needs.

        After the last subscriber has left, the unconsumed messages stay.
        """
        offsets = [one.offset for one in self._subscriptions]
        self._needed = min(offsets) if offsets else self._consumed
        self._consumed = max(self._consumed, self._needed)
        self._holding_oldest = offsets.count(self._needed)

    def _release(self) -> None:
        """Drop the messages that all subscribers, including disconnected ones, have consumed."""
        begin = min(self._needed, self._places[0].offset) if self._places else self._needed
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

    def history_count(self) -> int:
        """Return the number of consumed messages that are kept."""
        return sum(len(one._history or ()) for one in self.partitions)

    def forget_history(self) -> None:
        """Stop keeping consumed messages."""
        for partition in self.partitions:
            partition._history = None

    def is_needed(self) -> bool:
        """Whether the topic is in use, or has messages not just for disconnected subscribers."""
        return self.users > 0 or not all(one.is_consumed for one in self.partitions)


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
    ) -> None:
        """Every partition keeps at most ``queue_messages_max`` and ``queue_bytes_max``.

        Raises `ConfigurationError` for a number below 1, or more than 4,096 partitions of a topic.
        """
        bounds = (topics_max, queue_messages_max, queue_bytes_max, subscriptions_max)
        if min(bounds) < 1 or not 1 <= partitions <= PARTITIONS_MAX:
            raise zt.ConfigurationError(
                f"a topic has 1 to {PARTITIONS_MAX} partitions, and its bounds are at least 1"
            )
        self.partitions = partitions
        """The number of partitions of each topic."""
        self.epoch = os.urandom(8)
        """Eight random bytes. Offsets are comparable only within one epoch."""
        self._topics_max = topics_max
        self._bounds = (queue_messages_max, queue_bytes_max, subscriptions_max)
        self._topics: dict[bytes, _Topic] = {}
        self._evictable: list[tuple[int, bytes]] = []
        """The sizes and names of the topics that are kept only for disconnected subscribers,
        smallest first.
        """
        self._forgotten_end = 0
        """The highest end offset of any removed topic. New topics start here, so no offset is
        reused.
        """
        self._keeps_history = False
        self._losses = Counter(dict.fromkeys(_LIMITS.values(), 0))
        """The number of places that were lost, by reason."""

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
        # A message that fits keeps its topic alive, and `using` would cost several times as much.
        # A subclass may override `using`, and so must see every message.
        if type(self) is Topics and (topic := self._topics.get(name)) is not None:
            is_routed = self.partitions > 1 or "partition" in metadata
            number = partition_of(metadata, self.partitions) if is_routed else 0
            if (partition := topic.partitions[number])._has_space_for(payload):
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
            ends = (partition.end for partition in topic.partitions)
            self._forgotten_end = max(self._forgotten_end, *ends)

    def _unlist(self, name: bytes) -> None:
        topic = self._topics[name]
        if topic.evictable_size is not None:
            del self._evictable[bisect_left(self._evictable, (topic.evictable_size, name))]
            topic.evictable_size = None

    def partition(self, topic: bytes, metadata: Mapping[str, bytes]) -> Partition:
        """Return the partition for a topic's name, in UTF-8, and metadata.

        The topic is kept from then on. Raises `Rejected` for an invalid name or partition, and
        `LimitExceeded` for a topic beyond ``topics_max``.
        """
        number, name = self._place(topic, metadata)
        self._topics[name].users += 1
        return self._topics[name].partitions[number]

    def _place(self, topic: bytes, metadata: Mapping[str, bytes]) -> tuple[int, bytes]:
        """Return a partition's number and its topic's name, and make the topic if it is new."""
        number, name = partition_of(metadata, self.partitions), bytes(topic)
        if name not in self._topics:
            _check_name(name)
            if len(self._topics) >= self._topics_max:
                self._evict_topic()
            numbers = range(self.partitions)
            self._topics[name] = _Topic([self._new_partition(name, one) for one in numbers])
        return number, name

    def _new_partition(self, name: bytes, number: int) -> Partition:
        label = f"partition {number} of {name.decode()!r}"
        tidy = partial(self._remove_if_unused, name)
        made = Partition(*self._bounds, self._forgotten_end, label=label, on_place_lost=tidy)
        made._losses = self._losses
        made._history = History() if self._keeps_history else None
        return made

    def _keep_history(self, is_kept: bool) -> None:
        """Begin to keep the messages that all subscribers have consumed, or drop them."""
        self._keeps_history = is_kept
        for partition in self:
            partition._history = History() if is_kept else None
        for name in list(self._topics):
            self._remove_if_unused(name)

    def _evict_topic(self) -> None:
        """Remove a topic kept only for disconnected subscribers, or raise `LimitExceeded`."""
        while self._evictable and self._topics[name := self._evictable[0][1]].is_needed():
            self._unlist(name)  # It is in use again.
        if not self._evictable:
            raise zt.LimitExceeded(f"the broker has {self._topics_max} topics: topics_max")
        topic = self._topics[name]
        topic.forget_history()
        self._remove_if_unused(name)
        for partition in topic.partitions:
            partition.release_places(_EVICTED)

    def __iter__(self) -> Iterator[Partition]:
        # Iterate over a copy, because topics may be added or removed while the caller awaits.
        return iter([one for topic in self._topics.values() for one in topic.partitions])


def _check_name(topic: bytes) -> None:
    try:
        name = topic.decode()
    except UnicodeDecodeError:
        name = ""
    if len(topic) > TOPIC_BYTES_MAX or not name:
        raise zt.Rejected(BAD_REQUEST, f"a topic is 1 to {TOPIC_BYTES_MAX} bytes of UTF-8")
