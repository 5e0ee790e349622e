"""Detects changes of files: certificates and keys, and an edge's rules, users and tokens."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from ztransport._backends import base
from ztransport._backends.gil import Claim

Stamps: TypeAlias = dict[Path, "Stamp | None"]

CHECK_SECONDS: Final = 0.25
"""The interval at which files are checked for changes."""

WRITTEN_SECONDS: Final = 0.5
"""Time for which a file must be unchanged before it is read, because a program that rewrites it in
place truncates it first.
"""


class Stamp(NamedTuple):
    """The file metadata by which a change is detected."""

    device: int
    inode: int
    size: int
    written_ns: int
    changed_ns: int


def stamps(files: Iterable[Path]) -> Stamps:
    """Return the metadata of files, following symlinks; `None` for one that cannot be reached."""
    return {file: _stamp(file) for file in files}


def _stamp(file: Path) -> Stamp | None:
    try:
        found = file.stat()
    except (OSError, ValueError):  # A path with a null byte raises `ValueError`.
        return None
    return Stamp(found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)


class Watcher:
    """Decides when files that are loaded together must be loaded again.

    Create it before their first load, so that it sees changes made during that load. ``now`` and
    ``retry_at`` are on the monotonic clock.
    """

    def __init__(self, files: Iterable[Path]) -> None:
        self.seen = stamps(files)
        self.retry_at = math.inf
        """When to repeat a failed load, even if no file has changed."""
        self._overdue_at = math.inf

    def is_due(self, found: Stamps, now: float) -> bool:
        """Whether any of these files has changed, or a retry is due."""
        return now >= self.retry_at or not found.items() <= self.seen.items()

    def may_be_unfinished(self, found: Stamps, now: float, wall: float, quiet: float) -> bool:
        """Whether to wait, because a file was written within ``quiet`` seconds of ``wall``."""
        fresh = [
            stamp
            for stamp in found.values()
            if stamp and abs(wall - stamp.written_ns / 1e9) < quiet
        ]
        if not fresh:
            return False
        # Bound the wait: constant rewriting must not delay a revocation, or the removal of a user.
        self._overdue_at = min(self._overdue_at, now + 2 * quiet)
        return now < self._overdue_at or not all(stamp.size for stamp in fresh)

    def end_wait(self) -> None:
        """Note that a load begins, so that the next change gets a wait of its own."""
        self._overdue_at = math.inf


async def until(is_due: Callable[[], bool], interval: float = CHECK_SECONDS) -> None:
    """Wait until ``is_due``, which one thread calls every ``interval`` seconds of real time.

    A remote file system may block, and a timer of the event loop would hold back a mock clock.
    """
    driver, is_over = base.running(), threading.Event()

    def check(claim: Claim) -> None:
        while True:
            claim.postpone(interval)
            if is_over.wait(interval) or is_due():
                return

    try:
        with Claim() as claim:
            await driver.wait_in_thread(partial(check, claim), "ztransport-files")
    except RuntimeError:  # The process has reached its limit of threads.
        await driver.sleep(interval)
    finally:
        is_over.set()
