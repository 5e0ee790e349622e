"""The public interface of one partition's queue."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Final, cast
from weakref import WeakValueDictionary

from ztransport._broker import wire
from ztransport._public import public
from ztransport.topics._budget import Budget
from ztransport.topics._cursors import Cursor, Subscription
from ztransport.topics._losses import Losses
from ztransport.topics._queue import Queue, Shared
from ztransport.topics._reports import Reports

PARTITIONS_MAX: Final = 4_096
"""The maximum number of partitions of a topic."""


@public("ztransport.topics")
def partition_of(metadata: Mapping[str, bytes], partitions: int) -> int:
    """Return the partition that the metadata selects, from 0 to ``partitions`` - 1.

    ``partition`` gives it in decimal. Otherwise it is the CRC-32 of ``key`` modulo ``partitions``,
    or 0 without a key. Raises `Rejected` for an invalid partition.
    """
    if (number := metadata.get("partition")) is not None:
        if not (number.isdigit() and len(number) <= 9 and int(number) < partitions):
            raise wire.bad_request(f"a partition must be a number below {partitions}")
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
        bounds = messages_max, bytes_max, subscriptions_max
        shared = Shared(Budget(), Reports(), Losses())
        self._queue = Queue(bounds, begin, label, on_place_lost, shared)

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def subscribers_count(self) -> int:
        """The number of current subscribers."""
        return len(self._queue.cursors.connected)

    @property
    def absent_count(self) -> int:
        """The number of disconnected subscribers whose offsets are kept so that they can resume."""
        return len(self._queue.cursors.absent)

    @property
    def is_consumed(self) -> bool:
        """Whether the queue is empty, or keeps messages only for disconnected subscribers."""
        return self._queue.is_consumed

    @property
    def begin(self) -> int:
        """The offset of the oldest message that is kept."""
        return self._queue.begin

    @property
    def end(self) -> int:
        """The offset that the next message gets."""
        return self._queue.end

    def append(self, batch: Sequence[bytes]) -> int:
        """Queue as many messages as fit, in order, and return their number.

        If the queue is full, disconnected subscribers that the broker no longer waits for are
        evicted, starting with the one that is furthest behind.
        """
        return self._queue.append(batch)

    def read(self, offset: int, count_max: int) -> list[bytes]:
        """Return at most ``count_max`` messages from ``offset`` on, which stay queued."""
        return self._queue.read(offset, count_max)

    async def wait_beyond(self, offset: int) -> None:
        """Wait until there is a message at ``offset``."""
        await self._queue.wait_beyond(offset)

    async def wait_full(self) -> None:
        """Wait until a published message is refused because the queue is full."""
        await self._queue.refused.park()

    async def wait_delivered(self) -> None:
        """Wait until all subscribers have acknowledged all messages, or the absent ones expire."""
        await self._queue.wait_delivered()

    def subscribe(
        self, name: str | None = None, grace: float = math.inf
    ) -> AbstractContextManager[Subscription]:
        """Subscribe for the duration of the block, from the oldest unacknowledged message.

        With a ``name``, it resumes at the offset that was kept under that name. When the block
        ends, its own offset is kept for ``grace`` seconds, unless `Subscription.is_closed` was set.

        Raises `Overloaded` if the partition has the maximum number of subscribers, and `Rejected`
        if one of them has this name.
        """
        self._queue.check_name(name, None, None)
        self._queue.backpressure.note_reader(name)
        return self._queue.subscribe(name, grace)

    def release_places(self, reason: str) -> None:
        """Stop keeping messages for any disconnected subscriber. ``reason`` is for the log."""
        self._queue.evict_all(reason)

    def acknowledge(self, subscription: Subscription, offset: int) -> None:
        """Record that a subscriber has consumed all messages before ``offset``."""
        self._queue.acknowledge(cast("Cursor", subscription), offset)


_partitions: Final[WeakValueDictionary[Queue, Partition]] = WeakValueDictionary()


def queue_of(partition: Partition) -> Queue:
    """Return the implementation of a partition."""
    return partition._queue


def partition_for(queue: Queue) -> Partition:
    """Return the public interface of a queue, which is the same object for all its users."""
    if (partition := _partitions.get(queue)) is None:
        partition = _partitions[queue] = Partition.__new__(Partition)
        partition._queue = queue
    return partition
