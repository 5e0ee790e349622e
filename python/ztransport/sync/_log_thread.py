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
import traceback
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ztransport._base import log_filter

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport.sync._concurrency import Concurrency, Queue

LOGGERS: Final = (*log_filter.LOGGERS, "asyncio")
"""The loggers that may be used in the background loop's thread."""

RECORDS_MAX: Final = 10_000
"""The maximum number of records that are queued behind a blocked handler; later ones are dropped.
"""

FLUSH_TIMEOUT_SECONDS: Final = 1.0


class LogThread:
    """Passes the log records of the loop's thread to logging handlers in another thread."""

    def __init__(self, concurrency: Concurrency) -> None:
        self._concurrency = concurrency
        self._is_stopped = False
        self._calls: Queue[Callable[[], object] | None] = concurrency.new_queue()
        concurrency.start_worker(self._work, "ztransport-log")
        for name in LOGGERS:
            # Insert this filter first, so that the program's own filters see each record only once,
            # in the log thread.
            logging.getLogger(name).filters.insert(0, self._divert)

    def flush(self) -> None:
        """Wait for the queued records, but briefly: the caller may hold a log handler's lock."""
        # Daemon threads no longer run while the interpreter finalizes.
        if self._concurrency.may_block() and not (self._is_stopped or sys.is_finalizing()):
            handled = self._concurrency.new_queue()
            self._calls.put(functools.partial(handled.put, None))
            with suppress(queue.Empty):
                handled.get(timeout=FLUSH_TIMEOUT_SECONDS)

    def stop(self) -> None:
        """End the thread after the queued records."""
        for logger in map(logging.getLogger, LOGGERS):
            # Replace the list, because another thread may be iterating over it.
            logger.filters = [kept for kept in logger.filters if kept != self._divert]
        self._is_stopped = True
        self._calls.put(None)

    def _divert(self, record: logging.LogRecord) -> bool:
        if not self._concurrency.is_loop():
            return True
        if self._calls.qsize() < RECORDS_MAX:
            self._calls.put(functools.partial(contextvars.copy_context().run, _handle, record))
        return False

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
            del call  # Release the record now, instead of keeping it until the next one.


def _handle(record: logging.LogRecord) -> None:
    try:
        logging.getLogger(record.name).handle(record)
    except Exception:
        traceback.print_exc()
