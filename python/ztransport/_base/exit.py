"""Calls functions at interpreter exit, after all `atexit` handlers.

Handlers that were registered before this package was imported, such as `logging.shutdown`, run
after its own. They may still use a node, or wait for a thread that does.
"""

from __future__ import annotations

import atexit
from contextlib import ExitStack
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

_functions = ExitStack()


def after_exit_handlers(function: Callable[[], object]) -> None:
    """Call a function after the exit handlers, and before those that were passed here earlier."""
    _functions.callback(function)


class _Handler:
    """An exit handler that acts when it is released.

    `atexit` releases its handlers once all of them have run, while daemon threads still run too.
    """

    _has_run = False

    def __call__(self) -> None:
        self._has_run = True

    def __del__(self) -> None:
        # A forked child of `multiprocessing` may also release them as it starts, without a call.
        if self._has_run:
            _functions.close()


atexit.register(_Handler())
