"""Which messages of a partition must wait for whom, and when the broker gives up on a name."""

import logging
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby
from typing import Final, TypeAlias

import ztransport as zt
from ztransport.topics._commits import Commits
from ztransport.topics._cursor import Cursor
from ztransport.topics._messages import Messages
from ztransport.topics._rules import Rules

IsKnown: TypeAlias = Callable[[str], bool]
"""Returns whether any partition of the topic has a subscriber's name."""

_STALL_SECONDS: Final = 5.0  # Added to a connected name's hold, so that 0 spares a healthy one.

_logger = logging.getLogger("ztransport.broker")


@dataclass(eq=False, slots=True)
class Name:
    """A subscriber's name in one partition."""

    key: str
    offset: int  # It only rises. Below the partition's begin, it is the whole record of a loss.
    reported: int | None = None  # The offset up to which the name has been told of its losses.
    ceiling: int | None = None
    """The partition's end at the broker's first start after the name's last stream. A position
    beyond it is not from this store's past, so the store must have been restored from a backup.
    """
    has_read: bool = True  # False for a declared name that has never subscribed here.
    is_held: bool = True  # False if it has been given up, or has unsubscribed.
    is_closed: bool = False  # It has unsubscribed, so its offset only marks what it has had.
    is_anonymous: bool = False  # It is not stored, because it cannot return after a crash.
    streams: int = 0
    known_since: float = 0.0
    left_at: float = 0.0
    skipped_at: float = 0.0
    """The time behind the `Cursor.age` of its first stream, whose subscriber may never have got
    that. Each later stream repeats it, until one acknowledges anything.
    """


