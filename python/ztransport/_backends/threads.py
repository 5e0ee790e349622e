"""Brings the outcome and context variables of a handler's thread back to the calling task."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import sniffio

if TYPE_CHECKING:
    from concurrent.futures import Future
    from contextvars import Context

Result = TypeVar("Result")


def result_in(context: Context, outcome: Future[Result]) -> Result:
    """Return or raise the outcome of a call that a thread ran in a copy of this task's context.

    On failure, the task takes over the context variables that the thread has set, so that the log
    record of the failure has them.
    """
    try:
        return outcome.result()
    except BaseException:
        adopt(context)
        raise
    finally:
        # Break a cycle: the exception's traceback holds this frame, and the future holds the
        # exception.
        del outcome


def adopt(context: Context) -> None:
    """Copy the variables of a thread's context into the running task's."""
    for variable, value in context.items():
        if variable is not sniffio.current_async_library_cvar:
            variable.set(value)
