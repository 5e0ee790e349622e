"""Keeps logging handlers out of the background loop's thread.

A handler may use `ztransport.sync`, and then waits for the loop while it holds its lock. If the
loop logged through that handler, each would wait for the other.
"""

from __future__ import annotations

import contextvars
import functools
import logging
import queue
import threading
import traceback
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

LOGGERS: Final = ("ztransport", "ztransport.connections", "asyncio")
"""All that log in the loop's thread."""

RECORDS_MAX: Final = 10_000
"""Records that wait for a handler that blocks; later ones are dropped."""

FLUSH_TIMEOUT_SECONDS: Final = 1.0


class LogThread:
    """Handles the records of the thread ``source`` in a thread of its own, in order."""

    def __init__(self, source: threading.Thread) -> None:
        self._source = source
        self._calls: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        threading.Thread(target=self._work, name="ztransport-log", daemon=True).start()
        for name in LOGGERS:
            # First, so that the program's filters see each record once.
            logging.getLogger(name).filters.insert(0, self._divert)

    def flush(self) -> None:
        """Wait for the records so far, but not for long: the caller may hold a handler's lock."""
        if threading.current_thread() is not self._source:
            handled = threading.Event()
            self._calls.put(handled.set)
            handled.wait(FLUSH_TIMEOUT_SECONDS)

    def _divert(self, record: logging.LogRecord) -> bool:
        if threading.current_thread() is not self._source:
            return True
        if self._calls.qsize() < RECORDS_MAX:
            self._calls.put(functools.partial(contextvars.copy_context().run, _handle, record))
        return False

    def _work(self) -> None:
        while True:
            self._calls.get()()


def _handle(record: logging.LogRecord) -> None:
    try:
        logging.getLogger(record.name).handle(record)
    except Exception:
        traceback.print_exc()
