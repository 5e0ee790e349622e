"""Tells a slow stream from a stalled one, for every timer that could end it.

A stream makes progress while its reader acknowledges messages, and while its bytes, or those ahead
of them, move over a link. That includes the links behind a node that forwards the stream.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from ztransport._backends import base

if TYPE_CHECKING:
    from ztransport._ztransport import StreamCore

_POLLS_MIN: Final = 10
"""How many times a stream is polled for progress within one timeout. Each hop of a forwarded stream
needs two polls to report.
"""


class Watch:
    """A timeout of ``seconds`` that restarts whenever a stream makes progress."""

    def __init__(self, stream: StreamCore, seconds: float) -> None:
        self._stream, self._seconds = stream, seconds
        self._driver = base.running()
        self._interval = seconds / _POLLS_MIN
        self.restart()

    def restart(self) -> None:
        """Begin the timeout again."""
        self._acknowledged = self._stream.acknowledged_count
        self._moved_at = self._polled_at = self._called_at = self._driver.now()

    def pause(self) -> float:
        """Return the seconds within which to call this again, or 0 if the stream has stalled.

        Polling the peer for progress costs a message, so an acknowledgement postpones the poll.
        """
        if self._seconds == math.inf:
            return math.inf
        if self._stream.acknowledged_count > self._acknowledged:
            self.restart()
        now = self._driver.now()
        # The stream is polled only under a real clock, because bytes move in real time, which
        # cannot be compared with a mock clock.
        if self._driver.is_real_time():
            self._poll(now)
        return max(0.0, min(self._interval, self._moved_at + self._seconds - now))

    def _poll(self, now: float) -> None:
        # If the event loop was blocked, the timeout is extended by that delay, because the peer's
        # progress reports could not be read meanwhile.
        self._moved_at += max(0.0, now - self._called_at - 2 * self._interval)
        self._called_at = now
        # Polls are spaced out, but one always runs at the deadline, because a peer may report
        # progress only with its keepalive pings.
        if now >= min(self._polled_at + self._interval / 2, self._moved_at + self._seconds):
            self._moved_at = max(self._moved_at, now - self._stream._poll_progress())
            self._polled_at = now
