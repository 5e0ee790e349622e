"""Lets an asyncio program keep a block open that needs Trio."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, TypeVar

import trio

Value = TypeVar("Value")


@asynccontextmanager
async def in_trio_thread(manager: AbstractAsyncContextManager[Value]) -> AsyncIterator[Value]:
    """Enter and exit a context manager in a new thread's Trio loop, and raise its errors here."""
    entered: Future[Value] = Future()
    exited: Future[None] = Future()
    may_exit = threading.Event()

    async def hold() -> None:
        async with manager as value:
            entered.set_result(value)
            await trio.to_thread.run_sync(may_exit.wait, abandon_on_cancel=True)

    def run() -> None:
        try:
            trio.run(hold)
        except BaseException as error:
            exited.set_exception(error)
        else:
            exited.set_result(None)

    entering = asyncio.wrap_future(entered)
    exiting = asyncio.wrap_future(exited)
    # The context is empty, because an inherited one could say that the thread runs asyncio.
    threading.Thread(target=contextvars.Context().run, args=[run], name="trio", daemon=True).start()
    try:
        either: list[asyncio.Future[Any]] = [entering, exiting]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if entered.done():
            yield entered.result()
    finally:
        may_exit.set()
        await asyncio.shield(exiting)
