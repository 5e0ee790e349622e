"""Detects the running event loop, and defines the interface of its backend."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from sniffio import AsyncLibraryNotFoundError, current_async_library

from ztransport._errors import NotSupported

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Coroutine
    from contextlib import AbstractAsyncContextManager, AbstractContextManager

    from ztransport._log import Log
    from ztransport._ztransport import Engine, Waiter, Worker
    from ztransport.config import IdleStrategy

Loaded = TypeVar("Loaded")


class Loop(Protocol):
    """The engine of a running loop and the tasks that serve it, shared by all nodes there."""

    engine: Engine
    log: Log

    is_broken: bool
    """Whether nothing drives the engine any more, so that nothing can be waited for."""

    def current_worker(self) -> Worker | None:
        """Return the worker of the running task, if that belongs to the pool."""

    def block(
        self, task: Callable[[], Coroutine[Any, Any, None]] | None
    ) -> AbstractContextManager[None]:
        """Guard the block of a node, and run a task for as long as it lasts."""

    def begin(self, task: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task that ends with the last node."""


class Loader(Protocol):
    """Runs blocking calls in a thread, one at a time. A hung call does not block exit."""

    async def run(self, load: Callable[[], Loaded]) -> Loaded:
        """Return what ``load`` returns. Cancelled, it goes on, and its result is dropped."""


class Background(Protocol):
    """Tasks, one timer and one socket, until it is closed.

    What a task or a callback raises is handed to the function it was made with.
    """

    async def open(
        self, due: Callable[[], None], source: socket.socket, readable: Callable[[], None]
    ) -> None:
        """Call ``due`` when the timer ends, and ``readable`` when the socket can be read."""

    async def close(self) -> None:
        """Cancel the tasks and wait for their end, whatever is cancelled around."""

    def start(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Start a task."""

    def arm(self, seconds: float | None) -> None:
        """Let the timer end in so many seconds; none stops it."""

    async def resolve(self, host: str, port: int, family: int) -> list[Any]:
        """Look up a name's addresses of one family. Raises what the resolver raises."""


class Driver(Protocol):
    """The operations that differ between event loops. Awaiting a `Waiter` works on all."""

    def Loader(self) -> Loader:  # noqa: N802
        """Make what loads files."""

    def Background(self, failed: Callable[[Exception], None], /) -> Background:  # noqa: N802
        """Make work beside the block that begins it."""

    def serving(self, idle: IdleStrategy | None, /) -> AbstractAsyncContextManager[Loop]:
        """Serve the engine of the running loop at least for the time of the block."""

    def is_real_time(self) -> bool:
        """Whether the loop's time is that of the world, and not a test's."""

    def now(self) -> float:
        """Return the loop's time in seconds."""

    async def sleep(self, seconds: float, /) -> None:
        """Let other tasks run for so long."""

    async def run_copies(self, task: Callable[[], Coroutine[Any, Any, None]], count: int) -> None:
        """Run ``count`` copies of a task side by side until all have ended."""

    async def wait_bounded(self, waiter: Waiter, seconds: float, /, *, shield: bool) -> bool:
        """Wait for at most ``seconds``; return whether the waiter was resumed.

        With ``shield`` it waits on when this task is cancelled.
        """

    async def raise_if_cancelled(self) -> None:
        """Raise a cancellation that is due, so that it takes precedence over an error of ours."""

    def deferring_cancellation(self) -> AbstractContextManager[None]:
        """Let a cancellation end only the block, if the loop will raise it again later."""

    async def look_up(self, host: str, port: int, /) -> list[Any]:
        """Return the addresses of a name as `socket.getaddrinfo` does, without blocking."""


def running() -> Driver:
    """Return the driver of the running loop. Raises `NotSupported` if there is none."""
    try:
        library = current_async_library()
    except AsyncLibraryNotFoundError:
        library = "no event loop"
    if library == "trio":
        from ztransport._backends import trio as _trio

        return _trio
    if library == "asyncio":
        from ztransport._backends import asyncio as _asyncio

        return _asyncio
    text = "a node needs a running loop of asyncio or Trio: open it in an `async def`"
    raise NotSupported(f"{text}. Found {library}")
