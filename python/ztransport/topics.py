"""A broker's topics: bounded in-memory queues, one per partition.

A message's number in its partition is its *offset*. A partition keeps a message until every current
subscriber has acknowledged it, and keeps everything while it has no subscriber. A subscriber that
reconnects gets its unacknowledged messages again.

A topic without messages or users is removed. If its name is used again, offsets continue above the
earlier ones, so subscribers can still deduplicate by offset.

`ztransport.broker` serves these queues over the network.
"""

from __future__ import annotations

import zlib
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from trio.lowlevel import ParkingLot

import ztransport as zt

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

__all__ = ["Partition", "Subscription", "Topics", "partition_of"]

TOPIC_BYTES_MAX: Final = 255
"""The maximum length of a topic's name in bytes."""

PARTITIONS_MAX: Final = 4_096
"""The maximum number of partitions of a topic."""

BAD_REQUEST: Final = 1
"""The rejection code for an invalid topic or partition."""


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
    """The first message it has not acknowledged."""


class Partition:
    """The queue of one partition.

    ``messages_max`` and ``bytes_max`` bound it; bytes are those of the payloads.
    """

    def __init__(
        self, messages_max: int, bytes_max: int, subscriptions_max: int, begin: int = 0
    ) -> None:
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._subscriptions_max = subscriptions_max
        self._messages: list[bytes] = []
        self._bytes = 0
        self._subscriptions: set[Subscription] = set()
        self._holding_oldest = 0
        """How many subscriptions are at `begin`. Nothing can be released before they move on."""
        self._appended = ParkingLot()
        self._released = ParkingLot()
        self._refused = ParkingLot()
        self.begin = begin
        """The offset of the oldest message that is kept."""

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def subscribers_count(self) -> int:
        """The number of current subscribers."""
        return len(self._subscriptions)

    @property
    def end(self) -> int:
        """The offset that the next message gets."""
        return self.begin + len(self._messages)

    def append(self, batch: Sequence[bytes]) -> int:
        """Queue as many messages as fit, in order, and return their number."""
        count = min(len(batch), self._messages_max - len(self._messages))
        size = sum(map(len, islice(batch, count)))
        while size > self._bytes_max - self._bytes:
            count -= 1
            size -= len(batch[count])
        self._messages += batch[:count]
        self._bytes += size
        if count:
            self._appended.unpark_all()
        if count < len(batch):
            self._refused.unpark_all()
        return count

    def read(self, offset: int, count_max: int) -> list[bytes]:
        """Return at most ``count_max`` messages from ``offset`` on, which stay queued."""
        start = offset - self.begin
        return self._messages[start : start + count_max]

    async def wait_beyond(self, offset: int) -> None:
        """Wait until there is a message at ``offset``."""
        while self.end <= offset:
            await self._appended.park()

    async def wait_full(self) -> None:
        """Wait until the next message that does not fit."""
        await self._refused.park()

    async def wait_delivered(self) -> None:
        """Wait until all messages are acknowledged, or there is no subscriber."""
        while self._messages and self._subscriptions:
            await self._released.park()

    @contextmanager
    def subscribe(self) -> Iterator[Subscription]:
        """Subscribe from the oldest queued message, for the duration of the block.

        Raises `Overloaded` if the partition has the maximum number of subscribers.
        """
        if self.subscribers_count >= self._subscriptions_max:
            raise zt.Overloaded(f"the partition has {self._subscriptions_max} subscribers")
        subscription = Subscription(self.begin)
        self._subscriptions.add(subscription)
        self._holding_oldest += 1
        try:
            yield subscription
        finally:
            self._subscriptions.remove(subscription)
            self._holding_oldest -= subscription.offset == self.begin
            self._release()

    def acknowledge(self, subscription: Subscription, offset: int) -> None:
        """A subscriber has consumed all messages before ``offset``."""
        self._holding_oldest += (offset == self.begin) - (subscription.offset == self.begin)
        subscription.offset = offset
        self._release()

    def _release(self) -> None:
        """Drop what every subscriber has consumed; the last to leave leaves all it has not."""
        if self._holding_oldest:
            return
        offsets = [one.offset for one in self._subscriptions]
        needed = min(offsets, default=self.begin)
        self._holding_oldest = offsets.count(needed)
        done = needed - self.begin
        if done:
            self._bytes -= sum(map(len, islice(self._messages, done)))
            del self._messages[:done]
            self.begin = needed
        self._released.unpark_all()


class _Topic:
    """The partitions of a topic, and how many blocks use it."""

    def __init__(self, partitions: list[Partition]) -> None:
        self.partitions = partitions
        self.users = 0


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
        self._topics_max = topics_max
        self._bounds = (queue_messages_max, queue_bytes_max, subscriptions_max)
        self._topics: dict[str, _Topic] = {}
        self._forgotten_end = 0
        """No forgotten topic had an offset from here on."""

    @contextmanager
    def using(self, topic: bytes, metadata: Mapping[str, bytes]) -> Iterator[Partition]:
        """Use the result of `partition` for the duration of the block.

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
            if not found.users and not any(map(len, found.partitions)):
                del self._topics[name]
                ends = (partition.end for partition in found.partitions)
                self._forgotten_end = max(self._forgotten_end, *ends)

    def partition(self, topic: bytes, metadata: Mapping[str, bytes]) -> Partition:
        """Return the partition for a topic's name, in UTF-8, and metadata.

        The topic is kept from then on. Raises `Rejected` for an invalid name or partition, and
        `LimitExceeded` for a topic beyond ``topics_max``.
        """
        number, name = self._place(topic, metadata)
        self._topics[name].users += 1
        return self._topics[name].partitions[number]

    def _place(self, topic: bytes, metadata: Mapping[str, bytes]) -> tuple[int, str]:
        """Return a partition's number and its topic's name, and make the topic if it is new."""
        number = partition_of(metadata, self.partitions)
        name = _topic_name(topic)
        if name not in self._topics:
            if len(self._topics) >= self._topics_max:
                raise zt.LimitExceeded(f"the broker has {self._topics_max} topics: topics_max")
            begin = self._forgotten_end
            partitions = [Partition(*self._bounds, begin) for _ in range(self.partitions)]
            self._topics[name] = _Topic(partitions)
        return number, name

    def __iter__(self) -> Iterator[Partition]:
        # A list: topics may come and go while the caller looks at one.
        return iter([one for topic in self._topics.values() for one in topic.partitions])


def _topic_name(topic: bytes) -> str:
    try:
        name = bytes(topic).decode()
    except UnicodeDecodeError:
        name = ""
    if not 0 < len(topic) <= TOPIC_BYTES_MAX or not name:
        raise zt.Rejected(BAD_REQUEST, f"a topic is 1 to {TOPIC_BYTES_MAX} bytes of UTF-8")
    return name
