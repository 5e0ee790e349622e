"""A broker's topics: creates and opens each on first use, and closes or removes idle ones."""

import logging
import os
import secrets
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import ztransport as zt
from ztransport._base.words import counted
from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport.topics import _declarations
from ztransport.topics._budget import CUT_BYTES, Budget
from ztransport.topics._causes import LIVE
from ztransport.topics._clock import Clock
from ztransport.topics._closed import Closed
from ztransport.topics._commits import Commits
from ztransport.topics._history import History
from ztransport.topics._log.log import Log, Phase, Setting
from ztransport.topics._log.stamps import STAMPS
from ztransport.topics._log.topic import Topic
from ztransport.topics._records import (
    ID_MAX,
    NameRecord,
    PartitionRecord,
    StoredPartition,
    StoreRecord,
)
from ztransport.topics._rules import Rules, next_search
from ztransport.topics._stores.protocol import Contents, Store
from ztransport.topics._subscribing import Subscribing
from ztransport.topics._timers import Timers

_PAGE_TOPICS: Final = 256

_logger = logging.getLogger("ztransport.broker")


class Table:
    """The implementation of `Topics`, which also connects its parts.

    ``topics_max`` bounds the *open* topics, which are in memory. A *closed* one is only in the
    store, and has no message that could be deleted.
    """

    def __init__(self, store: Store, rules: Rules, contents: Contents) -> None:
        record = contents.record
        self.store = store
        self.rules = rules
        self.clock = Clock()
        self.clock.catch_up(record.time)
        self.epoch = bytes.fromhex(record.epoch) if contents.has_epoch else os.urandom(8)
        self.copy_mark = record.copy_mark
        self.started_at = self.clock.now()
        self.epoch_since = record.epoch_since if contents.has_epoch else self.started_at
        self._run = record.run + 1
        self._origin = record.origin
        self._last_id = record.last_id
        self.topics: dict[bytes, Topic] = {}
        self.logs: dict[int, Log] = {}
        """The partitions of the open topics, by their ids."""
        self.closed = Closed(contents.closed_topics, contents.closed_totals, store.overhead)
        self.history = History(store)
        self.commits = Commits(
            store, self.clock, self.logs, record.serial, self._record, self._measure
        )
        self.timers = Timers(self.topics, self.clock, self.history, self.commits)
        self.budget = Budget(self.topics, rules, store, self.history, self.commits, self.timers)
        self.subscribing = Subscribing(
            rules, self.clock, self.history, self.commits, self.timers, self.budget.queue_limits
        )
        self._search_at = 0.0
        self._warnings = Throttle(REPEAT_SECONDS)
        topics = self._build(contents.open_partitions)
        for topic in topics:
            self.clock.catch_up(topic.last_use())
        for topic in topics:
            self._open(topic)

    @property
    def _partition_count(self) -> int:
        return len(self.logs) + self.closed.totals.partitions

    def _record(self, serial: int) -> StoreRecord:
        return StoreRecord(
            self.epoch.hex(),
            serial,
            self._run,
            self.clock.now(),
            self.rules.partitions,
            self._origin,
            self._partition_count,
            self._last_id,
            self.copy_mark,
            self.epoch_since,
        )

    def _measure(self, log: Log) -> None:
        self.budget.measure(self.topics[log.topic])

    def set_copy_mark(self, mark: str) -> None:
        self.copy_mark = mark
        self.commits.save_record()

    def restart_timers(self) -> None:
        self.started_at = self.clock.now()
        for log in self.logs.values():
            for name in log.subscribers.names.values():
                name.restart_timers(self.started_at)

    @contextmanager
    def using(self, name: bytes, number: int) -> Iterator[Log]:
        """Yield a partition, and keep its topic open during the block."""
        log = self.log(name, number)
        topic = self.topics[name]
        topic.acquire()
        try:
            yield log
        finally:
            topic.release(self.clock.now())

    @contextmanager
    def visiting(self, name: bytes) -> Iterator[Topic | None]:
        """Yield a topic if it exists. A closed one is open only for the block, beyond the limit."""
        was_open = name in self.topics
        topic = self.look_at(name)
        if topic is None:
            yield None
            return
        if not was_open:
            self._reopen(topic)
        topic.acquire()
        try:
            yield topic
        finally:
            topic.release(self.clock.now())
            if not was_open and topic.logs and _is_quiet(topic) and not _has_backlog(topic):
                self._retire(topic)

    def look_at(self, name: bytes) -> Topic | None:
        """Return a topic if it exists. A closed one stays closed, and must not be changed."""
        topic = self.topics.get(name) or self.closed.departing(name)
        if topic is None and self.closed.count:
            topic = next(iter(self._build(self.store.closed_partitions(name))), None)
        return topic if topic is not None and topic.logs else None

    def names(self, first: bytes, active_since: float = 0.0) -> Iterator[bytes]:
        """Yield the names of all topics from ``first`` on, in order. Some may have been removed.

        ``active_since`` leaves out most closed topics whose names have had no stream since then.
        Topics may open and close between two steps.
        """
        if first:
            yield first
        after = first
        while True:
            closed = self.store.closed_topics(after, _PAGE_TOPICS)
            last = closed[-1].name if len(closed) == _PAGE_TOPICS else None
            names = {topic.name for topic in closed if topic.active_at >= active_since}
            for name in [*self.topics, *self.closed.departing_names()]:
                if name > after and (last is None or name <= last):
                    names.add(name)
            if last is None:
                yield from sorted(names)
                return
            yield from sorted(names | {last})  # The caller can pause after each page.
            after = last

    def log(self, name: bytes, number: int) -> Log:
        """Return a partition, which is opened or created if needed."""
        if name not in self.topics:
            _declarations.check_topic(name)
            self._make_way(name)
            if closed := self.look_at(name):
                self._reopen(closed)
            else:
                self._check_new_topic(name)
        topic = self.topics.get(name)
        if topic is not None and number in topic.logs:
            return topic.logs[number]
        return self._create(name, number)

    def _build(self, partitions: Iterable[StoredPartition]) -> list[Topic]:
        topics: dict[str, Topic] = {}
        for stored in partitions:
            text = stored.record.topic
            if text not in topics:
                topics[text] = self._new_topic(text.encode())
            topics[text].add(self._new_log(stored))
        return [*topics.values()]

    def _new_topic(self, name: bytes) -> Topic:
        return Topic(name, self.rules.declared.get(name, ()), self.clock.now())

    def _new_log(self, stored: StoredPartition) -> Log:
        is_live = self.rules.is_live(stored.record.topic)
        stamp = secrets.choice(STAMPS)
        return Log(stored, Setting(self._run, self.started_at, self.store.overhead, is_live, stamp))

    def _open(self, topic: Topic) -> None:
        self.topics[topic.name] = topic
        self.budget.measure(topic)
        for log in topic.logs.values():
            self._open_log(topic, log)

    def _open_log(self, topic: Topic, log: Log) -> None:
        self.logs[log.id] = log
        self.subscribing.declare(log, topic.declared)
        if log.has_changes:
            self.commits.include(log)

    def _reopen(self, topic: Topic) -> None:
        self.closed.take_out(topic)
        for log in topic.logs.values():
            log.enter(Phase.OPEN)
        self._open(topic)

    def _create(self, name: bytes, number: int) -> Log:
        partition = self._unused_id()
        if name not in self.topics:
            self._reopen(self._new_topic(name))
        topic = self.topics[name]
        origin = self._origin
        now = self.clock.now()
        record = PartitionRecord(
            partition,
            topic.text,
            number,
            siblings=self.rules.partitions,
            created_at=now,
            origin=origin,
            begin=origin,
            begin_total=0,
            end=origin,
            consumed=origin,
            active_at=now,
            run=self._run,
        )
        log = self._new_log(StoredPartition(record, [], None))
        for heir in topic.heirs(number):
            inherited = NameRecord(heir.key, origin, heir.created_at, heir.start, heir.is_whole)
            log.subscribers.add(inherited, now)
        log.enter(Phase.OPEN)
        topic.add(log)
        self._open_log(topic, log)
        return log

    def _unused_id(self) -> int:
        if self._partition_count >= ID_MAX:
            raise zt.LimitExceeded(f"the broker has {ID_MAX} partitions").passed_on()
        for _ in range(ID_MAX):
            self._last_id = self._last_id % ID_MAX + 1
            is_in_memory = self._last_id in self.logs or self.commits.is_saving(self._last_id)
            if not (is_in_memory or self.store.has_partition(self._last_id)):
                return self._last_id
        raise zt.Overloaded("the broker is removing partitions: try again").passed_on()

    def _check_new_topic(self, name: bytes) -> None:
        """Raise `LimitExceeded` if the closed topics have half of the budget, as one topic may."""
        if 2 * self.closed.size > max(0, self.budget.capacity) and name not in self.rules.declared:
            raise zt.LimitExceeded(
                f"{counted(self.closed.count, 'idle topic has', 'idle topics have')} half of the"
                " broker's space, for names or unread messages: give the broker --live for topics"
                " that only views read, or --subscriber-grace for names that never return, or run"
                " `ztransport topics ADDRESS PATTERN --delete`"
            ).passed_on()

    def _make_way(self, name: bytes) -> None:
        """Stay within ``topics_max``. Raises `LimitExceeded` if no topic is idle."""
        limit = self.rules.topics_max
        if len(self.topics) >= limit and time.monotonic() >= self._search_at:
            self.closed.release_stored(self.commits.stored_serial)
            # While the store takes no commit, closing a topic frees no memory.
            if self.closed.departing_count < max(limit, _PAGE_TOPICS):
                self._retire_idle(len(self.topics) - limit + 1 + limit // 64)
            self._search_at = next_search(len(self.logs) if len(self.topics) >= limit else 0)
        if len(self.topics) >= limit and name not in self.rules.declared:
            raise zt.LimitExceeded(
                f"the broker has {limit} topics with a stream or a subscriber that lags:"
                " topics_max. `ztransport topics` lists them"
            ).passed_on()

    def _retire_idle(self, count: int) -> None:
        """Retire several topics at once, so that the next new ones need no search."""

        def order(topic: Topic) -> tuple[bool, float]:
            # Retiring a topic deletes what it retains, which takes long if that is much.
            return self.budget.size_of(topic.name) > CUT_BYTES, topic.last_use()

        self.commits.settle()
        for topic in sorted(self.topics.values(), key=order):
            if count and _is_quiet(topic) and self._end_holds(topic):
                self._retire(topic)
                count -= 1
        self.commits.request()

    def _end_holds(self, topic: Topic) -> bool:
        """Give up on lagging names as far as the timers allow. Return whether none is left."""
        for log in topic.logs.values():
            while (needed := log.subscribers.first_needed()) < log.messages.end:
                if not self.timers.give_up_at(log, needed, "topics_max"):
                    return False
        return True

    def _retire(self, topic: Topic) -> None:
        """Remove a quiet topic, or close it if it has a name or an unread message."""
        if not topic.is_needed():
            self.remove(topic, [*topic.logs.values()])
            return
        for log in topic.logs.values():
            while self.budget.cut(log):
                pass
            self._leave(log, Phase.CLOSED)
        if any(log.subscribers.unread() for log in topic.logs.values()) and self._warnings.allows():
            _logger.warning("%r is idle, and keeps unread messages: %s", topic.text, LIVE)
        self._depart(topic)

    def remove_if_unused(self, topic: Topic) -> None:
        """Remove an open topic that has neither users, messages nor subscribers."""
        if self.topics.get(topic.name) is topic and topic.is_unused():
            self.remove(topic, [*topic.logs.values()])

    def remove(self, topic: Topic, logs: Iterable[Log]) -> None:
        """Remove partitions with their messages, and the topic with its last partition."""
        for log in logs:
            self._origin = max(self._origin, log.messages.end)
            topic.remove(log)
            self._leave(log, Phase.REMOVED)
        self.budget.measure(topic)
        if not topic.logs:
            self._depart(topic)

    def _leave(self, log: Log, phase: Phase) -> None:
        del self.logs[log.id]
        log.enter(phase)
        self.commits.include(log)

    def _depart(self, topic: Topic) -> None:
        del self.topics[topic.name]
        self.budget.forget(topic)
        self.closed.add(topic, self.commits.next_serial)


def _is_quiet(topic: Topic) -> bool:
    """Whether a topic has no stream, and no message that awaits its commit."""
    logs = topic.logs.values()
    return not topic.users and all(log.messages.next == log.messages.end for log in logs)


def _has_backlog(topic: Topic) -> bool:
    return any(log.subscribers.first_needed() < log.messages.end for log in topic.logs.values())
