"""Finds out whether a server has answered or acknowledged any call of the user's client."""

from __future__ import annotations

import gc
import weakref

import ztransport as zt


class Answers:
    """Counts what a node gets back during its windows, so a request of the set-up does not count.

    A server confirms a one-way message even if it drops it, so a confirmation is no answer.
    """

    def __init__(self, node: zt.Node) -> None:
        """Call this before `gc.freeze`, which hides the streams that are already open."""
        self._node = node
        self._streams = weakref.WeakSet[zt.Stream]()
        self._has_any = False
        self._at_begin = self._count()

    def begin(self) -> None:
        """Note that a window begins."""
        if not self._has_any:
            self._at_begin = self._count()

    def has_any(self) -> bool:
        """Whether this window or an earlier one had an answer."""
        self._has_any = self._has_any or self._count() > self._at_begin
        return self._has_any

    def _count(self) -> int:
        """Count the received messages, and those on streams that are no longer unacknowledged.

        A node does not count acknowledgements. A stream that is gone has usually had them all,
        because its `with` block raises otherwise.
        """
        self._streams.update(value for value in gc.get_objects() if type(value) is zt.Stream)
        waiting = sum(stream.sent_count - stream.acknowledged_count for stream in self._streams)
        counters = self._node.statistics()
        received = counters.received
        kinds = received.requests, received.replies, received.faults, received.sends
        answers = sum(kind.messages for kind in kinds) + received.streams.messages
        return answers + counters.sent.streams.messages - waiting
