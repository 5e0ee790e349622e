"""Reloads an edge's files when they change: access rules, users, keys and tokens."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, Generic, TypeVar
from weakref import WeakSet

import trio

from ztransport._tls.watcher import CHECK_SECONDS, WRITTEN_SECONDS, Stamps, Watcher, stamps, until

LOOK_SECONDS: Final = 0.25
"""Minimum interval between two checks of a file's metadata."""

TIMER_SECONDS: Final = CHECK_SECONDS
"""Interval at which `keep_current` checks its files."""

RETRY_SECONDS: Final = 1.0
"""Interval at which an unreadable file is retried. An invalid one must change first."""

Content = TypeVar("Content")

_logger = logging.getLogger("ztransport.edge")

_all: WeakSet[Watched[Any]] = WeakSet()
_all_lock = threading.Lock()


def _every_file() -> list[Watched[Any]]:
    with _all_lock:
        return list(_all)


def _current_run() -> trio.lowlevel.TrioToken | None:
    try:
        return trio.lowlevel.current_trio_token()
    except RuntimeError:
        return None


def reload_all() -> None:
    """Reload every watched file of this process now, whether or not it has changed."""
    for file in _every_file():
        file._problem = ""
        file._reload(stamps([file.path]), time.monotonic())


def files_of(owners: Iterable[object]) -> list[Watched[Any]]:
    """Return the files that interceptors or authenticators list as ``_watched_files``."""
    found = (file for owner in owners for file in getattr(owner, "_watched_files", ()))
    return list(dict.fromkeys(found))


async def keep_current(files: Sequence[Watched[Any]]) -> None:
    """Reload changed files until cancelled.

    If only calls did that, a quiet edge would skip a version of a file. After a later mistake it
    would then keep an older one, with the users and rules that were removed since.

    A program's own interceptors and authenticators may hide files, so besides ``files`` this checks
    all that were not opened in another event loop.
    """
    runs = None, _current_run()

    def changed() -> list[Watched[Any]]:
        every = {*files, *(file for file in _every_file() if file._run in runs)}
        return [
            file for file in every if file._watcher.is_due(stamps([file.path]), time.monotonic())
        ]

    def look() -> None:  # A function, so that no variable keeps a discarded file watched.
        for file in changed():
            file.look()

    while True:
        await until(lambda: bool(changed()), TIMER_SECONDS)
        look()


class Watched(Generic[Content]):
    """The parsed content of a file, which `look` reloads when the file changes.

    If a reload fails, the error is logged and the previous content stays in use. The constructor
    raises the errors of ``read``.
    """

    def __init__(self, path: Path, read: Callable[[Path], Content]) -> None:
        self.path = path
        self.reloads: Counter[str] = Counter(done=0, failed=0)
        self.is_failing = False
        """Whether the last reload failed, so that older content is in force."""
        self._read = read
        self._watcher = Watcher([path])
        self._look_at = -math.inf
        self._problem = ""
        self.content = read(path)
        self._was_pipe = path.is_fifo()
        """Whether the content came from a pipe, as of a shell's ``<(…)``, which is now empty."""
        self._run = _current_run()
        with _all_lock:
            _all.add(self)

    def look(self) -> bool:
        """Reload the file if it has changed and is not being written. Return whether it did."""
        now = time.monotonic()
        if now < self._look_at:
            return False
        self._look_at = now + LOOK_SECONDS
        watcher, found = self._watcher, stamps([self.path])
        if not watcher.is_due(found, now):
            return False
        if watcher.may_be_unfinished(found, now, time.time(), WRITTEN_SECONDS):
            return False
        return self._reload(found, now)

    def _reload(self, found: Stamps, now: float) -> bool:
        watcher = self._watcher
        watcher.end_wait()
        if self._was_pipe and not os.path.isfile(self.path):  # noqa: PTH113 it never raises
            watcher.seen = found
            return False
        try:
            content = self._read(self.path)
        except Exception as error:
            if (found, str(error)) != (watcher.seen, self._problem):
                self.reloads["failed"] += 1
                _logger.error("%s; what it held before stays in force", error)  # noqa: TRY400
            watcher.seen, self._problem, self.is_failing = found, str(error), True
            watcher.retry_at = now + RETRY_SECONDS if _is_of_system(error) else math.inf
            return False
        if stamps([self.path]) != found:
            return False  # the file changed while it was read
        if found != watcher.seen or self.is_failing:
            self.reloads["done"] += 1
            _logger.info("%s has changed and is in force", self.path)
        watcher.seen, watcher.retry_at, self.content = found, math.inf, content
        self.is_failing = False
        return True


def _is_of_system(error: Exception) -> bool:
    """Whether a failure is not due to the file's content, as when descriptors have run out."""
    return any(isinstance(cause, OSError | MemoryError) for cause in (error, error.__context__))
