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
"""The least number of polls before a stream counts as stalled. Each hop needs two to report."""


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
        self._moved_at = self._polled_at = self._driver.now()

    def pause(self) -> float:
        """Return the seconds within which to call again, or 0 if the stream has stalled.

        A poll sends a probe, so a stream whose acknowledgements keep coming is never polled.
        """
        if self._seconds == math.inf:
            return math.inf
        if self._stream.acknowledged_count > self._acknowledged:
            self.restart()
        now = self._driver.now()
        # Bytes move in real time, which says nothing about the time of a mock clock.
        if now - self._polled_at >= self._interval / 2 and self._driver.is_real_time():
            self._moved_at = max(self._moved_at, now - self._stream._poll_progress())
            self._polled_at = now
        return max(0.0, min(self._interval, self._moved_at + self._seconds - now))


async def stalled(stream: StreamCore, seconds: float) -> None:
    """Return once a stream has made no progress for ``seconds``."""
    watch = Watch(stream, seconds)
    while (pause := watch.pause()) > 0:
        await base.running().sleep(pause)
