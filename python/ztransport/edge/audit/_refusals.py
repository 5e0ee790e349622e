"""Rate limits for the audit lines of refused calls, which anybody can cause at any rate.

Each source, meaning an address and a caller name, has a budget of bytes. All anonymous sources also
share one budget, and all authenticated sources another, so that an anonymous flood cannot suppress
the lines of callers who have logged in. Calls above a budget are only counted.
"""

from __future__ import annotations

import os
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from ztransport.edge._buckets import Buckets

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
        self._own = Buckets(SOURCE.burst_bytes, 1 / SOURCE.bytes_per_second, SOURCES_MAX)
        self._together = Buckets(TOGETHER.burst_bytes, 1 / TOGETHER.bytes_per_second, 2)

    def admit(self, address: str, actor: str, size: int, now: float) -> bool:
        """Whether a refused call may get an audit line of ``size`` bytes; if not, count it."""
        source, is_named = (address, actor), bool(actor)
        fits = self._own.has(source, size, now) and self._together.has(is_named, size, now)
        if not fits or self.is_disk_low:
            self.omitted += 1
            self.omitted_total += 1
            if source in self._sources or len(self._sources) < SOURCES_MAX:
                self._sources[source] += 1
            return False
        self._own.take(source, size, now)
        self._together.take(is_named, size, now)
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
