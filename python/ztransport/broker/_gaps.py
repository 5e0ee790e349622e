"""Reports to a subscriber's new stream that a broker has dropped its messages."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from typing import TypeAlias

import ztransport as zt
from ztransport._broker import wire
from ztransport._words import counted
from ztransport.topics._cursors import Cursor
from ztransport.topics._queue import Queue

Acknowledge: TypeAlias = Callable[[Cursor, int], None]


class Gap:
    """The messages that a subscriber has missed before its new stream, as they were dropped.

    Create this before the stream subscribes, which removes the absent cursors that it inspects.
    ``position`` is the offset at which the stream asks to start, if any.
    """

    def __init__(
        self, queue: Queue, name: str | None, metadata: Mapping[str, bytes], position: int | None
    ) -> None:
        self._queue, self._losses, self._position = queue, queue.losses, position
        self._key = queue.label, name
        words = metadata.get(wire.GAPS_KEY, b"").split()
        self._is_acknowledged = wire.GAPS_KEY in metadata
        self._is_unaware = position is None and wire.AGE_KEY not in metadata
        """Whether the subscriber cannot detect a gap itself, so the broker must reject it."""
        self._raises = self._is_unaware or wire.RAISES in words
        self._count = self._start = 0
        self.age = math.inf
        """The `wire.AGE` for the stream's first message: minus the number of dropped messages, or
        else the seconds since a message was last consumed. It is infinite if the subscriber has
        resumed at its committed offset.
        """
        absent = queue.cursors.absent_of(name)
        self._has_raised = any(cursor.raised_at == cursor.offset for cursor in absent)
        """Whether the subscriber's previous run raised an error for a gap, and has acknowledged
        nothing since.
        """
        # A position below the oldest message normally means a gap. Two kinds of stored position are
        # only stale, and are not recorded: one whose gap the previous run has raised, and one that
        # the old process of a rolling deploy has read past since the new one loaded it.
        is_deploy = queue.cursors.has_other_process(name, wire.reader_of(metadata))
        if position is not None and (wire.RESUMES in words or not (self._has_raised or is_deploy)):
            self._losses.note(*self._key, max(position, queue.origin), is_known=False)

    def measure(self, cursor: Cursor) -> None:
        """Count the dropped messages. Raises `Rejected` if the stream cannot report them."""
        self._start = cursor.offset
        self._count = self._losses.count(
            *self._key, self._start, self._position, raises=self._raises
        )
        if not self._count:
            self._losses.forget(*self._key)
            cursor.raised_at = self._start if self._has_raised else None
            if not cursor.has_resumed:
                self.age = time.monotonic() - self._queue.consumed_at
            return
        self.age = -self._count
        if self._is_unaware or not self._is_acknowledged:
            self._note_reported(cursor)
        if self._is_unaware:
            label, name = self._key
            is_declared = name in self._queue.backpressure.declared
            remedy = "raise --subscriber-hold" if is_declared else "declare it (--subscriber)"
            messages, verb = counted(self._count, "message"), "was" if self._count == 1 else "were"
            raise zt.Rejected(
                wire.DROPPED,
                f"{messages} of {label} {verb} dropped while {name!r} was absent:"
                f" subscribe again to continue, and {remedy} at the broker to keep them",
            ).passed_on()

    def until_reported(self, acknowledge: Acknowledge) -> Acknowledge:
        """Wrap a stream's callback, so that its first acknowledgement marks the gap as reported.

        Opening the stream is not enough, because a client may exit before its program sees the gap.
        """

        def report(cursor: Cursor, offset: int) -> None:
            if self._count:
                self._count = 0
                self._note_reported(cursor)
            acknowledge(cursor, offset)

        return report if self._count and self._is_acknowledged else acknowledge

    def _note_reported(self, cursor: Cursor) -> None:
        self._losses.forget(*self._key)
        if self._raises:
            cursor.raised_at = self._start
