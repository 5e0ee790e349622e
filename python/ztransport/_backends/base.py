"""Detects the running event loop, and defines the interface of its backend."""

from __future__ import annotations

import functools
import sys
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from sniffio import AsyncLibraryNotFoundError, current_async_library

from ztransport._errors import NO_CURRENT_TASK, NotSupported

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Coroutine
    from contextlib import AbstractAsyncContextManager, AbstractContextManager

    from ztransport._base.log import Log
    from ztransport._ztransport import Engine, Waiter, Worker
    from ztransport.config import IdleStrategy

Loaded = TypeVar("Loaded")


class Loop(Protocol):
    """The engine of a running loop and the tasks that serve it, shared by all nodes there."""

    engine: Engine
    log: Log

    is_broken: bool
    """Whether the event loop has stopped running the engine, so that waiting for the engine would
    never end.
    """

    def current_worker(self) -> Worker | None:
        """Return the current task's handle in the pool of handler tasks, if it is in that pool."""

    def waiting_worker(self) -> Worker | None:
        """Like `current_worker`, but also for a handler that waits for the current task."""

    def block(self) -> AbstractContextManager[None]:
        """Wrap a node's ``async with`` block."""

    def running(
        self, task: Callable[[], Coroutine[Any, Any, None]]
    ) -> AbstractContextManager[None]:
        """Run ``task`` in the background during a ``with`` block."""

    def begin(self, task: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a background task, which is cancelled when the last node closes."""


class Loader(Protocol):
    """Runs blocking calls in a thread, one at a time. A hung call does not block exit."""

    async def run(self, load: Callable[[], Loaded]) -> Loaded:
        """Call ``load`` in a thread. If cancelled, it still runs, and its result is dropped."""


class Background(Protocol):
    """Runs background tasks, one timer and one socket reader, until it is closed.

    Exceptions from a task or a callback are passed to the ``failed`` function given to
    `Driver.Background`.
    """

    async def open(
        self, due: Callable[[], None], source: socket.socket, readable: Callable[[], None]
    ) -> None:
        """Call ``due`` when the timer expires, and ``readable`` when the socket has data."""

    async def close(self) -> None:
        """Cancel the tasks and wait for them to end, even if this task is cancelled."""

    def start(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Start a task."""

    def arm(self, seconds: float | None) -> None:
        """Set the timer to expire in ``seconds``; `None` stops it."""

    async def resolve(self, host: str, port: int, family: int) -> list[Any]:
        """Resolve a host name to its UDP addresses of one family. Resolver errors propagate."""


class Driver(Protocol):
    """The operations that differ between event loops. Awaiting a `Waiter` works on all."""

    @property
    def Cancelled(self) -> type[BaseException]:  # noqa: N802
        """The exception that a cancelled task gets."""

    def current_task(self) -> object:
        """Return the task that is running."""

    def task_getter(self) -> Callable[[], object]:
        """Return a faster `current_task`, which works only for the running loop."""

    def has_ended(self, task: Any, /) -> bool:
        """Whether a task has returned or raised."""

    def blocked_tasks(self) -> list[object]:
        """Return the current task, and those that can do nothing but wait for its end."""

    def Loader(self) -> Loader:  # noqa: N802
        """Create a runner for blocking calls, such as loading TLS files."""

    def Background(self, failed: Callable[[Exception], None], /) -> Background:  # noqa: N802
        """Create a group of background tasks, whose exceptions are passed to ``failed``."""

    def serving(self, idle: IdleStrategy | None, /) -> AbstractAsyncContextManager[Loop]:
        """Keep the running loop's engine alive and driven, at least during the block."""

    def is_real_time(self) -> bool:
        """Whether the loop runs on a real clock rather than a test's mock clock."""

    def now(self) -> float:
        """Return the loop's time in seconds."""

    async def sleep(self, seconds: float, /) -> None:
        """Suspend the current task for ``seconds``."""

    async def wait_in_thread(self, wait: Callable[[], None], name: str, /) -> None:
        """Call ``wait`` in a new daemon thread. If cancelled, it still runs."""

    async def run_copies(self, task: Callable[[], Coroutine[Any, Any, None]], count: int) -> None:
        """Run ``count`` copies of a task concurrently until all have ended."""

    async def wait_bounded(self, waiter: Waiter, seconds: float, /, *, shield: bool) -> bool:
        """Wait for at most ``seconds``; return whether the waiter was resumed.

        With ``shield``, it keeps waiting even if this task is cancelled.
        """

    async def raise_if_cancelled(self) -> None:
        """Raise a pending cancellation, so that it takes precedence over a call's own error."""

    def deferring_cancellation(self) -> AbstractContextManager[None]:
        """Suppress a cancellation inside the block, if the loop will raise it again later."""

    async def look_up(self, host: str, port: int, /) -> list[Any]:
        """Return the addresses of a name as `socket.getaddrinfo` does, without blocking."""


@functools.cache  # An import statement takes a microsecond each time, and every error needs this.
def _driver_of(library: str) -> Driver:
    if library == "trio":
        from ztransport._backends import trio as _trio

        return _trio
    from ztransport._backends import asyncio as _asyncio

    return _asyncio


def running() -> Driver:
    """Return the driver of the running loop. Raises `NotSupported` if there is none."""
    try:
        library = current_async_library()
    except AsyncLibraryNotFoundError:
        library = "no event loop"
    if library in {"trio", "asyncio"}:
        return _driver_of(library)
    text = "a node needs a running loop of asyncio or Trio: open it in an `async def`"
    if (asyncio := sys.modules.get("asyncio")) and asyncio._get_running_loop() is not None:
        raise NotSupported(f"{text}. {NO_CURRENT_TASK}")
    raise NotSupported(f"{text}. Found {library}")
