"""An exit handler for the forked children of `multiprocessing`, which skip those of `atexit`."""

from __future__ import annotations

import sys
import threading
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

PRIORITY: Final = -1_000
"""The exit priority of our `multiprocessing` finalizer. It is low so that it runs last, as other
finalizers may still send messages.
"""

_finalizers: dict[Callable[[], None], Any] = {}


def call_at_child_exit(function: Callable[[], None]) -> None:
    """If this process is a forked `multiprocessing` child, call a function when it exits.

    The function runs after the last non-daemon thread has ended.
    """
    if (util := sys.modules.get("multiprocessing.util")) is None:
        return

    def register(function: Callable[[], None]) -> None:
        # A child registers for its parent and for itself. Keep one finalizer, because two would
        # each start a thread that waits for the other's.
        if function in _finalizers:
            _finalizers[function].cancel()
        _finalizers[function] = util.Finalize(None, _finalize, (function,), exitpriority=PRIORITY)

    register(function)
    # Register again after a fork: a fork server's child clears its finalizers after it has imported
    # the main module.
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
        thread
        for thread in threading.enumerate()
        if thread.is_alive() and not (thread.daemon or thread in own)
    ]
