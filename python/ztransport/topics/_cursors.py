"""Tracks the offsets of a partition's subscribers, and decides where a new subscription starts.

These rules are pure: they know offsets, but no messages, clock or event loop.

A subscriber has a *name*. It runs as one *process*, or as several during a deploy, and each process
has one subscription at a time. A subscription's *cursor* holds its committed offset. If the
subscription ends without unsubscribing, its cursor becomes *absent*, and still retains messages.

1. A process resumes its own cursor.
2. A new process starts at the highest offset of its name. The absent cursors below that are
   *superseded*. They are retained for a while, in case their process is a live replica.
3. A stream without a `ReaderId` is *anonymous*. Its process is unknown, so the next stream of its
   name resumes it.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import takewhile
from operator import attrgetter
from typing import Final

from ztransport._broker.wire import ReaderId
from ztransport._public import public

SUPERSEDED_SWEEPS_MAX: Final = 10
"""For how many sweeps, a minute apart, an absent cursor is kept after another process of its name
has read past it.
"""


@public("ztransport.topics")
@dataclass(eq=False, slots=True)
class Subscription:
    """One subscriber's position in a partition."""

    offset: int
    """The offset of the first message that the subscriber has not acknowledged."""

    name: str | None = None
    """The subscriber's name, under which its offset is kept after it disconnects so that it can
    resume; `None` to keep nothing.
    """

    is_closed: bool = False
    """Set this if the subscriber unsubscribes. Its offset is then not kept for it to resume.
    """


@dataclass(eq=False, slots=True, repr=False)
class Cursor(Subscription):
    """A subscription with the state that the broker keeps, also while its subscriber is absent."""

    reader: ReaderId | None = None
    connection: object = None

    has_resumed: bool = False
    """Whether the subscriber began at its own committed offset, and so has skipped nothing."""

    raised_at: int | None = None
    """The offset at which the subscriber has raised an error for a gap. While it still equals
    `offset`, further dropped messages raise no second error.
    """

    sent_until: int = 0
    """The offset up to which messages had been sent when the stream ended. A stopping broker counts
    the later ones as lost.
    """

    is_interrupted: bool = False
    """Whether a stopping gateway has ended the stream, so that the subscriber is probably alive and
    about to resume.
    """

    replaced_at: float = -1
    """The offset at which a newer stream of the same subscriber has taken over, or -1."""

    @property
    def is_replaced(self) -> bool:
        """Whether the subscriber seems to have moved to another stream, so that this one is dead.

        A dead stream goes unnoticed for a while. One that acknowledges beyond `replaced_at` is
        alive after all.
        """
        return self.offset <= self.replaced_at


_OFFSET: Final[Callable[[Cursor], int]] = attrgetter("offset")


