"""Sending under flow control: blocked tasks proceed in the order in which they began to wait."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ztransport._backends import base
from ztransport._ztransport import Waiter

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport._ztransport import Engine, Ticket


async def pause_if_due(engine: Engine) -> None:
    """Yield to the event loop if this task has used up its time slice.

    Otherwise a task whose calls never need to wait would starve all others.
    """
    if (pause := engine.pause_if_due()) is not None:
        await pause


async def before_failing(engine: Engine) -> None:
    """Raise a pending cancellation before a failed call raises its own error.

    The deadline of an enclosing Trio cancel scope is sent with a request. If the process is paused,
    the request's timeout can arrive before Trio has checked the scope, but the caller should see
    the cancellation.

    A call that has awaited an asyncio future needs none of this. It has yielded, and asyncio has
    raised any cancellation there.
    """
    await base.running().raise_if_cancelled()
    await pause_if_due(engine)


async def wait_in_queue(
    ticket: Ticket, attempt: Callable[[], bool | None], timeout: float | None = None
) -> None:
    """Wait in line with other blocked senders, and stay first until ``attempt`` returns `True`."""
    deadline = 0.0 if timeout is None else base.running().now() + timeout
    try:
        while True:
            waiter = ticket.wait()
            if not isinstance(waiter, Waiter):
                if waiter is not None:
                    await waiter
                if attempt():
                    return
            elif timeout is None:
                await waiter
            else:
                driver = base.running()
                if not await driver.wait_bounded(waiter, deadline - driver.now(), shield=False):
                    raise ticket.timed_out(timeout)
    finally:
        ticket.release()
