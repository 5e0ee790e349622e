"""The subscribers of one partition: where their streams start, and what they have acknowledged."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import ztransport as zt
from ztransport._broker import wire
from ztransport._public import public
from ztransport.topics._holds import Holds, Name

if TYPE_CHECKING:
    from ztransport.topics._commits import Commits
    from ztransport.topics._log import Log
    from ztransport.topics._rules import Rules
    from ztransport.topics._store import State

_STORED: Final = ("offset", "reported", "ceiling", "has_read", "is_held", "is_closed")


@public("ztransport.topics")
@dataclass(eq=False, slots=True)
class Subscription:
    """One subscriber's position in a partition."""

    offset: int
    """The offset of the first message that the subscriber has not acknowledged."""

    name: str | None = None
    """The name under which the offset is kept afterwards; `None` to keep nothing."""

    is_closed: bool = False
    """Set this to unsubscribe. No message then waits for the name once the block has ended."""


@dataclass(eq=False, slots=True)
class Cursor(Subscription):
    """The subscription of one stream. Without a name it is a view, which retains nothing."""

    lost: int = 0
    """The number of messages before the stream's start that were deleted unread."""
    replayed: int = 0
    """The number of messages that a new name begins with although others have acknowledged them."""
    age: float = math.inf
    """See `wire.AGE`."""
    must_be_stored: bool = False
    """Whether the name's stored state is out of date in a way that a crash would make harmful."""


class Subscribers(Holds):
    """Opens a partition's subscriptions, and keeps one committed offset for each name."""

    def __init__(self, log: Log, rules: Rules, commits: Commits, state: State) -> None:
        super().__init__(log, rules, commits, state["consumed"])
        self._consumed_at: float | None = state["consumed_at"]
        for key, fields in state["names"].items():
            # A declaration that was never used goes with its option, since it may be misspelt.
            if fields["has_read"] or key in log.topic.declared:
                self.add(Name(key, **fields))
        for key in log.topic.declared:
            if (name := self.names.get(key)) is None or name.is_closed:
                start = self._first_recent() if name is None else max(name.offset, self.consumed)
                self.add(Name(key, start, has_read=False))

    def state(self) -> State:
        """Return what is stored about the subscribers."""
        names = {
            key: {field: getattr(name, field) for field in _STORED}
            for key, name in self.names.items()
        }
        return {"consumed": self.consumed, "consumed_at": self._consumed_at, "names": names}

    def check_position(self, key: str | None, position: int) -> None:
        """Raise `Rejected` for a position that cannot stem from this partition's past."""
        name = self.names.get(key or "")
        end = self.log.end if name is None or name.ceiling is None else name.ceiling
        if position > end:
            raise wire.bad_request(
                f"{self.log.label} ends at offset {end}, before the position {position}: give a"
                " position from this partition, or none. If the broker's directory was restored"
                " from a backup, stop the broker and delete the file checkpoint there"
            )

    @contextmanager
    def subscribe(
        self, key: str | None, position: int | None = None, *, from_latest: bool = False
    ) -> Iterator[Cursor]:
        """Subscribe during the block: at ``position``, or else at the name's committed offset."""
        if len(self.cursors) >= (limit := self.rules.subscriptions_max):
            raise zt.Overloaded(f"the partition has {limit} subscribers: subscriptions_max")
        if key is None:
            cursor = self._open_view(position)
        else:
            cursor = self._open_named(key, position, from_latest=from_latest)
        self.cursors.add(cursor)
        try:
            yield cursor
        finally:
            self.cursors.remove(cursor)
            if key is not None:
                self._leave(self.names[key], cursor)

    def _start_at(self, key: str | None, position: int) -> Cursor:
        start = max(position, self.log.begin)
        while start in self.log.damaged:
            start = self.log.damaged[start]
        return Cursor(start, key, lost=max(0, start - max(position, self.log.origin)))

    def _open_view(self, position: int | None) -> Cursor:
        if not self.log.topic.is_viewed:
            self.log.topic.is_viewed = True
            self.commits.save(self.log)
        return self._start_at(None, self.log.end if position is None else position)

    def _open_named(self, key: str, position: int | None, *, from_latest: bool) -> Cursor:
        name = self.names.get(key)
        if name is None or name.is_closed:
            cursor, name = self._open_new(key, position, from_latest=from_latest)
        else:
            start = name.offset if position is None else position
            cursor = self._start_at(key, start)
            cursor.must_be_stored = name.ceiling is not None or not (name.has_read and name.is_held)
            # A stale position is no news if its loss has been reported, or if the old process of a
            # rolling deploy has read on since the new one loaded it.
            if name.reported == cursor.offset or (name.streams and start < name.offset):
                cursor.lost = 0
        name.offset = max(name.offset, cursor.offset - cursor.lost)
        name.has_read, name.ceiling, name.streams = True, None, name.streams + 1
        if position is not None:
            self.consumed = max(self.consumed, cursor.offset - cursor.lost)
        self.hold_again(name)
        self.commits.save(self.log)
        return cursor

    def _open_new(
        self, key: str, position: int | None, *, from_latest: bool
    ) -> tuple[Cursor, Name]:
        # A name that has unsubscribed starts like a new one, but gets nothing twice.
        mark = self.names[key].offset if key in self.names else 0
        if key not in self.names:
            self.make_way_for_name()
        if position is not None or from_latest:
            cursor = self._start_at(key, self.log.end if position is None else position)
        else:
            cursor = self._start_at(key, max(mark, self._first_for_new_name()))
            cursor.replayed = max(0, self.consumed - cursor.offset)
            if cursor.offset == self.consumed and self._consumed_at is not None:
                cursor.age = self.rules.now() - self._consumed_at
        cursor.must_be_stored = True
        return cursor, self.add(Name(key, mark))

    def _first_for_new_name(self) -> int:
        # A pod with a new name takes over the backlog of one that still runs.
        connected = (max(self.log.begin, cursor.offset) for cursor in self.cursors if cursor.name)
        # Declarations say who needs a topic's past.
        return min([self.consumed if self.log.topic.declared else self._first_recent(), *connected])

    def _first_recent(self) -> int:
        """Return the first offset that nobody has acknowledged, or that is within ``retention``."""
        if not self.rules.retention:
            return self.consumed
        return self.log.first_after(self.rules.now() - self.rules.retention, self.consumed)

    def _leave(self, name: Name, cursor: Cursor) -> None:
        name.streams, name.left_at = name.streams - 1, self.rules.now()
        if cursor.is_closed and not name.streams:
            name.is_closed = True
            self.set_held(name, False)
        self.commits.save(self.log)

    def acknowledge(self, cursor: Cursor, offset: int) -> None:
        """Record that a subscriber has processed all messages before ``offset``.

        A stream's first acknowledgement also confirms that its program has been told of a loss.
        """
        start = cursor.offset
        cursor.offset = offset = max(start, offset)
        if (name := self.names.get(cursor.name or "")) is None or name.is_closed:
            return
        if cursor.lost:
            cursor.lost, name.reported = 0, start
            self.consumed = max(self.consumed, start)
        name.offset = max(name.offset, offset)
        self.commits.moved.add(self.log)
        if offset > start:
            now = self.log.topic.acknowledged_at[name.key] = self.rules.now()
            if offset > self.consumed:
                self.consumed, self._consumed_at = offset, now
            if not name.is_held:
                self.hold_again(name)
