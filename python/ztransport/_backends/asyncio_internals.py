"""Tests the private parts of asyncio and AnyIO that are read in safe mode too."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from ztransport._backends.awaiting import with_awaiters
from ztransport._backends.safe_mode import UNKNOWN_WAITS, warn_of_failed_self_test


def executor_threads(loop: asyncio.AbstractEventLoop) -> int:
    """Return the size of the loop's default executor, or 0 if it has none."""
    return getattr(getattr(loop, "_default_executor", None), "_max_workers", 0)


def anyio_scope_class() -> Any:
    """Return AnyIO's cancel scope, if a program has loaded it. Importing would block the loop."""
    return getattr(sys.modules.get("anyio._backends._asyncio"), "CancelScope", None)


def run_self_tests(loop: asyncio.AbstractEventLoop) -> None:
    """Warn of each private part that has changed."""
    if not _shows_awaiters(loop):
        warn_of_failed_self_test("asyncio", UNKNOWN_WAITS)
    if (scope := anyio_scope_class()) and not hasattr(scope(), "_host_task"):
        warn_of_failed_self_test("AnyIO", UNKNOWN_WAITS)
    if not _shows_executor(loop):
        warn_of_failed_self_test("asyncio", "a larger executor allows no more name lookups")


def _shows_awaiters(loop: asyncio.AbstractEventLoop) -> bool:
    future, waiting, group = loop.create_future(), loop.create_future(), asyncio.TaskGroup()
    future.add_done_callback(waiting.set_result)
    is_group_known = hasattr(group, "_exiting") and hasattr(group, "_parent_task")
    return is_group_known and waiting in with_awaiters(future)


def _shows_executor(loop: asyncio.AbstractEventLoop) -> bool:
    if not isinstance(loop, asyncio.BaseEventLoop):
        return True
    return getattr(loop, "_default_executor", False) is None or executor_threads(loop) > 0
