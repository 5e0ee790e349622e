"""The limits, the timers and the clock that all partitions of a broker share."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

HOLD_SECONDS: Final = 20.0
"""The default hold for a name that is not expected to return. A subscriber needs 15 seconds to
abandon a frozen gateway, and `ztransport.pubsub.publish` waits for 30.
"""

_SCAN_SECONDS_PER_PARTITION: Final = 50e-6
_SCAN_PARTITIONS_FREE: Final = 256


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
    first_hold: float = math.inf
    """The hold for a declared name that has never read the partition."""
    grace: float = math.inf
    given_up: Counter[str] = field(
        default_factory=lambda: Counter(queue_full=0, subscriber_grace=0)
    )
    """How often a partition has given up on a name, by the reason's label in the metrics."""
    _clock: Callable[[], float] = time.monotonic
    _clock_offset: float = field(default_factory=lambda: time.time() - time.monotonic())

    def now(self) -> float:
        """Return the Unix time, which here never jumps while the process runs."""
        return self._clock_offset + self._clock()

    def set_timers(self, hold: float | None, grace: float, clock: Callable[[], float]) -> None:
        """Apply a broker's timers, and measure the time with the clock of its event loop."""
        self.first_hold, self.grace = HOLD_SECONDS if hold is None else hold, grace
        # Whoever sets a grace expects names that never return.
        self.hold = math.inf if hold is None and grace == math.inf else self.first_hold
        self._clock, self._clock_offset = clock, self.now() - clock()


class ScanPause:
    """Keeps a full broker with many partitions from searching them all for each refused call."""

    def __init__(self) -> None:
        self._until = -math.inf

    def is_over(self) -> bool:
        """Return whether to search again."""
        return time.monotonic() >= self._until

    def begin(self, partitions: int) -> None:
        """Pause after a search of so many partitions has found nothing."""
        if partitions > _SCAN_PARTITIONS_FREE:
            self._until = time.monotonic() + partitions * _SCAN_SECONDS_PER_PARTITION
