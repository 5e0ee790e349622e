"""The rate limit for wrong passwords and token requests."""

from __future__ import annotations

from typing import Final

import trio

from ztransport._errors import error_reply
from ztransport.edge._buckets import Buckets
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
        self._text = f"{text}: wait {interval:g} s"
        self._buckets = Buckets(burst, interval, BUCKETS_MAX)

    def take(self, host: str, name: str) -> None:
        """Count an attempt. Raises `Rejected` if there were too many."""
        # Keep only a hash, because users sometimes type their password as the name.
        key, now = hash((host, name)), trio.current_time()
        if not self._buckets.has(key, 1, now):
            raise error_reply(Status.RESOURCE_EXHAUSTED, self._text)
        self._buckets.take(key, 1, now)

    def refund(self, host: str, name: str) -> None:
        """Undo `take` for an attempt that turned out not to be a wrong guess."""
        self._buckets.refund(hash((host, name)), 1)
