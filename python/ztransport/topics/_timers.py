"""Gives up on names, if the operator has set a timer for that."""

import logging
import math
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from ztransport.topics._clock import Clock
from ztransport.topics._commits import Commits
from ztransport.topics._history import History
from ztransport.topics._log.log import Log
from ztransport.topics._log.name import Name
from ztransport.topics._log.topic import Topic

_HOLD_SECONDS: Final = 20.0
"""A subscriber needs 15 seconds to abandon a frozen gateway, and `publish` waits for 30."""

_STALL_SECONDS: Final = 5.0  # Added to a connected name's hold, so that 0 spares a healthy one.
_REASONS: Final = ("memory", "queue_full", "subscriber_grace", "subscriptions_max", "topics_max")

_logger = logging.getLogger("ztransport.broker")


class Timers:
    """The *hold* limits how long an idle name may block space, and the *grace* its absence."""

    def __init__(
        self, topics: Mapping[bytes, Topic], clock: Clock, history: History, commits: Commits
    ) -> None:
        self._topics = topics
        self._clock = clock
        self._history = history
        self._commits = commits
        self._hold = math.inf
        self._worker_hold = math.inf
        """The hold of a declared name that reads only other partitions."""
        self.grace = math.inf
        self.given_up = Counter(dict.fromkeys(_REASONS, 0))

    def set(self, hold: float | None, grace: float) -> None:
        self.grace = grace
        self._worker_hold = _HOLD_SECONDS if hold is None else hold
        # Whoever sets a grace expects names that never return.
        self._hold = math.inf if hold is None and grace == math.inf else self._worker_hold

    def give_up_at(self, log: Log, floor: int, reason: str) -> bool:
        """Give up on one name that holds the offset ``floor``, if its hold is over."""
        if floor >= log.messages.end:
            return False
        last = [name for offset, name in log.subscribers.needs() if offset <= floor]
        return self.give_up_idle(log, last, reason, floor)

    def give_up_idle(
        self, log: Log, names: Iterable[Name], reason: str, needed: int | None = None
    ) -> bool:
        """Give up on the first name whose hold is over. It has yet to read ``needed``."""
        for name in names:
            if self._is_over(log, name, needed):
                self._give_up(log, name, reason, "--subscriber-hold is over, and space is needed")
                return True
        return False

    def _is_over(self, log: Log, name: Name, needed: int | None) -> bool:
        topic = self._topics[log.topic]
        hold = self._hold
        if not name.has_read and any(map(_reads_a_part, topic.entries(name.key))):
            hold = self._worker_hold
        if hold and _is_exempt(topic, name):
            return False
        since = self._clock.now() - hold - (_STALL_SECONDS if name.streams else 0.0)
        if name.idle_since() > since:
            return False
        # A worker's progress in its own partitions does not count in one that it never reads.
        others = topic.entries(name.key) if name.has_read else []
        if any((entry.acknowledged_at or 0.0) > since for entry in others):
            return False
        # A name is not idle while there is nothing to read.
        return needed is None or self._history.time_at(log, needed) <= since

    def end_grace(self, log: Log) -> None:
        """Give up on the names that have been absent for the grace."""
        since = self._clock.now() - self.grace
        for name in log.subscribers.absent():
            if name.left_at <= since and not _is_exempt(self._topics[log.topic], name):
                cause = "it has been absent for --subscriber-grace"
                self._give_up(log, name, "subscriber_grace", cause)

    def _give_up(self, log: Log, name: Name, reason: str, cause: str) -> None:
        log.subscribers.give_up(name)
        self._commits.save(log)
        self.given_up[reason] += 1
        _logger.warning("%s no longer waits for %r: %s", log.label, name.key, cause)


def _reads_a_part(name: Name) -> bool:
    return name.has_read and not (name.is_whole or name.has_unsubscribed)


def _is_exempt(topic: Topic, name: Name) -> bool:
    return name.has_read and name.key in topic.declared
