"""The handlers that wait, which ztransport and its rivals both run, and the database they query."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from comparisons.contenders.protocol import (
    ALL_WORKS,
    QUERY,
    QUERY_CONTEXT,
    TIMER,
    WAKE_ASYNC,
    WAKE_TIMER,
)

Handler = Callable[[Any], Awaitable[bytes]]
REPLY = bytes(ALL_WORKS[QUERY].payload_bytes)
TIMER_S = 0.001
REQUEST_ID: ContextVar[int] = ContextVar("request_id")


def handlers(
    query: Callable[[], Awaitable[object]], sleep: Callable[[float], Awaitable[object]]
) -> dict[str, Handler]:
    """Return the handler of each workload, built on one event loop's ways to wait."""

    async def ask(_request: object) -> bytes:
        await query()
        return REPLY

    async def ask_in_context(request: object) -> bytes:
        REQUEST_ID.set(id(request))
        await query()
        return REPLY

    async def pause(_request: object) -> bytes:
        await sleep(TIMER_S)
        return REPLY

    return {QUERY: ask, QUERY_CONTEXT: ask_in_context, TIMER: pause}


def of_rivals(
    query: Callable[[], Awaitable[object]], sleep: Callable[[float], Awaitable[object]]
) -> dict[str, Handler]:
    """Return `handlers`, and those that echo. They get bytes, where ztransport's get a message."""

    async def echo(payload: bytes) -> bytes:
        return payload

    async def echo_later(payload: bytes) -> bytes:
        await sleep(TIMER_S)
        return payload

    return handlers(query, sleep) | {WAKE_ASYNC: echo, WAKE_TIMER: echo_later}


class AsyncioDatabase:
    """The least that a database driver does: queries wait until its socket becomes readable."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._near, self._far = socket.socketpair()
        self._pending: list[asyncio.Future[None]] = []

    def query(self) -> Awaitable[None]:
        """Begin a query. Those of one loop iteration share a write."""
        if not self._pending:
            self._near.send(b".")
        self._pending.append(result := self._loop.create_future())
        return result

    async def serve(self) -> None:
        """Complete queries until cancelled."""
        with self._near, self._far:
            self._loop.add_reader(self._far, self._complete)
            try:
                await self._loop.create_future()
            finally:
                self._loop.remove_reader(self._far)

    def _complete(self) -> None:
        self._far.recv(1)
        for result in self._pending:
            if not result.done():
                result.set_result(None)
        self._pending.clear()
