"""Supports ``await open_node(…)`` under asyncio, where a task keeps the node's block open."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Generic, TypeVar

import sniffio

from ztransport._errors import NotSupported

Held = TypeVar("Held")

_tasks: set[asyncio.Task[None]] = set()
"""Strong references to the owner tasks, which asyncio holds only weakly.

A node must keep serving even if the program no longer refers to it.
"""


class Owner(Generic[Held]):
    """A task that keeps an ``async with`` block open until it is released or cancelled."""

    def __init__(self, block: AbstractAsyncContextManager[Held]) -> None:
        self._entered: asyncio.Future[Held] = asyncio.get_running_loop().create_future()
        self._released = asyncio.Event()
        self._task = asyncio.create_task(self._hold(block))
        _tasks.add(self._task)
        self._task.add_done_callback(_tasks.discard)

    async def _hold(self, block: AbstractAsyncContextManager[Held]) -> None:
        async with block as held:
            self._entered.set_result(held)
            await self._released.wait()

    async def entered(self) -> Held:
        """Wait until the block is entered; return its value, or raise the error from entering."""
        either: list[asyncio.Future[Any]] = [self._entered, self._task]
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self._task.cancel()
            await asyncio.wait([self._task])
            raise
        if self._task.done():
            self._task.result()
        return self._entered.result()

    async def release(self) -> None:
        """Exit the block and wait until that is complete. Cancelling does not stop the exit."""
        self._released.set()
        await asyncio.wait([self._task])
        if not self._task.cancelled():
            self._task.result()


class Openable(Generic[Held]):
    """An ``async with`` block that, under asyncio, can be awaited instead."""

    def __init__(
        self,
        block: AbstractAsyncContextManager[Held],
        adopt: Callable[[Held, Owner[Held]], Held],
    ) -> None:
        self._block = block
        self._adopt = adopt

    async def __aenter__(self) -> Held:
        """Enter the block."""
        return await self._block.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        """Leave the block."""
        return await self._block.__aexit__(kind, error, traceback)

    def __await__(self) -> Generator[Any, Any, Held]:
        """Enter the block in a task of its own."""
        return self._owned().__await__()

    async def _owned(self) -> Held:
        if sniffio.current_async_library() != "asyncio":
            text = "only asyncio can await open_node, because a Trio task needs a parent"
            raise NotSupported(f"{text}: use `async with`, in a task of your nursery if need be")
        owner = Owner(self._block)
        return self._adopt(await owner.entered(), owner)
