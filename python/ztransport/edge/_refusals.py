"""Rate limits for the audit lines of refused calls, which anybody can cause at any rate.

Each source, meaning an address and a caller name, has a budget of bytes. All anonymous sources also
share one budget, and all authenticated sources another, so that an anonymous flood cannot suppress
the lines of callers who have logged in. Calls above a budget are only counted.
"""

from __future__ import annotations

import os
from collections import Counter, OrderedDict
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from pathlib import Path


class Budget(NamedTuple):
    """The size and refill rate of a token bucket that counts bytes of audit lines."""

    burst_bytes: int
    bytes_per_second: int


SOURCE: Final = Budget(64 << 10, 32)
TOGETHER: Final = Budget(512 << 10, 128)

SOURCES_MAX: Final = 4_096
"""The most clients (pairs of address and caller name) whose refused calls are rate-limited and
counted separately.
"""

LISTED_MAX: Final = 8
"""The number of clients that a summary line of the audit log lists: those with the most refused
calls that were not logged.
"""

RESERVE_BYTES: Final = 128 << 20
"""Disk space that is kept for the audit lines of allowed calls: with less free, refused calls are
only counted. At most a tenth of the disk is reserved.
"""


class Refusals:
    """Decides which refused calls are written to the audit log, and counts the others."""

    def __init__(self) -> None:
        self.omitted = 0
        """The number of refused calls that were left out of the audit log since the last summary.
        """
        self.omitted_total = 0
        self.is_disk_low = False
        self._sources: Counter[tuple[str, str]] = Counter()
        self._own: OrderedDict[tuple[str, str], float] = OrderedDict()
        """For each client address and caller name, the time at which its token bucket is full
        again.
        """
        self._together = {False: 0.0, True: 0.0}

    def admit(self, address: str, actor: str, size: int, now: float) -> bool:
        """Whether a refused call may get an audit line of ``size`` bytes; if not, count it."""
        source, is_named = (address, actor), bool(actor)
        own = _spend(SOURCE, self._own.get(source, now), size, now)
        together = _spend(TOGETHER, self._together[is_named], size, now)
        if own is None or together is None or self.is_disk_low:
            self.omitted += 1
            self.omitted_total += 1
            if source in self._sources or len(self._sources) < SOURCES_MAX:
                self._sources[source] += 1
            return False
        self._own[source], self._together[is_named] = own, together
        self._own.move_to_end(source)
        if len(self._own) > SOURCES_MAX:
            self._own.popitem(last=False)
        return True

    def summary(self) -> dict[str, object]:
        """Return the audit fields that sum up the unlogged refused calls, and reset the counts."""
        sources = [
            {"address": address, "actor": actor, "count": count}
            for (address, actor), count in self._sources.most_common(LISTED_MAX)
        ]
        count, self.omitted = self.omitted, 0
        self._sources.clear()
        return {"omitted": count, "sources": sources}

    def look_at_disk(self, folder: Path) -> None:
        """Update `is_disk_low` from the free space of the log's file system. It may block."""
        with suppress(OSError):
            disk = os.statvfs(folder)
            reserve = min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 10)
            self.is_disk_low = disk.f_bavail * disk.f_frsize < reserve


def _spend(budget: Budget, full_at: float, size: int, now: float) -> float | None:
    """Spend ``size`` bytes from a token bucket that would be full at the time ``full_at``.

    Returns the new time at which it is full, or `None` if it holds too little.
    """
    full_at = max(full_at, now) + size / budget.bytes_per_second
    return full_at if (full_at - now) * budget.bytes_per_second <= budget.burst_bytes else None
