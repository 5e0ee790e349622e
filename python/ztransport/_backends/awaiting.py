"""Finds the asyncio tasks that wait for a task.

asyncio keeps no parents, so this follows done callbacks. Those of ``await``, ``gather``,
``shield``, ``wait`` and ``wait_for`` refer to the future that waits, and a task group's to itself.
Inherited context variables would not do, because a task that nobody awaits has them too.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator


def with_awaiters(
    task: asyncio.Future[Any], *, only_blocked: bool = False
) -> Iterator[asyncio.Future[Any]]:
    """Yield ``task``, and then the tasks and futures that wait for it, the nearest first.

    With ``only_blocked``, a task group counts only once its block has ended.
    """
    found: list[asyncio.Future[Any]] = [task]
    for future in found:  # The list grows meanwhile.
        yield future
        for callback, _ in getattr(future, "_callbacks", None) or ():
            for referent in _referents(callback):
                is_followed = not only_blocked or getattr(referent, "_exiting", False)
                other = _task_of_group(referent) if is_followed else referent
                if isinstance(other, asyncio.Future) and other not in found:
                    found.append(other)


def _referents(callback: object) -> Iterator[object]:
    """Yield what a bound method, a `functools.partial` or a closure holds."""
    yield getattr(callback, "__self__", None)
    yield from getattr(callback, "args", ())
    for cell in getattr(callback, "__closure__", None) or ():
        with suppress(ValueError):  # The cell is empty.
            yield cell.cell_contents


def _task_of_group(referent: object) -> object:
    """Return the task that has entered a task group of asyncio or AnyIO; else ``referent``."""
    anyio_task = getattr(getattr(referent, "cancel_scope", None), "_host_task", None)
    return anyio_task or getattr(referent, "_parent_task", referent)
