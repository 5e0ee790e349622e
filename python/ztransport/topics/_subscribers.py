"""The subscribers of one partition: where their streams start, and what they have acknowledged."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import ztransport as zt
from ztransport._broker import wire
from ztransport.topics._commits import Commits
from ztransport.topics._cursor import Cursor
from ztransport.topics._holds import Holds, IsKnown, Name
from ztransport.topics._messages import Messages
from ztransport.topics._rules import Rules
from ztransport.topics._store import State

_STORED: Final = ("offset", "reported", "ceiling", "has_read", "is_held", "is_closed")


class Subscribers(Holds):
    """Opens a partition's subscriptions, and keeps one committed offset for each name."""

    def __init__(
        self, log: Messages, rules: Rules, commits: Commits, state: State, is_known: IsKnown
    ) -> None:
        super().__init__(log, rules, commits, state["consumed"], is_known)
        self._consumed_at: float = state["consumed_at"]
        for key, fields in state["names"].items():
            # A declaration that was never used goes with its option, since it may be misspelt.
            if fields["has_read"] or key in log.topic.declared:
                self.add(Name(key, **fields))
        for key in log.topic.declared:
            if (name := self.names.get(key)) is None or name.is_closed:
                start = self._first_recent() if name is None else max(name.offset, self.consumed)
                self.add(Name(key, start, has_read=False))

    def state(self) -> State:
        kept = (name for name in self.names.values() if not name.is_anonymous)
        names = {name.key: {field: getattr(name, field) for field in _STORED} for name in kept}
        return {"consumed": self.consumed, "consumed_at": self._consumed_at, "names": names}

    def check_position(self, key: str | None, position: int) -> None:
        """Raise `Rejected` for a position that cannot stem from this partition's past."""
        name = self.names.get(key or "")
        if position > (end := self.log.end if not name or name.ceiling is None else name.ceiling):
            raise wire.bad_request(
                f"{self.log.label} ends at offset {end}, before the position {position}: give a"
                " position from this partition, or none. If the broker's directory was restored"
                " from a backup, stop the broker and delete the file checkpoint there"
            )

    @contextmanager
    def subscribe(self, key: str | None, position: int | None, latest: bool) -> Iterator[Cursor]:
        """Subscribe during the block: at ``position``, or else at the name's committed offset."""
        if len(self.cursors) >= (limit := self.rules.subscriptions_max):
            text = f"the partition has {limit} subscribers: subscriptions_max"
            raise zt.Overloaded(text).passed_on()
        if key is not None:
            cursor = self._open_named(key, position, latest)
        else:
            cursor = self._start_at(None, position)
            if not self.log.topic.is_viewed:
                self.log.topic.is_viewed = True
                self.commits.save(self.log)
        self.cursors.add(cursor)
        try:
            yield cursor
        finally:
            self.cursors.remove(cursor)
            if name := self.names.get(key or ""):
                name.streams, name.left_at = name.streams - 1, self.rules.now()
                name.is_closed = cursor.is_closed and not name.streams
                self.set_held(name, name.is_held and not name.is_closed)

    def _start_at(self, key: str | None, position: int | None) -> Cursor:
        if position is None:
            return Cursor(self.log.end, key, age=self._age_of(self.log.stored_at))
        start = max(position, self.log.begin)
        while start in self.log.damaged:
            start = self.log.damaged[start]
        return Cursor(start, key, lost=max(0, start - max(position, self.log.origin)))

    def _age_of(self, time: float) -> float:
        return max(0.0, self.rules.now() - time) if time else math.inf

    def _open_named(self, key: str, position: int | None, latest: bool) -> Cursor:
        if (name := self.names.get(key)) and not name.is_closed:
            cursor = self._start_at(key, start := name.offset if position is None else position)
            cursor.must_be_stored = name.ceiling is not None or not (name.has_read and name.is_held)
            cursor.age = self._age_of(name.skipped_at)
            # A stale position is no news if its loss has been reported, or if the old process of a
            # rolling deploy has read on since the new one loaded it.
            if name.reported == cursor.offset or (name.streams and start < name.offset):
                cursor.lost = 0
        else:  # A name that has unsubscribed starts like a new one, but gets nothing twice.
            if name is None:
                self.make_way_for_name()
            mark, is_chosen = name.offset if name else 0, latest or position is not None
            cursor = self._start_at(key, position) if is_chosen else self._start_new(key, mark)
            name, cursor.must_be_stored = self.add(Name(key, mark)), True
            name.skipped_at = self.rules.now() - cursor.age
        name.offset = max(name.offset, cursor.offset - cursor.lost)
        name.has_read, name.ceiling, name.streams = True, None, name.streams + 1
        if position is not None:
            self.consumed = max(self.consumed, cursor.offset - cursor.lost)
        self.hold_again(name)
        self.commits.save(self.log)
        return cursor

    def _start_new(self, key: str, mark: int) -> Cursor:
        # Declarations say who needs a topic's past.
        start = self.consumed if self.log.topic.declared else self._first_recent()
        # A pod with a new name takes over the backlog of one that still runs.
        if start > self.log.begin:
            connected = (max(self.log.begin, each.offset) for each in self.cursors if each.name)
            start = min([start, *connected])
        cursor = self._start_at(key, max(mark, start))
        cursor.replayed = max(0, self.consumed - cursor.offset)
        if cursor.offset == self.consumed:
            cursor.age = self._age_of(self._consumed_at)
        elif max(mark, self.log.origin) < cursor.offset < self.consumed:
            # If the last skipped message is deleted, its successor's time is an upper bound.
            cursor.age = self._age_of(self.log.time_at(max(self.log.begin, cursor.offset - 1)))
        return cursor

    def _first_recent(self) -> int:
        """Return the first offset that nobody has acknowledged, or that is within ``retention``."""
        since = self.rules.now() - self.rules.retention if self.rules.retention else math.inf
        return self.log.first_after(since, self.consumed)

    def acknowledge(self, cursor: Cursor, offset: int) -> None:
        """Record progress. A stream's first call also confirms that it has reported its loss."""
        start, cursor.offset = cursor.offset, max(cursor.offset, offset)
        if (name := self.names.get(cursor.name or "")) is None:
            return
        name.skipped_at = 0.0
        if cursor.lost:
            cursor.lost, name.reported, self.consumed = 0, start, max(self.consumed, start)
        name.offset = max(name.offset, cursor.offset)
        self.commits.moved.add(self.log)
        if offset > start:
            now = self.log.topic.acknowledged_at[name.key] = self.rules.now()
            if offset > self.consumed:
                self.consumed, self._consumed_at = offset, now
            if not (name.is_held or name.is_closed):
                self.hold_again(name)
