"""Limits how often a warning is logged, or a costly check runs."""

import math
import time
from typing import Final

REPEAT_SECONDS: Final = 60.0
"""The least time between two warnings of a lasting condition."""


class Throttle:
    """Limits an action to once in ``seconds``."""

    def __init__(self, seconds: float) -> None:
        self._seconds, self._next = seconds, -math.inf

    def allows(self) -> bool:
        """Return whether the action may run now, and if so, start the next interval."""
        if is_due := (now := time.monotonic()) >= self._next:
            self._next = now + self._seconds
        return is_due
