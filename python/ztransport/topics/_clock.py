"""The time that a store's records carry."""

import time
from collections.abc import Callable


class Clock:
    """Starts at the Unix time, and then never jumps or goes back, not even across a restart.

    Expiry and the search for a time rely on that. So this clock can differ from the system's.
    """

    def __init__(self) -> None:
        self._source: Callable[[], float] = time.monotonic
        self._offset = time.time() - time.monotonic()

    def now(self) -> float:
        return self._offset + self._source()

    def follow(self, source: Callable[[], float]) -> None:
        """Advance with another clock from now on, such as the event loop's."""
        self._offset = self.now() - source()
        self._source = source

    def catch_up(self, stored: float) -> None:
        """Jump to a stored time, if the system's clock is behind it."""
        self._offset += max(0.0, stored - self.now())

    def from_system(self, moment: float) -> float:
        """Convert a time that a user has given. 0 stays the earliest."""
        return moment + self._lead() if moment else 0.0

    def to_system(self, moment: float) -> float:
        return moment - self._lead()

    def _lead(self) -> int:
        # Whole seconds leave a time exact while the two clocks agree.
        return int(self.now() - time.time())
