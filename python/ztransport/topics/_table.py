"""Creates a broker's topics and partitions on first use, and removes those that are idle."""

import itertools
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager

import ztransport as zt
from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport.topics import _declarations
from ztransport.topics._budget import Budget
from ztransport.topics._commits import Commits
from ztransport.topics._log import Log, Topic
from ztransport.topics._rules import Rules, next_search
from ztransport.topics._store import ID_MAX, Head, State, Store
from ztransport.topics._subscribers import Subscribers

_logger = logging.getLogger("ztransport.broker")


class Table:
    """The implementation of `Topics`."""

    def __init__(self, store: Store, rules: Rules) -> None:
        self.store, self.rules = store, rules
        self.has_ended = False  # Whether a broker has served the topics, and has ended.
        self.topics: dict[bytes, Topic] = {}
        self.logs: dict[int, Log] = {}  # By their ids in the store.
        # New partitions start at `origin`, the highest end of any removed one, to reuse no offset.
        self.own: State = {"serial": 0, "origin": 0, "count": 0}
        self.commits = Commits(store, rules, self.own, self.logs)
        self.budget = Budget(store, rules, self.commits, self.logs)
        self._keys = (key for _ in itertools.count() for key in range(1, ID_MAX + 1))
        self._search_at, self._warnings = 0.0, Throttle(REPEAT_SECONDS)

    @contextmanager
    def using(self, name: bytes, number: int) -> Iterator[Log]:
        """Yield a partition, and keep its topic during the block."""
        (log := self.log(name, number)).topic.users += 1
        try:
            yield log
        finally:
            log.topic.users, log.topic.used_at = log.topic.users - 1, self.rules.now()

    def log(self, name: bytes, number: int) -> Log:
        """Return a partition, which is created if needed."""
        if name not in self.topics:
            _declarations.check_topic(name)
            self._make_way(name)
        if number in (logs := self.topics[name].logs if name in self.topics else {}):
            return logs[number]
        if len(self.logs) >= ID_MAX:
            raise zt.LimitExceeded(f"the broker has {ID_MAX} partitions").passed_on()
        # A partition that `--partitions` has added waits for the names that read all earlier ones.
        earlier = (log.subscribers.held() for log in logs.values() if log.siblings <= number)
        readers = [{one.key for one in held if one.has_read} for held in earlier] or [set()]
        state = dict.fromkeys(["origin", "begin", "consumed"], start := self.own["origin"])
        state.update(topic=name.decode(), number=number, siblings=self.rules.partitions)
        names = dict.fromkeys(set.intersection(*readers), {"offset": start, "has_read": True})  # noqa: RUF024
        state.update(begin_total=0, consumed_at=0, is_viewed=False, names=names)
        log = self.add(next(key for key in self._keys if key not in self.logs), state, [])
        self.commits.changed[log.key] = log
        return log

    def add(self, key: int, state: State, last: list[Head]) -> Log:
        name = state["topic"].encode()
        new = Topic(state["topic"], self.rules.declared.get(name, ()), self.rules.now())
        topic = self.topics.setdefault(name, new)
        log = self.logs[key] = topic.logs[state["number"]] = Log(
            self.store, topic, key, state, last
        )
        log.subscribers = Subscribers(log, self.rules, self.commits, state, topic.has_name)
        topic.size += log.size
        topic.is_viewed |= state["is_viewed"]
        return log

    def _make_way(self, name: bytes) -> None:
        """Stay within ``topics_max``. Raises `LimitExceeded` rather than forget a backlog."""
        limit = self.rules.topics_max
        if len(self.topics) >= limit and time.monotonic() >= self._search_at:
            # Several are removed at once, so that the next new topics need no search.
            idle = filter(_can_go, sorted(self.topics.values(), key=_last_use))
            for topic in itertools.islice(idle, len(self.topics) - limit + 1 + limit // 64):
                if topic.is_live and self._warnings.allows():
                    _logger.warning("--topics-max removes %r, which only views read", topic.name)
                self.remove(*topic.logs.values())
            self._search_at = next_search(len(self.logs) if len(self.topics) >= limit else 0)
        if len(self.topics) >= limit and name not in self.rules.declared:
            remedy = "`ztransport topics` lists them, and drops unread messages"
            raise zt.LimitExceeded(
                f"the broker has {limit} topics: topics_max. {remedy}"
            ).passed_on()

    def remove_unused(self) -> None:
        """Remove the topics that have neither messages nor subscribers."""
        for topic in list(self.topics.values()):
            names = (name for log in topic.logs.values() for name in log.subscribers.names.values())
            if not (topic.users or topic.size or topic.is_viewed) and all(
                n.is_closed for n in names
            ):
                self.remove(*topic.logs.values())

    def remove(self, *logs: Log) -> None:
        """Remove partitions with their messages, and each topic with its last partition."""
        for log in logs:
            del self.logs[log.key], log.topic.logs[log.number]
            if not log.topic.logs:
                del self.topics[log.topic.name.encode()]
            self.own["origin"] = max(self.own["origin"], log.end)
            self.budget.free += log.size
            log.topic.size -= log.size
            log.topic.holders -= len(log.subscribers.held())
            log.begin, self.commits.changed[log.key] = log.end, None


def _last_use(topic: Topic) -> float:
    return max(topic.used_at, *(log.stored_at for log in topic.logs.values()))


def _can_go(topic: Topic) -> bool:
    """Whether removing a topic loses nothing. A lone name returns as the first subscriber."""
    if topic.users:
        return False
    for log in topic.logs.values():
        while (floor := log.subscribers.floor()) < log.next:
            if not log.subscribers.give_up_at(floor, "topics_max"):
                return False
    return len({name.key for log in topic.logs.values() for name in log.subscribers.held()}) < 2
