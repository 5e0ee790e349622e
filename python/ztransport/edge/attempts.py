"""The rate limit for wrong passwords and token requests."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

import trio

from ztransport._errors import Rejected
from ztransport.grpc import Status

BURST: Final = 5
"""Wrong passwords that one address may try for one name without waiting."""

INTERVAL_SECONDS: Final = 2.0
"""Time in which the rate limit restores one attempt."""

BUCKETS_MAX: Final = 65_536


class Attempts:
    """Limits attempts per address and user name, so guesses cannot lock a user out elsewhere."""

    def __init__(
        self,
        burst: int = BURST,
        interval: float = INTERVAL_SECONDS,
        text: str = "too many wrong passwords for this name",
    ) -> None:
        self._burst, self._interval = burst, interval
        self._text = f"{text}: wait {interval:g} s"
        self._full_at: OrderedDict[int, float] = OrderedDict()
        """The time at which each token bucket is full again. The keys are hashes of address and
        name, because users sometimes type their password as the name.
        """

    def take(self, host: str, name: str) -> None:
        """Count an attempt. Raises `Rejected` if there were too many."""
        key, now = hash((host, name)), trio.current_time()
        full_at = max(self._full_at.get(key, now), now)
        if full_at - now > (self._burst - 1) * self._interval:
            raise Rejected(Status.RESOURCE_EXHAUSTED, self._text)
        self._full_at[key] = full_at + self._interval
        self._full_at.move_to_end(key)
        if len(self._full_at) > BUCKETS_MAX:
            self._full_at.popitem(last=False)

    def refund(self, host: str, name: str) -> None:
        """Undo `take` for an attempt that turned out not to be a wrong guess."""
        if (key := hash((host, name))) in self._full_at:
            self._full_at[key] -= self._interval