class Cursors:
    """The cursors of one partition. ``on_removed`` is called when an absent cursor is removed."""

    def __init__(self, begin: int, on_removed: Callable[[Cursor], object] = id) -> None:
        self.connected: set[Cursor] = set()
        self.absent: dict[Cursor, int] = {}
        """The cursors of disconnected subscribers, oldest first. Each value counts the consecutive
        calls of `sweep` that have found the cursor `superseded`.
        """
        self.reserved: set[Cursor] = set()
        """The cursors that no limit may evict yet, because their gateway has just stopped."""
        self.needed = begin
        """The lowest offset of any connected subscriber, or `consumed` if there is none."""
        self.consumed = begin
        """The highest value of `needed` so far. A new subscriber starts here if no other one is
        connected.
        """
        self._at_needed = 0
        """How many connected cursors are at `needed`, which is recomputed only once none is."""
        self._by_offset: list[Cursor] = []
        self._by_name: dict[str | None, list[Cursor]] = {}
        self.on_removed = on_removed

    def oldest(self) -> int:
        """Return the oldest offset that must be kept."""
        return min(self.needed, self._by_offset[0].offset) if self._by_offset else self.needed

    def absent_of(self, name: str | None) -> list[Cursor]:
        """Return the cursors that are kept for the disconnected processes of a subscriber."""
        return [cursor for cursor in self._by_name.get(name, ()) if cursor in self.absent]

    def knows(self, name: str | None) -> bool:
        """Whether a name has a cursor, connected or absent."""
        return name in self._by_name

    def is_connected(self, name: str | None) -> bool:
        """Whether a name has a connected subscription that is not presumed dead."""
        return not self.connected.isdisjoint(self._namesakes(name))

    def has_successor(self, cursor: Cursor) -> bool:
        """Whether a cursor's subscriber has also subscribed on another connection."""
        namesakes = self.connected.intersection(self._namesakes(cursor.name))
        return any(other.connection != cursor.connection for other in namesakes)

    def has_other_process(self, name: str | None, reader: ReaderId | None) -> bool:
        """Whether the subscriber ``name`` is connected from another process than ``reader``'s."""
        namesakes = self.connected.intersection(self._namesakes(name))
        return any(other.reader and not _is_of_process(other, reader) for other in namesakes)

    def is_taken(self, name: str | None, connection: object, reader: ReaderId | None) -> bool:
        """Whether the process of a new stream has another open subscription with this name."""
        for other in self._namesakes(name):
            if reader is None or other.reader is None:
                if other in self.connected and other.connection == connection:
                    return True
            elif reader.overlaps(other.reader):
                return True
        return False

    def highest(self, name: str | None) -> Cursor | None:
        """Return the cursor of a name that has acknowledged the most."""
        return max(self._namesakes(name), key=_OFFSET, default=None)

    def connect(
        self, name: str | None, position: int | None, connection: object, reader: ReaderId | None
    ) -> Cursor:
        """Add a connected cursor, and retire the subscriber's earlier ones that it continues.

        It starts at ``position`` if one is given, whose message the queue must still have.
        """
        resumed = self._resumed(name, position, reader)
        start = min(map(_OFFSET, resumed), default=self.needed) if position is None else position
        for other in self._namesakes(name):
            is_continued = other.reader is None or _is_of_process(other, reader)
            if other in self.connected:
                if is_continued:
                    other.replaced_at = max(other.offset, start)
            elif other in resumed and (is_continued or reader is None or not other.is_interrupted):
                self.remove(other)
        added = Cursor(start, name, reader=reader, connection=connection)
        # A cursor that a failed attempt of this same `subscribe` call has left is no evidence that
        # nothing was skipped, so the new cursor inherits its `has_resumed`.
        attempts = (other.has_resumed for other in resumed if other.reader == reader)
        added.has_resumed = bool(resumed and reader) and all(attempts)
        if name is not None:
            self._by_name.setdefault(name, []).append(added)
        self.connected.add(added)
        self._at_needed += start == self.needed
        if start < self.needed or not self._at_needed:
            self._advance()
        return added

    def acknowledge(self, cursor: Cursor, offset: int) -> bool:
        """Move a connected subscription to ``offset``. Return whether `needed` may have moved."""
        self._at_needed += (offset == self.needed) - (cursor.offset == self.needed)
        cursor.offset = offset
        if self._at_needed:
            return False
        self._advance()
        return True

    def acknowledge_late(self, cursor: Cursor, offset: int) -> None:
        """Move the cursor of a subscription that has ended, for an acknowledgement in flight."""
        if cursor in self.absent:
            self._unlist(cursor)
            cursor.offset = offset
            insort(self._by_offset, cursor, key=_OFFSET)
        else:
            cursor.offset = offset
        if not self.connected:
            self.consumed = max(self.consumed, offset)
            self._advance()

    def interrupt(self, cursor: Cursor) -> None:
        """Record that a subscription is about to end because its gateway stops."""
        cursor.is_interrupted = True
        if cursor.reader is None:
            cursor.replaced_at = -1  # The stream was alive, so it may be an idle replica.

    def disconnect(self, cursor: Cursor, *, may_return: bool = True) -> None:
        """End a subscription, and keep its cursor as absent if the subscriber can resume it.

        It cannot if it has unsubscribed, has moved to another stream, or has no name.
        """
        self.connected.remove(cursor)
        if cursor.is_closed:
            for other in set(self.absent_of(cursor.name)) - self.reserved:
                self.remove(other)
        is_over = cursor.is_closed or cursor.is_replaced
        if cursor.name is not None and may_return and not is_over:
            self._keep(cursor)
        else:
            self._forget(cursor)
        if cursor.is_replaced and self._by_offset and not self.connected:
            # The messages up to the lowest absent cursor count as consumed, because only the dead
            # stream that was replaced had left them unacknowledged.
            self.consumed = max(self.consumed, self._by_offset[0].offset)
        self._at_needed -= cursor.offset == self.needed
        if not self._at_needed:
            self._advance()

    def connected_processes(self) -> set[tuple[str, bytes]]:
        """Return the name and the token of each process that is subscribed."""
        return {
            (cursor.name, cursor.reader.process)
            for cursor in self.connected
            if cursor.name and cursor.reader
        }

    def remove(self, cursor: Cursor) -> None:
        """Remove an absent cursor, so that it retains no messages, and call ``on_removed``."""
        del self.absent[cursor]
        self.reserved.discard(cursor)
        self._unlist(cursor)
        self._forget(cursor)
        self.on_removed(cursor)

    def furthest_behind(self) -> Iterator[Cursor]:
        """Return the absent cursors that alone keep the oldest message from being freed."""
        oldest = self.oldest()
        return takewhile(lambda cursor: cursor.offset == oldest < self.needed, self._by_offset)

    def superseded(self, name: str | None) -> set[Cursor]:
        """Return the absent cursors of a name that another of its processes has overtaken."""
        identified = [namesake for namesake in self._namesakes(name) if namesake.reader]
        identified.sort(key=lambda namesake: (namesake.offset, namesake in self.connected))
        return {cursor for cursor in identified[:-1] if cursor in self.absent}

    def awaited(self) -> dict[str | None, int]:
        """Return each absent subscriber's lowest offset, ignoring its `superseded` cursors."""
        superseded = self._all_superseded()
        return {
            cursor.name: cursor.offset
            for cursor in reversed(self._by_offset)
            if cursor not in superseded
        }

    def sweep(self) -> list[Cursor]:
        """Age the `superseded` cursors by one sweep, and return those that are due for eviction."""
        superseded = self._all_superseded()
        for cursor, sweeps in self.absent.items():
            self.absent[cursor] = sweeps + 1 if cursor in superseded else 0
        return [cursor for cursor, sweeps in self.absent.items() if sweeps > SUPERSEDED_SWEEPS_MAX]

    def _all_superseded(self) -> set[Cursor]:
        shared = {cursor.name for cursor in self.absent if len(self._by_name[cursor.name]) > 1}
        return {cursor for name in shared for cursor in self.superseded(name)}

    def _resumed(
        self, name: str | None, position: int | None, reader: ReaderId | None
    ) -> list[Cursor]:
        """Return the earlier cursors of ``name`` from which a new stream continues."""
        namesakes = sorted(self._namesakes(name), key=_OFFSET)
        if own := [other for other in namesakes if _is_of_process(other, reader)]:
            return own[-1:]
        if position is None:
            return [other for other in namesakes if other.reader is None] or namesakes[-1:]
        absent = [cursor for cursor in namesakes if cursor in self.absent]
        reached = [cursor for cursor in absent if cursor.offset <= position]
        return reached[-1:] or absent[:1] or namesakes[-1:]

    def _namesakes(self, name: str | None) -> list[Cursor]:
        return [other for other in self._by_name.get(name, ()) if not other.is_replaced]

    def _keep(self, cursor: Cursor) -> None:
        self.absent[cursor] = 0
        cursor.connection = None
        insort(self._by_offset, cursor, key=_OFFSET)
        if cursor.is_interrupted:
            self.reserved.add(cursor)

    def _unlist(self, cursor: Cursor) -> None:
        first = bisect_left(self._by_offset, cursor.offset, key=_OFFSET)
        del self._by_offset[self._by_offset.index(cursor, first)]

    def _forget(self, cursor: Cursor) -> None:
        if namesakes := self._by_name.get(cursor.name):
            namesakes.remove(cursor)
            if not namesakes:
                del self._by_name[cursor.name]

    def _advance(self) -> None:
        """Recompute `needed` and `consumed` from the connected cursors.

        Without any, `needed` is `consumed`, so the queue keeps the messages that nobody has read.
        """
        offsets = [cursor.offset for cursor in self.connected]
        self.needed = min(offsets) if offsets else self.consumed
        self.consumed = max(self.consumed, self.needed)
        self._at_needed = offsets.count(self.needed)


def _is_of_process(cursor: Cursor, reader: ReaderId | None) -> bool:
    other = cursor.reader
    return reader is not None and other is not None and other.process == reader.process
