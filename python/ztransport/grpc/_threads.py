"""The way between an event loop and the threads of synchronous servicers."""

from __future__ import annotations

import asyncio
import contextvars
import functools
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

import sniffio

from ztransport._backends.threads import result_in

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from concurrent.futures import Executor, Future

Result = TypeVar("Result")

THREADS: Final = 64
"""Synchronous servicers that run at once in a process, unless a thread pool is given."""


@functools.cache
def _shared_pool() -> Executor:
    return ThreadPoolExecutor(THREADS, thread_name_prefix="ztransport-grpc")


class Portal(ABC):
    """Belongs to the event loop in which it was made."""

    async def in_thread(
        self, pool: Executor | None, function: Callable[..., Result], *arguments: Any
    ) -> Result:
        """Run a function in the pool. If cancelled, one that has started goes on unobserved."""
        context = contextvars.copy_context()
        context.run(sniffio.current_async_library_cvar.set, None)
        future = (pool or _shared_pool()).submit(context.run, function, *arguments)
        try:
            await self._wait(future)
        finally:
            future.cancel()
        return result_in(context, future)

    def call(self, function: Callable[[], Result]) -> Result:
        """From a thread: call a function in the loop."""

        async def call() -> Result:
            return function()

        return self.run(call)

    @abstractmethod
    def run(self, function: Callable[..., Coroutine[Any, Any, Result]], *arguments: Any) -> Result:
        """From a thread: run a coroutine in a task of its own, and wait for it."""

    @abstractmethod
    async def _wait(self, future: Future[Any]) -> None:
        """Wait until the future is done."""


class _AsyncioPortal(Portal):
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()

    def run(self, function: Callable[..., Coroutine[Any, Any, Result]], *arguments: Any) -> Result:
        if self._loop.is_closed():
            raise RuntimeError("the event loop has ended")
        return asyncio.run_coroutine_threadsafe(function(*arguments), self._loop).result()

    async def _wait(self, future: Future[Any]) -> None:
        done = asyncio.Event()
        future.add_done_callback(lambda _: _notify(self._loop.call_soon_threadsafe, done.set))
        await done.wait()


class _TrioPortal(Portal):
    def __init__(self) -> None:
        import trio

        self._trio, self._token = trio, trio.lowlevel.current_trio_token()

    def run(self, function: Callable[..., Coroutine[Any, Any, Result]], *arguments: Any) -> Result:
        return self._trio.from_thread.run(function, *arguments, trio_token=self._token)

    async def _wait(self, future: Future[Any]) -> None:
        done = self._trio.Event()
        future.add_done_callback(lambda _: _notify(self._token.run_sync_soon, done.set))
        await done.wait()


def _notify(soon: Callable[[Callable[[], None]], object], wake: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # The loop has ended, so nobody waits.
        soon(wake)


def portal() -> Portal:
    """Return a portal into the running loop."""
    return _TrioPortal() if sniffio.current_async_library() == "trio" else _AsyncioPortal()
