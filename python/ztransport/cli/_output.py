"""Copies lines to standard output, without ever making the server wait for its reader."""

from __future__ import annotations

import fcntl
import logging
import os
import select
import threading
import time
from collections import deque
from typing import TYPE_CHECKING, Final

from ztransport._backends.gil import Claim

if TYPE_CHECKING:
    from typing import Self

STDOUT: Final = 1

WAITING_BYTES_MAX: Final = 16 << 20
"""Limit of the bytes queued for a slow reader. Further lines are dropped from the copy."""

BATCH_SECONDS: Final = 0.05
EXIT_SECONDS: Final = 2.0
"""Time limit for writing the queued lines when the process exits."""

WARNING_SECONDS: Final = 60.0

_logger = logging.getLogger("ztransport.audit")


class Output:
    """Standard output, and a lock that keeps the lines of forked processes apart."""

    def __init__(self) -> None:
        self._descriptor = os.dup(STDOUT)
        # Use a POSIX record lock, which is released if its holder dies. It is taken on a pipe, so
        # that no writable folder is needed.
        reader, self._lock = os.pipe()
        os.close(reader)

    def lock(self) -> None:
        """Acquire the lock, which keeps the other processes from writing."""
        fcntl.lockf(self._lock, fcntl.LOCK_EX)

    def unlock(self) -> None:
        """Release the lock, so that the other processes can write."""
        fcntl.lockf(self._lock, fcntl.LOCK_UN)

    def write(self, lines: bytes) -> None:
        """Write all of ``lines`` under the lock. Raises `OSError`."""
        rest = memoryview(lines)
        self.lock()
        try:
            while rest:
                try:
                    rest = rest[os.write(self._descriptor, rest) :]
                except BlockingIOError:  # another user of the pipe has made it non-blocking
                    select.select((), (self._descriptor,), ())
        finally:
            self.unlock()


class LineCopy:
    """Copies lines to standard output in batches, from a thread that `start` starts."""

    def __init__(self, output: Output) -> None:
        self.dropped = 0
        """The number of lines that were dropped because the queue was full or the output broken."""
        self._output = output
        self._lines: deque[bytes] = deque()
        self._added_bytes = self._taken_bytes = 0
        """The queued bytes are the difference of these two counters, so that each is changed by
        only one thread.
        """
        self._is_broken = False
        self._warn_at = 0.0
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit copy", daemon=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(EXIT_SECONDS)

    def start(self) -> None:
        """Start the thread that writes the queued lines."""
        self._thread.start()

    def add(self, line: bytes) -> None:
        """Queue a line, or drop it if too many wait."""
        if self._added_bytes - self._taken_bytes < WAITING_BYTES_MAX and not self._is_broken:
            self._added_bytes += len(line)
            self._lines.append(line)
            return
        self.dropped += 1
        if (now := time.monotonic()) >= self._warn_at:
            self._warn_at = now + WARNING_SECONDS
            text = "standard output is not read: its copy of the audit log lacks %d lines so far"
            _logger.warning(text, self.dropped)

    def _run(self) -> None:
        with Claim() as claim:
            self._copy(claim)

    def _copy(self, claim: Claim) -> None:
        is_last = False
        while not is_last and not self._is_broken:
            claim.postpone(BATCH_SECONDS)
            is_last = self._closing.wait(BATCH_SECONDS)
            if batch := b"".join([self._lines.popleft() for _ in range(len(self._lines))]):
                try:
                    self._output.write(batch)
                except OSError as error:
                    _logger.warning("the audit log is no longer copied: %s", error)
                    self._is_broken = True
                self._taken_bytes += len(batch)
