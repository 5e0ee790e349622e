"""Creates a broker's topics on first use, and removes or evicts them."""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import product
from typing import Final

import ztransport as zt
from ztransport._broker import refusals
from ztransport.topics import _declarations, _memory
from ztransport.topics._backpressure import HoldTime
from ztransport.topics._budget import Budget
from ztransport.topics._cursors import Cursor
from ztransport.topics._losses import Losses
from ztransport.topics._pressure import Pressure
from ztransport.topics._queue import Queue, Shared
from ztransport.topics._reports import Reports, report_unseen

MEMORY_FULL: Final = f"{refusals.QUEUE_FULL}, or give the broker more memory"


class Table:
    """The queues of each topic. ``bounds`` are those of a `Queue`."""

    def __init__(
        self,
        partitions: int,
        topics_max: int,
        bounds: tuple[int, int, int],
        declared: Mapping[bytes, _declarations.Declaration],
    ) -> None:
        self._partitions, self._topics_max, self._bounds = partitions, topics_max, bounds
        self.topics: dict[bytes, list[Queue]] = {}
        self.users: Counter[bytes] = Counter()
        self._declared = declared
        self._unused = set(declared)
        """The topics with declared subscribers that have never existed."""
        self._grace = math.inf
        """The ``subscriber_grace`` of the broker that serves these topics."""
        self.hold = HoldTime()
        self._evictable: list[tuple[int, bytes]] = []
        """The message counts and names of the topics that are kept only for absent subscribers,
        smallest first, which is the order of eviction.
        """
        self._evictable_sizes: dict[bytes, int] = {}
        self._forgotten_end = 0
        """The highest end of any removed topic. New topics start here, so no offset is reused."""
        self._forgotten_at = -math.inf
        """The last time at which a message of any removed topic was consumed."""
        self._keeps_history = False
        self.budget = Budget(_memory.queues_limit(), _memory.Headroom())
        self._reports, self._losses = Reports(), Losses()
        self._shared = Shared(self.budget, self._reports, self._losses)
        self._pressure = Pressure(self.topics, self._shared, self._drop_history)

    def queues(self) -> list[Queue]:
        """Return all queues. The list stays valid while topics are added or removed."""
        return [queue for topic in self.topics.values() for queue in topic]

    def acquire(self, name: bytes, number: int) -> Queue:
        """Return a partition's queue. Its topic is created if needed, and kept until `release`."""
        if name not in self.topics:
            self._create(name)
        if (queue := self.topics[name][number]).unregistered:
            queue.register_declared(self._grace)
        self.users[name] += 1
        return queue

    def release(self, name: bytes) -> None:
        """Undo one `acquire`, and remove the topic if nothing else needs it."""
        self.users[name] -= 1
        self._remove_if_unused(name)

    def _is_needed(self, name: bytes) -> bool:
        """Whether a topic is in use, or has messages that are not just for absent subscribers."""
        return self.users[name] > 0 or not all(queue.is_consumed for queue in self.topics[name])

    def _remove_if_unused(self, name: bytes) -> None:
        self._unlist(name)
        if self._is_needed(name):
            return
        queues = self.topics[name]
        if any(queue.history or queue.cursors.absent for queue in queues):
            size = sum(len(queue) + len(queue.history or ()) for queue in queues)
            self._evictable_sizes[name] = size
            insort(self._evictable, (size, name))
            return
        del self.topics[name], self.users[name]
        self.budget.free += self._partitions * _memory.PARTITION_BYTES
        for queue in queues:
            self._losses.shift(queue.label, -queue.end)
            self._forgotten_end = max(self._forgotten_end, queue.end)
            self._forgotten_at = max(self._forgotten_at, queue.consumed_at)
            # The callback is a method of the queue. That reference cycle would keep the queue's
            # memory until a full garbage collection.
            queue.cursors.on_removed = id

    def _unlist(self, name: bytes) -> None:
        if (size := self._evictable_sizes.pop(name, None)) is not None:
            del self._evictable[bisect_left(self._evictable, (size, name))]

    def _create(self, name: bytes) -> None:
        _declarations.check_topic(name)
        if len(self.topics) >= self._topics_max and not self._evict_topic("topics_max"):
            unread = (other for other in self.topics if not self.users[other])
            self._reports.topic_refused(name, self._topics_max, unread)
            raise zt.LimitExceeded(f"the broker has {self._topics_max} topics: topics_max")
        budget, cost = self.budget, self._partitions * _memory.PARTITION_BYTES
        if budget.until_measurement < 0:
            self._pressure.measure()
        while cost > budget.free and cost > self._pressure.find_memory(name, cost):
            if not self._evict_topic("memory"):
                raise zt.Overloaded(MEMORY_FULL)
        budget.free -= cost
        budget.until_measurement -= cost
        self.topics[name] = [self._new_queue(name, number) for number in range(self._partitions)]
        self._unused.discard(name)

    def _new_queue(self, name: bytes, number: int) -> Queue:
        # A declared topic that has never existed has no offsets to avoid. It starts at 0, which
        # shows a subscriber that connects late that it has missed nothing.
        begin = 0 if name in self._unused else self._forgotten_end
        on_evicted = partial(self._remove_if_unused, name)
        queue = Queue(self._bounds, begin, _label(name, number), on_evicted, self._shared)
        self._losses.shift(queue.label, begin)
        queue.consumed_at = self._forgotten_at
        queue.backpressure.restart(self.hold)
        if (declaration := self._declared.get(name)) is not None:
            queue.unregistered = queue.backpressure.declared = declaration.names
            queue.backpressure.readers = declaration.readers[number]
            queue.backpressure.unseen = declaration.unseen
        queue.measure = self._pressure.measure
        queue.find_memory = partial(self._pressure.find_memory, name)
        queue.keep_history(self._keeps_history)
        return queue

    def set_grace(self, grace: float) -> None:
        """Limit how long declared subscribers may be absent, also in the topics that exist."""
        self._grace = grace
        for name in self._declared.keys() & self.topics.keys():
            for queue, subscriber in product(self.topics[name], self._declared[name].names):
                queue.start_grace(subscriber, grace)

    def set_hold(self, hold: HoldTime) -> None:
        """Set how long publishers wait for an absent subscriber, also in the topics that exist."""
        self.hold = hold
        for queue in self.queues():
            queue.backpressure.restart(hold)

    def keep_history(self, is_kept: bool) -> None:
        """Drop the consumed messages that are kept, and set whether to keep them from now on."""
        self._keeps_history = is_kept
        for name in list(self.topics):
            self._drop_history(name, keeps_new=is_kept)

    def _drop_history(self, name: bytes, *, keeps_new: bool = False) -> None:
        for queue in self.topics[name]:
            queue.keep_history(keeps_new)
        self._remove_if_unused(name)

    def _evict_topic(self, limit: str) -> bool:
        """Evict the smallest topic that only absent subscribers need; return whether one was.

        Raises `Overloaded` if there are such topics, but publishers must still wait for a
        subscriber of each.
        """
        while self._evictable and self._is_needed(used := self._evictable[0][1]):
            self._unlist(used)
        causes: dict[Queue, Cursor] = {}
        for _, name in self._evictable:
            if self._is_needed(name):
                continue
            if not (protected := _protected(queues := self.topics[name])):
                self._drop_history(name)
                for queue in queues:
                    queue.evict_all(limit)
                return True
            causes |= protected
        for queue, cursor in causes.items():
            queue.note_refusal(cursor)
        if causes:
            text = f"{refusals.QUEUE_FULL}, or raise topics_max"
            raise zt.Overloaded(MEMORY_FULL if limit == "memory" else text)
        return False

    def tidy(self) -> None:
        """Expire histories and superseded cursors, and log warnings. It is due once a minute."""
        if self._keeps_history:
            self.keep_history(False)
        for queue in self.queues():
            for cursor in queue.cursors.sweep():
                queue.evict(cursor, "it is superseded")
        for topic, declaration in self._declared.items():
            report_unseen(topic, declaration.unseen)
            declaration.unseen.clear()
        self._reports.shared_names(queue.cursors.connected_processes() for queue in self.queues())
        self._pressure.compact()
        self._pressure.review()

    def samples(self) -> Iterator[tuple[str, tuple[str, ...], float]]:
        """Yield the gauges and counters of the queues for `ztransport.metrics`."""
        queues = self.queues()
        absent = {name for queue in queues for name in queue.cursors.awaited()}
        absent.update(name for topic in self._unused for name in self._declared[topic].names)
        unacknowledged = sum(queue.end - queue.cursors.needed for queue in queues)
        yield "broker_unacknowledged_messages", (), unacknowledged
        yield "broker_queued_messages", (), sum(map(len, queues))
        yield "broker_queued_bytes", (), sum(queue.size for queue in queues)
        yield "broker_topics", (), len(self.topics)
        yield "broker_absent_subscribers", (), len(absent)
        for reason, count in self._reports.evictions.items():
            yield "broker_places_lost", (reason,), count

    def lacking_declared(self) -> Iterator[tuple[Queue | None, str]]:
        """Yield each configured (declared) subscriber with unacknowledged or dropped messages.

        Each name comes with the partition's queue, which is `None` if the topic has been removed.
        """
        for topic, declaration in self._declared.items():
            for number, name in product(range(self._partitions), declaration.names):
                queue = self.topics[topic][number] if topic in self.topics else None
                is_consumed = queue is None or queue.is_consumed
                if is_consumed and declaration.reads_only_others(name, number):
                    continue  # The replicas of a service may divide the partitions among them.
                end = 0 if queue is None else queue.end
                cursor = None if queue is None else queue.cursors.highest(name)
                dropped = self._losses.count(_label(topic, number), name, end, None, raises=False)
                if dropped or (cursor is not None and cursor.offset < end):
                    yield queue, name


def _protected(queues: list[Queue]) -> dict[Queue, Cursor]:
    """Return, by queue, an absent cursor that must be kept and so forbids evicting the topic."""
    return {
        queue: cursor
        for queue in queues
        for cursor in (*queue.cursors.reserved, *queue.lagging())
        if queue.backpressure.is_protected(cursor)
    }


def _label(topic: bytes, number: int) -> str:
    return f"partition {number} of {topic.decode()!r}"
