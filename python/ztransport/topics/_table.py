"""Creates a broker's topics and partitions on first use, and removes those that are idle."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterator
from contextlib import contextmanager

import ztransport as zt
from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport.topics import _declarations
from ztransport.topics._budget import Budget
from ztransport.topics._commits import Commits
from ztransport.topics._log import Log, Topic
from ztransport.topics._rules import Rules, ScanPause
from ztransport.topics._store import ID_MAX, Head, State, Store
from ztransport.topics._subscribers import Subscribers

_logger = logging.getLogger("ztransport.broker")


class Table:
    """The implementation of `Topics`."""

    def __init__(self, store: Store, rules: Rules) -> None:
        self.store, self.rules = store, rules
        self.topics: dict[bytes, Topic] = {}
        self.logs: dict[int, Log] = {}
        """All partitions, by their ids in the store."""
        self.own: State = {"serial": 0, "origin": 0, "count": 0}
        """The state of the whole store. New partitions start at the offset ``origin``, which is the
        highest end of any removed one, so that no offset is used twice.
        """
        self.commits = Commits(store, rules, self.own, self.logs)
        self.budget = Budget(store, rules, self.commits, self.logs)
        self.is_served = self.was_served = False
        """Whether a broker serves the topics now, and whether one has done so and has ended."""
        self._keys = (key for _ in itertools.count() for key in range(1, ID_MAX + 1))
        self._pause, self._warnings = ScanPause(), Throttle(REPEAT_SECONDS)

    @contextmanager
    def using(self, name: bytes, number: int) -> Iterator[Log]:
        """Yield a partition, and keep its topic during the block."""
        log = self.log(name, number)
        log.topic.users += 1
        try:
            yield log
        finally:
            log.topic.users -= 1
            log.topic.used_at = self.rules.now()

    def log(self, name: bytes, number: int) -> Log:
        """Return a partition, which is created if needed."""
        if (topic := self.topics.get(name)) is None:
            _declarations.check_topic(name)
            self._make_way(name)
        elif (log := topic.logs.get(number)) is not None:
            return log
        if len(self.logs) >= ID_MAX:
            raise zt.LimitExceeded(f"the broker has {ID_MAX} partitions: lower --partitions")
        start = self.own["origin"]
        state = dict.fromkeys(["origin", "begin", "consumed"], start) | {
            "topic": name.decode(),
            "number": number,
            "siblings": self.rules.partitions,
            "begin_total": 0,
            "consumed_at": None,
            "is_viewed": False,
            "names": {
                key: {"offset": start, "has_read": True}
                for key in _readers_of_earlier(topic, number)
            },
        }
        log = self.add(next(key for key in self._keys if key not in self.logs), state, None)
        self.commits.changed[log.key] = log
        return log

    def add(self, key: int, state: State, last: Head | None) -> Log:
        """Add a partition, given its state and the head of its last batch."""
        name = state["topic"].encode()
        if (topic := self.topics.get(name)) is None:
            declared = self.rules.declared.get(name, ())
            topic = self.topics[name] = Topic(state["topic"], declared, self.rules.now())
        log = self.logs[key] = topic.logs[state["number"]] = Log(self.store, topic, key, state)
        if last is not None:
            log.end, log.stored_at, log.end_total = last
            log.next, log.next_total = log.end, log.end_total
        log.subscribers = Subscribers(log, self.rules, self.commits, state)
        topic.size += log.size
        topic.is_viewed |= state["is_viewed"]
        return log

    def _make_way(self, name: bytes) -> None:
        """Stay within ``topics_max``. Raises `LimitExceeded` rather than forget a backlog."""
        limit = self.rules.topics_max
        if len(self.topics) >= limit and self._pause.is_over():
            # Several are removed at once, so that the next new topics need no search.
            idle = filter(self._can_go, sorted(self.topics.values(), key=_last_use))
            for topic in itertools.islice(idle, len(self.topics) - limit + 1 + limit // 64):
                self._warn_of_removal(topic)
                self._remove(topic)
            if len(self.topics) >= limit:
                self._pause.begin(len(self.logs))
        if len(self.topics) >= limit and name not in self.rules.declared:
            raise zt.LimitExceeded(
                f"the broker has {limit} topics: topics_max. `ztransport topics` lists them, and"
                " drops unread messages"
            )

    def _can_go(self, topic: Topic) -> bool:
        """Whether removing a topic loses nothing. A lone name returns as the first subscriber."""
        if topic.users:
            return False
        for log in topic.logs.values():
            while (floor := log.subscribers.floor()) < log.next:
                if not log.subscribers.give_up_at(floor):
                    return False
        return len({name.key for log in topic.logs.values() for name in log.subscribers.held()}) < 2

    def _warn_of_removal(self, topic: Topic) -> None:
        if topic.is_live and self._warnings.allows():
            _logger.warning(
                "the idle topic %r, which only views have read, is removed: the broker has %d"
                " topics (--topics-max)",
                topic.name,
                self.rules.topics_max,
            )

    def remove_unused(self) -> None:
        """Remove the topics that have neither messages nor subscribers."""
        for topic in list(self.topics.values()):
            if not (topic.users or topic.size or topic.is_viewed):
                names = (log.subscribers.names.values() for log in topic.logs.values())
                if all(name.is_closed for name in itertools.chain(*names)):
                    self._remove(topic)

    def _remove(self, topic: Topic) -> None:
        for log in list(topic.logs.values()):
            self.remove_log(log)

    def remove_log(self, log: Log) -> None:
        """Remove a partition with its messages, and its topic if it was the last."""
        topic = log.topic
        del self.logs[log.key], topic.logs[log.number]
        if not topic.logs:
            del self.topics[topic.name.encode()]
        self.own["origin"] = max(self.own["origin"], log.end)
        self.budget.free += log.size
        topic.size -= log.size
        topic.holders -= len(log.subscribers.held())
        log.begin, log.begin_total = log.end, log.end_total
        self.commits.changed[log.key] = None


def _last_use(topic: Topic) -> float:
    return max(topic.used_at, *(log.stored_at for log in topic.logs.values()))


def _readers_of_earlier(topic: Topic | None, number: int) -> set[str]:
    """Return the names that read all partitions from before ``--partitions`` included this one."""
    readers = [
        {name.key for name in log.subscribers.held() if name.has_read}
        for log in (topic.logs.values() if topic else ())
        if log.siblings <= number
    ]
    return set.intersection(*readers) if readers else set()
