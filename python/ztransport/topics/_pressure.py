"""Frees memory when a broker's queues have used up their budget."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import accumulate
from typing import Final, TypeVar

from ztransport._broker.throttle import Throttle
from ztransport.topics import _memory
from ztransport.topics._queue import Queue, Shared
from ztransport.topics._reports import RETAINED_BYTES_MAX

_REVIEW_BYTES_PER_PARTITION: Final = 8 << 10
"""The traffic for each partition that must pass between two calls of `Pressure.review`. A review
visits every partition, so a broker with many runs it less often.
"""

_COMPACTED_BYTES_MAX: Final = 16 << 20
"""Bounds the messages that one compaction copies, because it blocks the event loop."""

_Key = TypeVar("_Key")


class Pressure:
    """Compacts queues, drops histories and evicts absent subscribers, in that order.

    ``topics`` has the queues of each topic. ``drop_history`` takes a topic's name.
    """

    def __init__(
        self,
        topics: Mapping[bytes, list[Queue]],
        shared: Shared,
        drop_history: Callable[[bytes], None],
    ) -> None:
        self._topics, self._drop_history = topics, drop_history
        self._budget, self._reports = shared.budget, shared.reports
        self._review_at = 0
        """The budget's `traffic` at which the next review is due."""
        self._stall_checks, self._trims = Throttle(0.5), Throttle(0.5)
        self._pauses = _memory.Pauses()

    def _queues(self) -> Iterator[Queue]:
        return (queue for topic in self._topics.values() for queue in topic)

    def find_memory(self, name: bytes, needed: int) -> int:
        """Try to free memory until a topic may add ``needed`` bytes, and return what it may add."""
        queues = self._topics.get(name, [])

        def available() -> int:
            return self._budget.available(sum(queue.cost for queue in queues))

        while (found := available()) < needed:
            if self._budget.capacity < self._budget.limit:
                self.compact()
            if available() < needed and not self._reclaim(name):
                break
        return found

    def compact(self) -> None:
        """Measure the process, and give freed memory back to the kernel if there is time for it."""
        budget = self._budget
        budget.measure()
        if not self._pauses.allow():
            return
        with self._pauses.charged():
            if budget.is_fragmented:
                costs = {queue: queue.cost_with_history for queue in self._queues()}
                short = _smallest(costs, min(budget.headroom // 4, _COMPACTED_BYTES_MAX))
                _memory.compact(messages for queue in short for messages in queue.storage())
                budget.compacted()
            elif budget.capacity < budget.limit and self._trims.allows():
                _memory.trim()  # No measurement shows what the rest of the program has freed.
                budget.measure()

    def _reclaim(self, wanting: bytes) -> bool:
        """Drop histories, or else evict one subscriber. Return `False` if neither frees memory.

        The shortest topics are exempt, except the one that is ``wanting`` the memory: they have not
        caused the shortage, and could not end it.
        """
        costs = {
            name: sum(queue.cost_with_history for queue in topic)
            for name, topic in self._topics.items()
        }
        exempt = _smallest(costs, self._budget.reserve) - {wanting}
        names = [name for name in self._topics if name not in exempt]
        queues = [queue for name in names for queue in self._topics[name]]
        if any(queue.history is not None for queue in queues):
            for name in names:
                self._drop_history(name)
            return True
        if cursors := {queue: cursor for queue in queues if (cursor := queue.evictable())}:
            largest = max(cursors, key=lambda queue: queue.eviction_rank(cursors[queue]))
            largest.evict(cursors[largest], "memory")
            return True
        self._reports.memory_full(self._budget.used)
        for queue in queues:
            queue.note_refusal(queue.backpressure.cause())
        if self._stall_checks.allows():
            self._check_stalls(set(filter(len, queues)))
        return False

    def _check_stalls(self, full: set[Queue]) -> None:
        """Treat these queues as full, so that their stalled subscribers are cut off."""
        for queue in self._queues():
            queue.fills_memory = queue in full
        for queue in full:
            queue.report_full()

    def measure(self) -> None:
        """Adjust the budget to the process's size, and call `review` after enough traffic."""
        self._budget.measure()
        if self._budget.traffic >= self._review_at:
            self.review()

    def review(self) -> None:
        """Warn of absent subscribers for which the queues retain much memory."""
        budget, count = self._budget, sum(map(len, self._topics.values()))
        self._review_at = budget.traffic + count * _REVIEW_BYTES_PER_PARTITION
        retained: Counter[str | None] = Counter()
        if budget.used > RETAINED_BYTES_MAX:
            for queue in self._queues():
                if queue.cursors.absent:
                    retained.update(queue.retained_bytes())
        self._reports.retained(retained)


def _smallest(costs: Mapping[_Key, int], total_max: int) -> set[_Key]:
    """Return the keys with the lowest costs that add up to at most ``total_max``."""
    keys = sorted(costs, key=costs.__getitem__)
    totals = accumulate(costs[key] for key in keys)
    return {key for key, total in zip(keys, totals, strict=True) if total <= total_max}
