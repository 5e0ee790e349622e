"""Token buckets, one for each key, for the edge's rate limits."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Hashable


class Buckets:
    """Buckets of ``burst`` tokens, which regain one token every ``interval`` seconds.

    Beyond ``count_max`` buckets, the least recently used is forgotten, and so is full again.
    """

    def __init__(self, burst: int, interval: float, count_max: int) -> None:
        self._burst, self._interval, self._count_max = burst, interval, count_max
        self._full_at: OrderedDict[Hashable, float] = OrderedDict()

    def has(self, key: Hashable, tokens: int, now: float) -> bool:
        """Whether a bucket holds that many tokens."""
        refill_seconds = max(self._full_at.get(key, now) - now, 0.0)
        return refill_seconds <= (self._burst - tokens) * self._interval

    def take(self, key: Hashable, tokens: int, now: float) -> None:
        """Remove tokens from a bucket."""
        self._full_at[key] = max(self._full_at.get(key, now), now) + tokens * self._interval
        self._full_at.move_to_end(key)
        if len(self._full_at) > self._count_max:
            self._full_at.popitem(last=False)

    def refund(self, key: Hashable, tokens: int) -> None:
        """Undo `take`."""
        if key in self._full_at:
            self._full_at[key] -= tokens * self._interval


class LogLimit:
    """Allows a log line for each key once in ``interval`` seconds, and ``keys_max`` keys in all."""

    def __init__(self, interval: float, keys_max: int) -> None:
        self._each = Buckets(1, interval, 2 * keys_max)
        self._together = Buckets(keys_max, interval / keys_max, 1)

    def admits(self, key: Hashable, now: float) -> bool:
        """Count a line, unless it would exceed a limit."""
        if not (self._each.has(key, 1, now) and self._together.has(None, 1, now)):
            return False
        self._each.take(key, 1, now)
        self._together.take(None, 1, now)
        return True
