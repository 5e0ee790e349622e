"""The one budget of all topics: admits messages, frees space, and explains a refusal."""

from __future__ import annotations

import logging
import math
import shlex
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import accumulate
from typing import Final

import ztransport as zt
from ztransport._broker import refusals
from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport._words import counted
from ztransport.topics._commits import Commits
from ztransport.topics._log import Log, Topic
from ztransport.topics._rules import Rules, ScanPause
from ztransport.topics._store import OFFSET_MAX, Store

_CUT_BYTES: Final = 4 << 20
"""About the most that one transaction deletes, so that it does not delay the publishers."""

_logger = logging.getLogger("ztransport.broker")


class Budget:
    """A topic may grow only while it is smaller than the space that is left.

    So it gets at most half, and a worker whose input is full can still publish its results.
    """

    def __init__(self, store: Store, rules: Rules, commits: Commits, logs: dict[int, Log]) -> None:
        self._store, self._rules, self._commits, self._logs = store, rules, commits, logs
        self._overhead = store.overhead
        self._has_queue_limits = min(rules.queue_messages_max, rules.queue_bytes_max) < math.inf
        self._cut_bytes = min(_CUT_BYTES, rules.bytes_max // 64 + 1)
        self._pause, self._warnings = ScanPause(), Throttle(REPEAT_SECONDS)
        self.free = 0
        commits.on_full = self._note_full_disk

    def measure(self, topics: Iterable[Topic]) -> None:
        """Update `free`, since others may use the disk too."""
        unused = self._rules.bytes_max - sum(topic.size for topic in topics)
        self.free = int(min(unused, self._store.space()))

    def _note_full_disk(self) -> None:
        self.free = 0
        if self._warnings.allows():
            _logger.warning("publishers are refused, because the disk is full: free some space")

    def append(self, log: Log, batch: Sequence[bytes], size: int) -> int:
        """Accept as many messages as fit, and return their number. ``size`` is that of all."""
        count, topic = len(batch), log.topic
        cost = size + self._overhead * count
        is_tight = self._has_queue_limits or topic.size + 2 * cost > self.free
        if is_tight or log.next + count > OFFSET_MAX:
            batch = self._admit(log, batch)
            count, size = len(batch), sum(map(len, batch))
            cost = size + self._overhead * count
        topic.size += cost
        self.free -= cost
        log.next += count
        log.next_total += size
        if log.pending:
            log.pending += batch
        elif count:
            log.pending += batch
            self._commits.submit(log)
        return count

    def _admit(self, log: Log, batch: Sequence[bytes]) -> Sequence[bytes]:
        if log.next + len(batch) > OFFSET_MAX:
            text = f"{log.label} has used all its offsets: publish to another topic"
            raise zt.LimitExceeded(text).passed_on()
        if self._has_queue_limits:
            batch = batch[: log.subscribers.count_within_limits(batch)]
        needs = list(accumulate(2 * (len(message) + self._overhead) for message in batch))
        # Nothing is deleted for messages that would not even fit into an empty store.
        del needs[bisect_right(needs, self._rules.bytes_max) :]
        if needs and log.topic.size + needs[-1] > self.free and self._pause.is_over():
            self._make_room(log.topic, needs[-1])
        return batch[: bisect_right(needs, self.free - log.topic.size)]

    def _make_room(self, topic: Topic, needed: int) -> None:
        """Delete what nobody needs, and then give up on idle names. The largest topic is first."""
        logs = [log for log in self._logs.values() if log.begin < log.end]
        logs.sort(key=lambda log: (log.topic.size, log.size), reverse=True)
        for log in logs:
            while self._cut(log, log.subscribers.floor()):
                # The surplus spares the next messages this search.
                if topic.size + needed + self._cut_bytes <= self.free:
                    return
        for log in logs:
            while topic.size + needed > self.free and log.topic.size >= topic.size:
                floor = log.subscribers.floor()
                if not (self._cut(log, floor) or log.subscribers.give_up_at(floor)):
                    break
        if topic.size + needed > self.free:
            self._pause.begin(len(logs))

    def _cut(self, log: Log, floor: int, before: float = math.inf) -> int:
        if freed := log.cut(floor, self._cut_bytes, before):
            self.free += freed
            self._commits.save(log)
        return freed

    async def expire(self) -> None:
        """Delete the acknowledged messages that are older than ``retention``."""
        before, freed = self._rules.now() - self._rules.retention, 0
        for log in [log for log in self._logs.values() if log.begin < log.subscribers.consumed]:
            subscribers = log.subscribers
            while log.may_have_older(before) and (
                size := self._cut(log, min(subscribers.floor(), subscribers.consumed), before)
            ):
                if (freed := freed + size) >= _CUT_BYTES:
                    freed = 0
                    await self._commits.flush()

    def refusal(self, log: Log) -> zt.Overloaded:
        """Return the error for a message that `append` has not accepted."""
        logs = [log] if self._has_queue_limits else log.topic.logs.values()
        cause = _cause(log.topic, logs) or (
            "the message exceeds the space that is left: see `ztransport topics ADDRESS`, and check"
            " --storage-bytes-max, --queue-bytes-max and the disk"
        )
        if self._warnings.allows():
            _logger.warning("the publishers of %r are refused: %s", log.topic.name, cause)
        return zt.Overloaded(f"{refusals.QUEUE_FULL} ({cause})").passed_on()

    def warn_at_half(self, topics: Collection[Topic]) -> None:
        """Log each topic whose backlog has grown beyond half of what it may have."""
        used, backlogs = sum(topic.size for topic in topics), Counter[Topic]()
        if 3 * used > self.free:
            for log in self._logs.values():
                count = log.end - log.subscribers.floor()
                backlogs[log.topic] += log.size * count // max(1, log.next - log.begin)
        left = max(0, used + self.free - backlogs.total())
        for topic in topics:
            # A topic is full when it equals the space that is left, so at half it is a third of it.
            was_half_full = topic.is_half_full
            topic.is_half_full = (4 if was_half_full else 3) * backlogs[topic] > left
            if topic.is_half_full and not was_half_full:
                cause = _cause(topic, topic.logs.values())
                _logger.warning("%r has used half of its space: %s", topic.name, cause)


def _cause(topic: Topic, logs: Iterable[Log]) -> str | None:
    """Name the subscriber that is furthest behind, and the command that ends the wait for it."""
    lags, unread = Counter[str](), 0
    for log in logs:
        needs = sorted(log.subscribers.needs(), key=lambda need: -need[0])
        lags.update({name.key: log.next - offset for offset, name in needs})
        unread += log.subscribers.unread() + log.next - log.end
    name, lag = max(lags.items(), key=lambda item: item[1], default=("", 0))
    command = f"ztransport topics ADDRESS {shlex.quote(topic.name)}"
    waiting = counted(max(lag, unread), "message waits", "messages wait")
    if unread > lag:
        return f"{waiting} for a first subscriber; `{command} --drop-unread` drops them"
    remedy = f"if it is retired, run `{command} --forget {shlex.quote(name)}`"
    return f"{waiting} for {name!r}; {remedy}" if lag else None
