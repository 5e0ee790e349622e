"""The optional limits on what a partition's names have not acknowledged."""

import math
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, groupby

from ztransport.topics._history import History
from ztransport.topics._log.log import Log
from ztransport.topics._log.name import Name
from ztransport.topics._rules import Rules
from ztransport.topics._timers import Timers


class QueueLimits:
    """Applies ``queue_messages_max`` and ``queue_bytes_max``."""

    def __init__(self, rules: Rules, history: History, timers: Timers) -> None:
        self._count_max = rules.queue_messages_max
        self._size_max = rules.queue_bytes_max
        self._history = history
        self._timers = timers
        self.are_set = min(self._count_max, self._size_max) < math.inf

    def count_admitted(self, log: Log, batch: Sequence[bytes]) -> int:
        """Return how many of these messages fit, after giving up on idle names if needed."""
        sizes = list(accumulate(map(len, batch)))
        possible = self._fitting(sizes, 0, 0)
        offset, total = log.subscribers.counted
        messages = log.messages
        if self._fitting(sizes, messages.next - offset, messages.next_total - total) == possible:
            return possible
        if self._fitting(sizes, *self._history.backlog(log)) < possible:
            self._give_up_slowest(log, sizes, possible)
        return self._fitting(sizes, *self._history.backlog(log))

    def _fitting(self, sizes: list[int], count: int, size: int) -> int:
        """Return how many messages, of these cumulative sizes, fit beside a backlog."""
        by_size = bisect_right(sizes, self._size_max - size)
        return int(max(0, min(self._count_max - count, by_size)))

    def _give_up_slowest(self, log: Log, sizes: list[int], wanted: int) -> None:
        messages = log.messages
        held = sorted(log.subscribers.held(), key=lambda name: name.offset)
        last = messages.end - max(1, log.subscribers.unread())
        for offset, names in groupby(held, lambda name: max(messages.begin, name.offset)):
            if offset > last:
                return
            size = messages.next_total - self._history.total_at(log, offset)
            if self._fitting(sizes, messages.next - offset, size) == wanted:
                return
            outcomes = [
                self._timers.give_up_idle(log, [one], "queue_full", offset) for one in names
            ]
            if not all(outcomes):
                return

    def permit_hold(self, log: Log, name: Name) -> bool:
        """Whether the backlog of a name that was given up is within the limits again."""
        if log.messages.lag(name.offset) > self._count_max:
            return False
        if log.messages.size <= self._size_max:
            return True
        return self._history.bytes_from(log, name.offset) <= self._size_max
