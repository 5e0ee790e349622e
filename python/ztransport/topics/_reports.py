"""What a broker logs and counts about its queues."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport._words import counted

RETAINED_BYTES_MAX: Final = 256 << 20
"""The memory that all topics may retain for one absent subscriber without a warning."""

_LIMITS: Final = {
    "queue_full": "the queue is full",
    "subscriptions_max": "there are too many subscribers",
    "topics_max": "the broker has too many topics",
    "subscriber_grace": "its grace period is over",
    "memory": "the broker's memory is full",
}
"""The limits that can evict a subscriber: the metric's label, and the log's text."""

_OVERLAP_SWEEPS_MAX: Final = 3
"""The sweeps, a minute apart, for which the two processes of a rolling deploy may overlap."""

_logger = logging.getLogger("ztransport.broker")


class Reports:
    """The warnings and counters of one set of topics."""

    def __init__(self) -> None:
        self.evictions = Counter(dict.fromkeys(_LIMITS, 0))
        """The number of evicted cursors, by reason."""
        self._warned_of_memory: set[str | None] = set()
        self._overlaps: Counter[tuple[str, bytes]] = Counter()
        """For how many consecutive sweeps each process has shared its name and a partition."""
        self._shared_names: set[str] = set()
        self._topics, self._memory = Throttle(REPEAT_SECONDS), Throttle(REPEAT_SECONDS)
        self._waits = Throttle(REPEAT_SECONDS)
        self._waited_for: set[str | None] = set()
        """The names that `publishers_wait` has logged in the current interval."""

    def evicted(self, name: str | None, partition: str, missed: int, reason: str) -> None:
        """Report an evicted cursor. ``reason`` is a limit's label, or any other text."""
        if missed or reason in _LIMITS:
            text = "the absent subscriber %r loses its committed offset in %s%s: %s"
            misses = f" and misses {counted(missed, 'message')}" if missed else ""
            _logger.warning(text, name, partition, misses, _LIMITS.get(reason, reason))
        self.evictions[reason if reason in _LIMITS else "other"] += 1

    def publishers_wait(self, name: str | None, partition: str, *, is_declared: bool) -> None:
        """Warn that publishers wait for an absent subscriber, once a minute for each subscriber."""
        if self._waits.allows():
            self._waited_for.clear()
        if name not in self._waited_for:
            self._waited_for.add(name)
            _logger.warning(
                "backpressure: publishers wait for the absent subscriber %r of %s: start it. If it"
                " will not return, subscribe with its name and call unsubscribe()%s",
                name,
                partition,
                ", and remove its declaration" if is_declared else "",
            )

    def retained(self, sizes: Mapping[str | None, int]) -> None:
        """Warn of each absent subscriber whose bytes have newly passed `RETAINED_BYTES_MAX`."""
        self._warned_of_memory.intersection_update(sizes)
        for name, size in sizes.items():
            if size > RETAINED_BYTES_MAX and name not in self._warned_of_memory:
                self._warned_of_memory.add(name)
                _logger.warning(
                    "the absent subscriber %r retains %d MiB: if it will not return, subscribe with"
                    " its name and call unsubscribe(), or set subscriber_grace"
                    " (--subscriber-grace)",
                    name,
                    math.ceil(size / (1 << 20)),
                )

    def shared_names(self, partitions: Iterable[set[tuple[str, bytes]]]) -> None:
        """Warn once of each name that two processes keep using, given those of each partition."""
        connected: set[str] = set()
        sharing: set[tuple[str, bytes]] = set()
        for processes in filter(None, partitions):
            counts = Counter(name for name, _ in processes)
            connected.update(counts)
            sharing.update((name, token) for name, token in processes if counts[name] > 1)
        self._shared_names &= connected
        self._overlaps = Counter({process: self._overlaps[process] + 1 for process in sharing})
        lasting = Counter(
            name for (name, _), sweeps in self._overlaps.items() if sweeps > _OVERLAP_SWEEPS_MAX
        )
        for name, count in lasting.items():
            if count > 1 and name not in self._shared_names:
                self._shared_names.add(name)
                _logger.warning(
                    "%d processes have been subscribed as %r for minutes, and one that restarts"
                    " skips what the others read meanwhile: give each replica its own node_id",
                    count,
                    name,
                )

    def topic_refused(self, name: bytes, topics_max: int, unread: Iterable[bytes]) -> None:
        """Warn that a topic was refused, and name some that nobody reads."""
        if self._topics.allows():
            names = ", ".join(repr(topic.decode()) for topic in islice(unread, 5))
            _logger.warning(
                "the topic %r is refused, because the broker has %d: raise topics_max"
                " (--topics-max)%s",
                name.decode(),
                topics_max,
                f", or read those without a subscriber, such as {names}" if names else "",
            )

    def memory_full(self, used: int) -> None:
        """Warn that messages are refused for lack of memory."""
        if self._memory.allows():
            _logger.warning(
                "publishers are refused, because the queues have reached %d MiB, all that fits into"
                " the broker's memory: read the topics, or give it more memory",
                used >> 20,
            )


def report_unseen(topic: bytes, names: Iterable[str]) -> None:
    """Warn of the declared subscribers that have not connected during the first minute."""
    text = "the declared subscriber %r of %r has not connected: start it, or correct its name"
    for name in sorted(names):
        _logger.warning(text, name, topic.decode())
