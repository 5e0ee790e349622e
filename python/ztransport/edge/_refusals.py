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
"""Limit of the sources that have a budget and a count of omitted calls of their own."""

LISTED_MAX: Final = 8
"""The number of sources, those with most omitted calls, that a summary line lists."""

RESERVE_BYTES: Final = 128 << 20
"""Free disk space that only the lines of allowed calls may use; at most a tenth of the disk."""


class Refusals:
    """Decides which refused calls get a line, and counts the others."""

    def __init__(self) -> None:
        self.omitted = 0
        """The number of refused calls that got no line since the last summary."""
        self.omitted_total = 0
        self.is_disk_low = False
        self._sources: Counter[tuple[str, str]] = Counter()
        self._own: OrderedDict[tuple[str, str], float] = OrderedDict()
        """For each source, the time at which its token bucket is full again."""
        self._together = {False: 0.0, True: 0.0}

    def admit(self, address: str, actor: str, size: int, now: float) -> bool:
        """Whether a line of ``size`` bytes may be written. If not, its call is counted."""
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
        """Return the fields of a summary line about the omitted calls, and reset the counts."""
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
    """Return when the bucket is full again after spending ``size``; `None` if it has too little."""
    full_at = max(full_at, now) + size / budget.bytes_per_second
    return full_at if (full_at - now) * budget.bytes_per_second <= budget.burst_bytes else None
