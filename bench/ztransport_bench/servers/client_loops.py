"""Gives the user's client tasks, input and a precise timer, under Trio or asyncio."""

from __future__ import annotations

import asyncio
import ctypes
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import trio

Start = Callable[..., None]
"""Starts an async function, with its arguments, in a task."""

CANCEL_S_MAX = 5.0
"""Cancelled tasks ignore their cancellation if none of them ends for this long."""
_TFD_TIMER_ABSTIME = 1


def tasks(on_ignored: Callable[[], None]) -> AbstractAsyncContextManager[Start]:
    """Open a group of tasks. Those that still run at its end are cancelled.

    If they ignore that, the group can never end, so `on_ignored` must end the process.
    """
    return _asyncio_tasks(on_ignored) if asyncio._get_running_loop() else _trio_tasks(on_ignored)


@asynccontextmanager
async def _trio_tasks(on_ignored: Callable[[], None]) -> AsyncIterator[Start]:
    async with trio.open_nursery() as nursery:
        try:
            yield nursery.start_soon
        finally:
            nursery.cancel_scope.cancel()
            if nursery.child_tasks:  # No cancel scope applies to a system task.
                trio.lowlevel.spawn_system_task(
                    _watch_cancelled, lambda: len(nursery.child_tasks), trio.sleep, on_ignored
                )


@asynccontextmanager
async def _asyncio_tasks(on_ignored: Callable[[], None]) -> AsyncIterator[Start]:
    running = set[asyncio.Task[None]]()

    def start(function: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
        task = group.create_task(function(*arguments))
        running.add(task)
        task.add_done_callback(running.discard)

    async with asyncio.TaskGroup() as group:
        try:
            yield start
        finally:
            for task in running:
                task.cancel()
            if running:  # The timer of its sleep keeps the watching task alive.
                watch = _watch_cancelled(running.__len__, asyncio.sleep, on_ignored)
                asyncio.create_task(watch)  # noqa: RUF006


async def _watch_cancelled(
    count_running: Callable[[], int],
    sleep: Callable[[float], Awaitable[None]],
    on_ignored: Callable[[], None],
) -> None:
    while running := count_running():
        await sleep(CANCEL_S_MAX)
        if count_running() == running:
            on_ignored()


async def readable(descriptor: int) -> None:
    """Wait until a file descriptor has input."""
    loop = asyncio._get_running_loop()
    if not loop:
        await trio.lowlevel.wait_readable(descriptor)
        return
    has_input = asyncio.Event()
    loop.add_reader(descriptor, has_input.set)
    try:
        await has_input.wait()
    finally:
        loop.remove_reader(descriptor)


class Timer:
    """A timerfd, for one task. The event loops round their own timers up to a millisecond."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)  # `os` has these calls only from Python 3.13 on.
        flags = os.O_NONBLOCK | os.O_CLOEXEC
        self._descriptor: int = self._libc.timerfd_create(time.CLOCK_MONOTONIC, flags)
        self._setting = (ctypes.c_long * 4)()  # struct itimerspec

    async def until(self, at_ns: int) -> None:
        """Wait until this time of `time.monotonic_ns`. Other tasks run even if it has passed."""
        self._set(at_ns)
        await readable(self._descriptor)

    def expire(self) -> None:
        """End the current wait."""
        self._set(1)

    def _set(self, at_ns: int) -> None:
        self._setting[2], self._setting[3] = divmod(at_ns, 10**9)
        self._libc.timerfd_settime(self._descriptor, _TFD_TIMER_ABSTIME, self._setting, None)
