"""picows, a WebSocket library, on uvloop. Replies come in order, so calls need no ids."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import picows
import uvloop

from comparisons.contenders import awaiting, waking
from comparisons.contenders.frames import Tally
from comparisons.contenders.protocol import EVERY_WORK, SPREAD, WAKE, Config, Sample, measure_sends

BINARY = picows.WSMsgType.BINARY


class Server(picows.WSListener):  # type: ignore[misc]
    """One accepted connection, which sends its handler's result as the reply."""

    def __init__(self, handler: Callable[[bytes], bytes | None]) -> None:
        self._handler = handler

    def on_ws_frame(self, transport: Any, frame: Any) -> None:
        if (reply := self._handler(frame.get_payload_as_bytes())) is not None:
            transport.send(BINARY, reply)


class _Echo(picows.WSListener):  # type: ignore[misc]
    """One accepted connection, which replies straight from the read buffer."""

    def on_ws_frame(self, transport: Any, frame: Any) -> None:
        transport.send(BINARY, frame.get_payload_as_memoryview())


class Client(picows.WSListener):  # type: ignore[misc]
    """One client connection, for calls or one-way messages."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiters: deque[asyncio.Future[bytes]] = deque()
        self._writable: asyncio.Future[None] | None = None

    def on_ws_connected(self, transport: Any) -> None:
        self.transport = transport

    def on_ws_frame(self, _transport: Any, frame: Any) -> None:
        self._waiters.popleft().set_result(frame.get_payload_as_bytes())

    def pause_writing(self) -> None:
        self._writable = self._loop.create_future()

    def resume_writing(self) -> None:
        if self._writable is not None:
            self._writable.set_result(None)
        self._writable = None

    async def call(self, payload: bytes) -> bytes:
        waiter = self._loop.create_future()
        self._waiters.append(waiter)
        self.transport.send(BINARY, payload)
        reply: bytes = await waiter
        return reply

    async def send(self, payload: bytes) -> None:
        self.transport.send(BINARY, payload)
        if self._writable is not None:
            await self._writable


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""
    uvloop.run(_serve(config, ready))


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    return uvloop.run(_drive(config))


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    tally = Tally()
    listeners: dict[bytes, Any] = {
        b"/echo": _Echo,
        b"/count": partial(Server, tally.reply),
        b"/each": partial(Server, tally.take),
    }
    server = await picows.ws_create_server(
        lambda request: listeners[request.path](), config.host, 0, ssl=config.server_context()
    )
    ready(server.sockets[0].getsockname()[1])
    await server.serve_forever()


async def _drive(config: Config) -> Sample:
    context, clients = config.client_context(), []

    async def connect(path: str) -> Any:
        url = f"{'ws' if context is None else 'wss'}://{config.host}:{config.port}/{path}"
        clients.append((await picows.ws_connect(Client, url, ssl_context=context))[1])
        return clients[-1]

    async def connect_caller() -> Any:
        return (await connect("echo")).call

    try:
        if config.work == WAKE:
            return await waking.measure(config, connect_caller)
        if config.work == SPREAD:
            calls = [await connect_caller() for _ in range(EVERY_WORK[SPREAD].callers)]
            return await awaiting.measure_callers(config, calls)
        if EVERY_WORK[config.work].callers:
            return await awaiting.measure_calls(config, await connect_caller())
        count = partial((await connect("count")).call, b"")
        return await measure_sends(config, (await connect("each")).send, count)
    finally:
        for client in clients:
            client.transport.disconnect(graceful=False)
            await asyncio.sleep(0)
