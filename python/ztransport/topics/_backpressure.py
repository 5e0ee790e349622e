"""Decides for which absent subscribers a full partition makes its publishers wait.

These rules are pure: the caller supplies the clock. No limit may evict a *protected* cursor.

1. A cursor *expires* when its subscriber has been absent for ``subscriber_hold``. It then loses its
   protection, but stays until a limit needs its space.
2. The cursor of a declared subscriber that has read the partition never expires. Other declared
   names do, because a misspelt name would otherwise stop the publishers forever.
3. After a cursor has expired while publishers waited for it, no undeclared cursor is protected for
   a while. The waits for a rolling deploy's old pods would otherwise add up beyond any timeout.
4. A subscriber for which publishers have waited gets a new timeout only once it has caught up.
   Until then the old timeout runs on, and pauses only for a visit that acknowledges something. A
   subscriber that polls, or is in a crash loop, would otherwise stop the publishers forever.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from ztransport.topics._cursors import Cursor, Cursors

SUSPENSION_SECONDS: Final = 600.0
"""How long undeclared cursors stay unprotected after one has expired while publishers waited."""


class HoldTime(NamedTuple):
    """How long publishers wait for an absent subscriber (``subscriber_hold``), and its clock."""

    seconds: float = 0.0
    clock: Callable[[], float] = float


class _Return(NamedTuple):
    """A subscriber's state when it reconnects after publishers have waited for it.

    If it disconnects again before ``caught_up_offset``, its old ``deadline`` still applies.
    """

    offset: int
    caught_up_offset: int
    deadline: float
    time: float


class Backpressure:
    """Tracks until when each disconnected subscriber of a partition may hold up its publishers."""

    def __init__(self, cursors: Cursors) -> None:
        self._cursors = cursors
        self._time = HoldTime()
        self.declared: Collection[str] = ()
        self.readers: set[str] = set()
        """The declared subscribers that have read the partition, whose cursors never expire."""
        self.unseen: set[str] = set()
        """The declared subscribers that have never connected to the topic, until that is logged."""
        self._deadlines: dict[Cursor, float] = {}
        self._waited_for: set[Cursor] = set()
        """The cursors that have caused the refusal of a publisher."""
        self._returns: dict[str | None, _Return] = {}
        """By name, the reconnected subscribers whose last absence has made publishers wait."""
        self._suspended_until = -math.inf

    def restart(self, time: HoldTime) -> None:
        """Begin all timeouts again, for a broker that takes the partition over."""
        self._time, self._suspended_until = time, -math.inf
        self._waited_for.clear()
        self._returns.clear()
        self._deadlines = dict.fromkeys(self._cursors.absent, time.clock() + time.seconds)

    def note_reader(self, name: str | None) -> None:
        """Record that a declared subscriber has really connected, so that it no longer expires."""
        if name is not None and name in self.declared:
            self.unseen.discard(name)
            self.readers.add(name)

    def begin(self, name: str | None) -> None:
        """Start the expiry timeout of each cursor of ``name`` that has just become absent."""
        for cursor in self._cursors.absent_of(name):
            if cursor not in self._deadlines:
                self._begin(cursor, self._returns.pop(name, None))
        if not self._cursors.knows(name):
            self._returns.pop(name, None)

    def _begin(self, cursor: Cursor, last: _Return | None) -> None:
        now = self._time.clock()
        if last is None or cursor.offset >= last.caught_up_offset:
            self._deadlines[cursor] = now + self._time.seconds
        else:
            paused = now - last.time if cursor.offset > last.offset else 0.0
            self._deadlines[cursor] = last.deadline + paused
            self._waited_for.add(cursor)

    def end(self, cursor: Cursor) -> None:
        """Drop a removed cursor's timeout. If publishers waited for it, keep that for its name."""
        deadline = self._deadlines.pop(cursor, math.inf)
        if cursor in self._waited_for:
            self._waited_for.remove(cursor)
            consumed, now = self._cursors.consumed, self._time.clock()
            self._returns[cursor.name] = _Return(cursor.offset, consumed, deadline, now)

    def seconds_left(self, cursor: Cursor) -> float:
        """Return for how much longer publishers may have to wait for an absent cursor.

        That is 0 if the cursor has expired, or if another process of its name has read past it.
        """
        if not self._time.seconds:
            return 0.0
        # The cursor of a declared subscriber that has read the partition never expires. But if that
        # name is connected, this cursor belongs to a second process, which may be gone for good, so
        # the timeout applies.
        if cursor.name in self.readers and not self._cursors.is_connected(cursor.name):
            seconds = math.inf
        else:
            seconds = max(0.0, self._deadlines.get(cursor, -math.inf) - self._time.clock())
        return 0.0 if seconds and cursor in self._cursors.superseded(cursor.name) else seconds

    def is_protected(self, cursor: Cursor) -> bool:
        """Whether an absent cursor must be kept at a limit, so that publishers wait instead."""
        if cursor in self._cursors.reserved:
            return True
        is_eligible = cursor.name in self.declared or self._time.clock() >= self._suspended_until
        return is_eligible and self.seconds_left(cursor) > 0

    def cause(self) -> Cursor | None:
        """Return the absent cursor for which a full queue must refuse publishers, if any."""
        for expired in [cursor for cursor in self._waited_for if not self.seconds_left(cursor)]:
            self.give_up(expired)
        return next(filter(self.is_protected, self._cursors.furthest_behind()), None)

    def note_refusal(self, cursor: Cursor) -> None:
        """Record that a publisher is refused because of a cursor."""
        self._waited_for.add(cursor)

    def give_up(self, cursor: Cursor) -> None:
        """Stop waiting for a cursor that has expired or is evicted.

        If publishers have waited for it, undeclared subscribers lose their protection for
        `SUSPENSION_SECONDS`.
        """
        if cursor in self._waited_for and cursor not in self._cursors.superseded(cursor.name):
            ended = min(self._time.clock(), self._deadlines.get(cursor, math.inf))
            self._suspended_until = max(self._suspended_until, ended + SUSPENSION_SECONDS)
        self._waited_for.discard(cursor)
