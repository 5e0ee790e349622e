"""The limits, the timers and the clock that all partitions of a broker share."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

HOLD_SECONDS: Final = 20.0
"""A subscriber needs 15 seconds to abandon a frozen gateway, and `publish` waits for 30."""

_REASONS: Final = ("memory", "queue_full", "subscriber_grace", "subscriptions_max", "topics_max")


@dataclass(eq=False, slots=True)
class Rules:
    """The arguments of `Topics` and of its broker. A limit or a timer that is unset is infinite."""

    partitions: int
    topics_max: int
    bytes_max: int
    queue_messages_max: float
    queue_bytes_max: float
    subscriptions_max: int
    retention: float
    declared: dict[bytes, tuple[str, ...]]
    hold: float = math.inf
    first_hold: float = math.inf  # The hold of a declared name until it reads the partition.
    grace: float = math.inf
    given_up: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_REASONS, 0))
    _clock: Callable[[], float] = time.time
    _clock_offset: float = 0.0

    def now(self) -> float:
        """Return the Unix time, which follows the event loop's clock, and so never jumps."""
        return self._clock_offset + self._clock()

    def set_timers(self, hold: float | None, grace: float, clock: Callable[[], float]) -> None:
        self.first_hold, self.grace = HOLD_SECONDS if hold is None else hold, grace
        # Whoever sets a grace expects names that never return.
        self.hold = math.inf if hold is None and grace == math.inf else self.first_hold
        self._clock, self._clock_offset = clock, self.now() - clock()


def next_search(partitions: int) -> float:
    """Return when a full broker may search its partitions again, instead of for each refusal."""
    return time.monotonic() + max(0, partitions - 32) * 100e-6