class Holds:
    """The names of a partition, and the messages that they hold."""

    def __init__(
        self, log: Messages, rules: Rules, commits: Commits, consumed: int, is_known: IsKnown
    ) -> None:
        self.log, self.rules, self.commits, self._is_known = log, rules, commits, is_known
        self.names: dict[str, Name] = {}
        self.cursors: set[Cursor] = set()
        self.consumed = consumed  # The highest acknowledged offset; later ones wait for anybody.
        self._counted = log.begin, log.begin_total  # A recent `committed` offset, and its total.

    def add(self, name: Name) -> Name:
        self.names[name.key] = name
        name.known_since = name.left_at = self.rules.now()
        self.log.topic.holders += name.is_held
        return name

    def set_held(self, name: Name, is_held: bool) -> None:
        self.log.topic.holders += is_held - name.is_held
        name.is_held = is_held
        self.commits.save(self.log)

    def held(self) -> list[Name]:
        return [name for name in self.names.values() if name.is_held]

    def absent(self) -> list[Name]:
        return [name for name in self.held() if not name.streams]

    def lag(self, offset: int) -> int:
        return self.log.end - max(self.log.begin, offset)

    def lag_bytes(self, offset: int) -> int:
        return self.log.end_total - self.log.total_at(offset)

    def unread(self) -> int:
        """Return the number of messages that wait although no name has acknowledged them."""
        return 0 if self.log.topic.is_live else self.lag(self.consumed)

    def committed(self) -> int:
        """Return the first offset that some name, or anybody, has yet to acknowledge."""
        return self.log.end - max([self.unread(), *(self.lag(name.offset) for name in self.held())])

    def needs(self) -> list[tuple[int, Name]]:
        """Return the offsets that names hold. A stream that reads its past again holds that too."""
        needs = [(name.offset, name) for name in self.names.values()]
        needs += [(one.offset, self.names[one.name]) for one in self.cursors if one.name]
        return [(max(self.log.begin, offset), name) for offset, name in needs if name.is_held]

    def floor(self) -> int:
        """Return the first offset that must not be deleted."""
        return min([self.log.end - self.unread(), *(offset for offset, _ in self.needs())])

    def backlog(self) -> tuple[int, int]:
        """Return the number and the payload bytes of the messages that are unacknowledged."""
        if (offset := self.committed()) != self._counted[0]:
            self._counted = offset, self.log.total_at(offset)
        return self.log.next - offset, self.log.next_total - self._counted[1]

    def count_within_limits(self, batch: Sequence[bytes]) -> int:
        """Return how many messages the queue's limits admit, giving up on idle names if needed."""
        sizes = list(accumulate(map(len, batch)))

        def fitting(count: int, size: int) -> int:
            by_size = bisect_right(sizes, self.rules.queue_bytes_max - size)
            return int(max(0, min(self.rules.queue_messages_max - count, by_size)))

        possible = fitting(0, 0)
        count = fitting(self.log.next - self._counted[0], self.log.next_total - self._counted[1])
        if count == possible or (count := fitting(*self.backlog())) == possible:
            return count
        log, held = self.log, sorted(self.held(), key=lambda name: name.offset)
        last = log.end - max(1, self.unread())
        for offset, names in groupby(held, lambda name: max(log.begin, name.offset)):
            backlog = log.next - offset, log.next_total - log.total_at(offset)
            if offset > last or fitting(*backlog) == possible:
                break
            if [name for name in names if not self._give_up_idle([name], "queue_full", offset)]:
                break
        return fitting(*self.backlog())

    def hold_again(self, name: Name) -> None:
        """Let messages wait for a name that is here, once its backlog is within the limits."""
        log, size_max = self.log, self.rules.queue_bytes_max
        may_hold = not name.is_held and self.lag(name.offset) <= self.rules.queue_messages_max
        if may_hold and (log.size <= size_max or self.lag_bytes(name.offset) <= size_max):
            self.set_held(name, True)
        if name.is_held:
            self._counted = log.begin, log.begin_total

    def make_way_for_name(self) -> None:
        """Bound the absent names. Raises `Overloaded` rather than forget one that is held."""
        if len(self.names) < (limit := self.rules.subscriptions_max):
            return
        away = [name for name in self.names.values() if not name.streams]
        if len(away) < limit:
            return
        absent = self.absent()
        if len(absent) >= limit and not self._give_up_idle(absent, "subscriptions_max"):
            raise zt.Overloaded(
                f"{self.log.label} keeps messages for {limit} absent subscribers:"
                " subscriptions_max. Keep a subscriber's name across restarts, or set"
                " --subscriber-grace; `ztransport topics` lists and forgets names"
            ).passed_on()
        key = min(away, key=lambda name: (name.is_held, not name.is_closed, name.left_at)).key
        del self.names[key]
        if not self._is_known(key):
            self.log.topic.acknowledged_at.pop(key, None)

    def idle_seconds(self, name: Name) -> float:
        """Return for how long a name has acknowledged nothing, in any partition of the topic."""
        # Declared names may divide a topic's partitions, and then never read this one.
        acknowledged_at = self.log.topic.acknowledged_at.get(name.key, 0) if name.has_read else 0
        return self.rules.now() - max(name.known_since, acknowledged_at)

    def give_up_at(self, floor: int, reason: str) -> bool:
        """Give up on one name that holds the offset ``floor``, if its hold is over."""
        last = [name for offset, name in self.needs() if offset <= floor < self.log.end]
        return self._give_up_idle(last, reason, floor)

    def _give_up_idle(self, names: list[Name], reason: str, needed: int | None = None) -> bool:
        for name in names:
            hold = self.rules.hold if name.has_read else self.rules.first_hold
            seconds = hold + _STALL_SECONDS * bool(name.streams)
            if (hold and self._is_exempt(name)) or self.idle_seconds(name) < seconds:
                continue
            # A name is not idle while there is nothing to read.
            if needed is None or self.log.time_at(needed) + seconds <= self.rules.now():
                self._give_up(name, reason, "--subscriber-hold is over, and space is needed")
                return True
        return False

    def end_grace(self) -> None:
        for name in self.absent():
            if name.left_at + self.rules.grace <= self.rules.now() and not self._is_exempt(name):
                self._give_up(name, "subscriber_grace", "it has been absent for --subscriber-grace")

    def _is_exempt(self, name: Name) -> bool:
        return name.has_read and name.key in self.log.topic.declared

    def _give_up(self, name: Name, reason: str, cause: str) -> None:
        self.set_held(name, False)
        self.rules.given_up[reason] += 1
        _logger.warning("%s no longer waits for %r: %s", self.log.label, name.key, cause)
