"""An exit handler for the forked children of `multiprocessing`, which skip those of `atexit`."""

from __future__ import annotations

import sys
import threading
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

PRIORITY: Final = -1_000
"""Finalizers with a higher priority run first, and may still send."""


def call_at_child_exit(function: Callable[[], None]) -> None:
    """Call a function after the last non-daemon thread, if this process is such a child."""
    if (util := sys.modules.get("multiprocessing.util")) is None:
        return

    def register(function: Callable[[], None]) -> None:
        util.Finalize(None, _finalize, (function,), exitpriority=PRIORITY)

    register(function)
    # A fork server's child imports the main module, and only then clears its finalizers.
    util.register_after_fork(function, register)


def _finalize(function: Callable[[], None]) -> None:
    import multiprocessing

    is_child = multiprocessing.parent_process() is not None
    if not is_child or multiprocessing.get_start_method(allow_none=True) == "spawn":
        return
    if _other_threads():
        # Before Python 3.12.4, a child runs its finalizers before it waits for its threads.
        threading.Thread(target=_after_threads, args=(function,), name="ztransport-exit").start()
    else:
        function()


def _after_threads(function: Callable[[], None]) -> None:
    while threads := _other_threads():
        threads[0].join()
    function()


def _other_threads() -> list[threading.Thread]:
    own = (threading.main_thread(), threading.current_thread())
    return [
        one for one in threading.enumerate() if one.is_alive() and not (one.daemon or one in own)
    ]
