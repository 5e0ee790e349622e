"""The one budget of all topics: admits messages, and deletes those that nobody needs."""

import logging
import math
import time
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final

import ztransport as zt
from ztransport._broker import refusals
from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport._broker.wire import OFFSET_MAX
from ztransport.topics._causes import backlog_cause
from ztransport.topics._commits import Commits
from ztransport.topics._history import History
from ztransport.topics._log.log import Log
from ztransport.topics._log.topic import Topic
from ztransport.topics._queue_limits import QueueLimits
from ztransport.topics._records import Head
from ztransport.topics._rules import Rules, next_search
from ztransport.topics._stores.protocol import Store
from ztransport.topics._timers import Timers

CUT_BYTES: Final = 4 << 20
"""A transaction that deleted more would delay the publishers."""

_CUT_BATCHES: Final = (4, 32, 512)
_UNCHECKED_BYTES: Final = 1 << 20  # So much is accepted without asking whether the disk stalls.
_STALLED: Final = "the broker's disk is stalled"

_logger = logging.getLogger("ztransport.broker")


class Budget:
    """A topic may grow only while it is smaller than the space that is left.

    So it gets at most half, and a worker whose input is full can still publish its results.
    """

    def __init__(
        self,
        topics: Mapping[bytes, Topic],
        rules: Rules,
        store: Store,
        history: History,
        commits: Commits,
        timers: Timers,
    ) -> None:
        self._topics = topics
        self._rules = rules
        self._store = store
        self._history = history
        self._commits = commits
        self._timers = timers
        self.queue_limits = QueueLimits(rules, history, timers)
        self._overhead = store.overhead
        self._cut_bytes = min(CUT_BYTES, rules.bytes_max // 64 + 1)
        self._sizes: dict[bytes, int] = {}
        """The sum of the sizes of each open topic's logs."""
        self._free = 0
        self.capacity = 0
        """``bytes_max``, or less if the disk is smaller."""
        self._check_below = math.inf
        """`append` checks every limit if it would leave less free space than this."""
        self._search_at = 0.0
        self._causes: dict[bytes, tuple[float, str]] = {}
        """The last cause of each topic's refusals, and until when it serves."""
        self._half_full: set[bytes] = set()
        self._warnings = Throttle(REPEAT_SECONDS)

    @property
    def used(self) -> int:
        """The size of all open topics."""
        return sum(self._sizes.values())

    def size_of(self, topic: bytes) -> int:
        return self._sizes[topic]

    def measure(self, topic: Topic) -> None:
        """Begin to count a topic, or count it again after a rollback."""
        self._sizes[topic.name] = topic.size

    def forget(self, topic: Topic) -> None:
        """Stop counting a topic that is closed or removed."""
        del self._sizes[topic.name]
        self._causes.pop(topic.name, None)
        self._half_full.discard(topic.name)

    def append(self, log: Log, batch: Sequence[bytes], size: int) -> int:
        """Accept as many messages as fit, and return their number. ``size`` is that of all."""
        count = len(batch)
        cost = size + self._overhead * count
        left = self._free - cost
        used = self._sizes[log.topic] + cost
        if left < self._check_below or used > left or log.messages.next + count > OFFSET_MAX:
            admitted = self._count_admitted(log, batch, cost)
            if admitted < count:
                batch = batch[:admitted]
                count = admitted
                size = sum(map(len, batch))
                cost = size + self._overhead * count
            left = self._free - cost
            used = self._sizes[log.topic] + cost
        self._free = left
        self._sizes[log.topic] = used
        if count and log.messages.append(batch, size):
            self._commits.submit(log)
        return count

    def _count_admitted(self, log: Log, batch: Sequence[bytes], cost: int) -> int:
        if log.messages.next + len(batch) > OFFSET_MAX:
            text = f"{log.label} has used all its offsets: publish to another topic"
            raise zt.LimitExceeded(text).passed_on()
        self._check_below = math.inf
        if self._commits.is_overfull():
            return 0
        count = len(batch)
        if self.queue_limits.are_set:
            count = self.queue_limits.count_admitted(log, batch)
        if 2 * cost > self._room(log.topic):
            count = self._count_with_room(log.topic, batch[:count])
        if not self.queue_limits.are_set:
            self._check_below = self._free - _UNCHECKED_BYTES
        return count

    def _count_with_room(self, topic: bytes, batch: Sequence[bytes]) -> int:
        """Return how many of these messages fit, after making room for them."""
        needs = list(accumulate(2 * (len(message) + self._overhead) for message in batch))
        del needs[bisect_right(needs, self._rules.bytes_max) :]  # These could never fit.
        if needs and needs[-1] > self._room(topic) and time.monotonic() >= self._search_at:
            self._make_room(topic, needs[-1])
        return bisect_right(needs, self._room(topic))

    def _room(self, topic: bytes) -> int:
        """Return twice the bytes by which a topic may grow."""
        return self._free - self._sizes[topic]

    def _make_room(self, topic: bytes, needed: int) -> None:
        """Delete what nobody needs, and then give up on idle names. The largest topic is first."""
        logs = [log for log in self._logs() if log.messages.begin < log.messages.end]
        logs.sort(key=lambda log: (self._sizes[log.topic], log.messages.size), reverse=True)
        for log in logs:
            while self._cut_and_save(log):
                if needed + self._cut_bytes <= self._room(topic):  # Spare the next a search.
                    return
        for log in logs:
            while needed > self._room(topic) and self._sizes[log.topic] >= self._sizes[topic]:
                floor = log.subscribers.floor()
                if not (self._cut_and_save(log) or self._timers.give_up_at(log, floor, "memory")):
                    break
        if needed > self._room(topic):
            self._search_at = next_search(len(logs))

    def _logs(self) -> list[Log]:
        return [log for topic in self._topics.values() for log in topic.logs.values()]

    def _cut_and_save(self, log: Log) -> int:
        if freed := self.cut(log):
            self._commits.request()
        return freed

    def cut(self, log: Log, before: float = math.inf) -> int:
        """Delete a few MiB of what nobody needs, if it is from ``before`` or earlier.

        Return the bytes that this frees. The store deletes them with its next transaction.
        """
        floor = log.subscribers.floor()
        if floor <= log.messages.begin:
            return 0
        freed = log.cut(self._oldest_heads(log, floor, before), self._cut_bytes, before)
        if freed:
            self._free += freed
            self._sizes[log.topic] -= freed
            self._commits.include(log)
        return freed

    def _oldest_heads(self, log: Log, end: int, before: float = math.inf) -> list[Head]:
        """Describe the batches of one cut, but few more, since each can cost a read of a page."""
        messages = log.messages
        for count in _CUT_BATCHES:
            heads = self._history.heads(log, messages.begin, count)
            last = heads[-1]
            is_full = last.total - messages.begin_total >= self._cut_bytes
            if is_full or last.end >= end or last.time > before:
                break
        return heads

    def drop_some(self, log: Log, end: int) -> bool:
        """Delete a few MiB of what no name needs before ``end``, even if nobody has read it.

        Return whether that was all. What is left stays unread, so a crash hides none of it.
        """
        messages = log.messages
        step_end = end
        if messages.begin < end:
            for head in self._oldest_heads(log, end):
                step_end = min(end, head.end)
                if head.total - messages.begin_total >= self._cut_bytes:
                    break
        log.release(step_end)
        if self.cut(log) and messages.begin < end:
            return False
        log.release(end)
        self._commits.include(log)
        return True

    def refusal(self, log: Log) -> zt.Overloaded:
        """Return the error for a message that `append` has not accepted."""
        topic = self._topics[log.topic]
        cause = _STALLED if self._commits.is_overfull() else self._cause(topic, log)
        if self._warnings.allows():
            _logger.warning("the publishers of %r are refused: %s", topic.text, cause)
        return zt.Overloaded(f"{refusals.QUEUE_FULL} ({cause})").passed_on()

    def _cause(self, topic: Topic, log: Log) -> str:
        until, cause = self._causes.get(topic.name, (0.0, ""))
        if time.monotonic() >= until:
            logs = [log] if self.queue_limits.are_set else topic.logs.values()
            cause = backlog_cause(topic.text, logs)
            self._causes[topic.name] = next_search(len(logs)), cause
        if self.capacity < self._rules.bytes_max:
            return f"{cause}; or free space on the broker's disk"
        return cause

    def review(self, closed_bytes: int) -> None:
        """Measure the free space, and log each topic whose backlog has passed half of its share."""
        used = self.used
        self.capacity = int(min(self._rules.bytes_max, used + closed_bytes + self._store.space()))
        self._free = self.capacity - used - closed_bytes
        self._check_below = math.inf
        if 4 * used <= self._free:
            self._half_full.clear()
            return
        backlogs = {topic: _backlog_size(topic) for topic in self._topics.values()}
        left = max(0, used + self._free - sum(backlogs.values()))
        for topic, backlog in backlogs.items():
            # A full topic equals the space that is left, and a half full one is a third of that.
            if 3 * backlog > left and topic.name not in self._half_full:
                self._half_full.add(topic.name)
                cause = backlog_cause(topic.text, topic.logs.values())
                _logger.warning("%r has used half of its space: %s", topic.text, cause)
            elif 4 * backlog <= left:
                self._half_full.discard(topic.name)


def _backlog_size(topic: Topic) -> int:
    """Estimate the bytes of a topic that cannot be deleted, without reading any message."""
    size = 0
    for log in topic.logs.values():
        messages = log.messages
        if messages.next > messages.begin:
            count = messages.end - log.subscribers.floor()
            size += messages.size * count // (messages.next - messages.begin)
    return size
