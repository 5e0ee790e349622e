"""The one budget of all topics: admits messages, frees space, and explains a refusal."""

import logging
import math
import shlex
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import accumulate
from typing import Final

import ztransport as zt
from ztransport._base.words import counted
from ztransport._broker import refusals
from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport.topics._commits import Commits
from ztransport.topics._log import Log, Topic
from ztransport.topics._rules import Rules, next_search
from ztransport.topics._store import OFFSET_MAX, Store

_CUT_BYTES: Final = 4 << 20  # A transaction that deleted more would delay the publishers.
_NO_SPACE: Final = "the message exceeds the space that is left: raise the broker's limits"

_logger = logging.getLogger("ztransport.broker")


class Budget:
    """A topic may grow only while it is smaller than the space that is left.

    So it gets at most half, and a worker whose input is full can still publish its results.
    """

    def __init__(self, store: Store, rules: Rules, commits: Commits, logs: dict[int, Log]) -> None:
        self._store, self._rules, self._commits, self._logs = store, rules, commits, logs
        self._has_queue_limits = min(rules.queue_messages_max, rules.queue_bytes_max) < math.inf
        self._overhead, self._cut_bytes = store.overhead, min(_CUT_BYTES, rules.bytes_max // 64 + 1)
        self.free, self._search_at, self._warnings = 0, 0.0, Throttle(REPEAT_SECONDS)
        self._is_disk_short = False

    def append(self, log: Log, batch: Sequence[bytes], size: int) -> int:
        """Accept as many messages as fit, and return their number. ``size`` is that of all."""
        count, topic = len(batch), log.topic
        cost, end = size + self._overhead * count, log.next + count
        if self._has_queue_limits or topic.size + 2 * cost > self.free or end > OFFSET_MAX:
            count = len(batch := self._admit(log, batch))
            size, end = sum(map(len, batch)), log.next + count
            cost = size + self._overhead * count
        topic.size += cost
        self.free -= cost
        log.next, log.next_total, is_first = end, log.next_total + size, not log.pending
        log.pending += batch
        if is_first and count:
            self._commits.submit(log)
        return count

    def _admit(self, log: Log, batch: Sequence[bytes]) -> Sequence[bytes]:
        if log.next + len(batch) > OFFSET_MAX:
            text = f"{log.label} has used all its offsets: publish to another topic"
            raise zt.LimitExceeded(text).passed_on()
        if self._has_queue_limits:
            batch = batch[: log.subscribers.count_within_limits(batch)]
        needs = list(accumulate(2 * (len(message) + self._overhead) for message in batch))
        del needs[bisect_right(needs, self._rules.bytes_max) :]  # These could never fit.
        if needs and log.topic.size + needs[-1] > self.free and time.monotonic() >= self._search_at:
            self._make_room(log.topic, needs[-1])
        return batch[: bisect_right(needs, self.free - log.topic.size)]

    def _make_room(self, topic: Topic, needed: int) -> None:
        """Delete what nobody needs, and then give up on idle names. The largest topic is first."""
        logs = [log for log in self._logs.values() if log.begin < log.end]
        logs.sort(key=lambda log: (log.topic.size, log.size), reverse=True)
        for log in logs:
            while self._cut(log, log.subscribers.floor()):
                if topic.size + needed + self._cut_bytes <= self.free:  # Spare the next a search.
                    return
        for log in logs:
            while topic.size + needed > self.free and log.topic.size >= topic.size:
                floor = log.subscribers.floor()
                if not (self._cut(log, floor) or log.subscribers.give_up_at(floor, "memory")):
                    break
        if topic.size + needed > self.free:
            self._search_at = next_search(len(logs))

    def _cut(self, log: Log, floor: int, before: float = math.inf) -> int:
        if freed := log.cut(floor, self._cut_bytes, before) if floor > log.begin else 0:
            self.free += freed
            self._commits.save(log)
        return freed

    async def expire(self) -> None:
        """Delete the acknowledged messages that are older than ``retention``."""
        before, freed = self._rules.now() - self._rules.retention, 0
        for log in list(self._logs.values()):
            while log.begin < (consumed := log.subscribers.consumed) and log.oldest_time <= before:
                if not (size := self._cut(log, min(log.subscribers.floor(), consumed), before)):
                    break
                if (freed := freed + size) >= _CUT_BYTES:
                    freed = 0
                    await self._commits.flush()

    def refusal(self, log: Log) -> zt.Overloaded:
        """Return the error for a message that `append` has not accepted."""
        topic = log.topic
        if time.monotonic() >= topic.refusal[0]:
            logs = [log] if self._has_queue_limits else topic.logs.values()
            topic.refusal = next_search(len(logs)), _cause(topic, logs)
        cause = topic.refusal[1] + "; or free space on the broker's disk" * self._is_disk_short
        if self._warnings.allows():
            _logger.warning("the publishers of %r are refused: %s", topic.name, cause)
        return zt.Overloaded(f"{refusals.QUEUE_FULL} ({cause})").passed_on()

    def review(self, topics: Collection[Topic]) -> None:
        """Measure the free space, and log each topic whose backlog has passed half of its share."""
        used, backlogs = sum(topic.size for topic in topics), Counter[Topic]()
        self.free = int(min(self._rules.bytes_max - used, self._store.space()))
        self._is_disk_short = self.free < int(self._rules.bytes_max - used)
        for log in self._logs.values() if 3 * used > self.free else ():
            count = log.end - log.subscribers.floor()
            backlogs[log.topic] += log.size * count // max(1, log.next - log.begin)
        left = max(0, used + self.free - backlogs.total())
        for topic in topics:  # A full one equals the space that is left; a half full one, a third.
            was_half_full = topic.is_half_full
            topic.is_half_full = (4 if was_half_full else 3) * backlogs[topic] > left
            if topic.is_half_full and not was_half_full:
                cause = _cause(topic, topic.logs.values())
                _logger.warning("%r has used half of its space: %s", topic.name, cause)


def _cause(topic: Topic, logs: Iterable[Log]) -> str:
    """Name the subscriber that is furthest behind, and the command that ends the wait for it."""
    lags, unread = Counter[str](), 0
    for log in logs:
        needs = sorted(log.subscribers.needs(), key=lambda need: -need[0])
        lags.update({name.key: log.next - offset for offset, name in needs})
        unread += log.subscribers.unread()
    name, lag = max(lags.items(), key=lambda item: item[1], default=("", 0))
    command = f"ztransport topics ADDRESS {shlex.quote(topic.name)}"
    waiting = counted(max(lag, unread), "message waits", "messages wait")
    if unread > lag:
        return f"{waiting} for a first subscriber; `{command} --drop-unread` drops them"
    remedy = f"if it is retired, run `{command} --forget {shlex.quote(name)}`"
    return f"{waiting} for {name!r}; {remedy}" if lag else _NO_SPACE
