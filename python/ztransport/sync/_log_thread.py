"""Keeps logging handlers out of the background loop's thread.

A logging handler may use `ztransport.sync`, and then waits for the loop while it holds its own
lock. If the loop logged through that handler, each would wait for the other.
"""

from __future__ import annotations

import contextvars
import functools
import logging
import queue
import sys
import threading
import traceback
from typing import TYPE_CHECKING, Final

from ztransport import _log_filter
from ztransport._backends.threads import start_thread

if TYPE_CHECKING:
    from collections.abc import Callable

LOGGERS: Final = (*_log_filter.LOGGERS, "asyncio")
"""The loggers that may be used in the background loop's thread."""

RECORDS_MAX: Final = 10_000
"""The maximum number of records that are queued behind a blocked handler; later ones are dropped.
"""

FLUSH_TIMEOUT_SECONDS: Final = 1.0


class LogThread:
    """Passes the log records of the thread ``source`` to logging handlers in another thread."""

    def __init__(self, source: threading.Thread) -> None:
        self._source = source
        self._calls: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        start_thread(self._work, "ztransport-log")
        for name in LOGGERS:
            # Insert this filter first, so that the program's own filters see each record only once,
            # in the log thread.
            logging.getLogger(name).filters.insert(0, self._divert)

    def flush(self) -> None:
        """Wait for the queued records, but briefly: the caller may hold a log handler's lock."""
        # Daemon threads no longer run while the interpreter finalizes.
        if threading.current_thread() is not self._source and not sys.is_finalizing():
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
