"""Extends a drain's default timeout while the node works through accepted one-way messages.

Their senders were told that they have arrived, and get no error if the drain drops them. A caller
does get one, so requests and streams extend nothing.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from ztransport.config import DRAIN_TIMEOUT_SECONDS

if TYPE_CHECKING:
    from ztransport._base.log import Log
    from ztransport._core.readers import Readers
    from ztransport._ztransport import NodeCore


class _Extensible(float):
    __slots__ = ()


EXTENSIBLE: Final[float] = _Extensible(DRAIN_TIMEOUT_SECONDS)
"""The default ``drain_timeout``. Unlike one that the program gives, a backlog extends it."""

STALL_SECONDS: Final = 5.0
"""The drain gives up when no message has finished for this long."""

SECONDS_MAX: Final = 25.0
"""Supervisors commonly kill a program 30 s after SIGTERM, and it needs time to clean up."""

TAIL_SECONDS: Final = 2.0
"""The time for the drain's other steps after the last message, such as confirming what it sent."""

CLOSE_SECONDS_MIN: Final = 1.0
"""The time for cancelled handlers to clean up, if a drain has used all of `SECONDS_MAX`."""

POLL_SECONDS: Final = 0.1
"""How often the messages are counted. An event for each would slow down every handler."""


class Backlog:
    """Follows the one-way messages that a draining node has yet to finish."""

    def __init__(self, readers: Readers, log: Log, now: float) -> None:
        self._readers = readers
        self._log = log
        self._limit = now + SECONDS_MAX
        self._counted_at = -math.inf
        self._finished_count: int | None = None
        self._finished_at = -math.inf
        self._remaining_count = 0
        self.has_extended = False

    def deadline(self, node: NodeCore, regular: float, now: float) -> float:
        """Return when a drain must give up that would end at ``regular`` without a backlog."""
        if now >= min(regular, self._counted_at + POLL_SECONDS):
            self._count(node, now)
        patience = STALL_SECONDS if self._remaining_count else TAIL_SECONDS
        extended = min(self._finished_at + patience, self._limit)
        if regular <= now < extended and self._remaining_count and not self.has_extended:
            self.has_extended = True
            self._log.drain_extended(node.node_id, self._remaining_count, SECONDS_MAX)
        return max(regular, extended)

    def after_timeout(self, regular: float, now: float) -> float:
        """Return the deadline of a further wait, such as the close's, once a drain has given up."""
        if not self.has_extended:
            return regular
        return min(regular, max(self._limit, now + CLOSE_SECONDS_MIN))

    def _count(self, node: NodeCore, now: float) -> None:
        counted = node.statistics()
        unread = node._unread()
        reading = self._readers.count_working()
        finished = counted.received.sends.messages - counted.unfinished - unread - reading
        if self._finished_count is not None and finished > self._finished_count:
            self._finished_at = now
        self._finished_count = finished
        self._counted_at = now
        # The counter also has the messages whose handlers were cancelled long ago.
        self._remaining_count = min(counted.unfinished, node._running_handlers())
        if reading:
            self._remaining_count += unread + reading
