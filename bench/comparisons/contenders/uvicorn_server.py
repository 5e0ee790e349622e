"""uvicorn with httptools on aiofastnet and uvloop: a bare ASGI application, without a framework."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import uvicorn

from comparisons.contenders import http, waiting
from comparisons.contenders.aiofastnet_uvloop import run
from comparisons.contenders.protocol import Config

drive = http.drive


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""
    run(_serve(config, ready))


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    class Server(uvicorn.Server):
        async def main_loop(self) -> None:
            ready(self.servers[0].sockets[0].getsockname()[1])
            await super().main_loop()

    database = waiting.AsyncioDatabase()
    context = config.server_context()
    settings = uvicorn.Config(
        _application(http.routes(database)),
        config.host,
        port=0,
        http="httptools",
        ws="none",
        lifespan="off",
        log_level="warning",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        date_header=False,
        timeout_keep_alive=http.KEEP_ALIVE_S,
        ssl_context_factory=None if context is None else lambda *_: context,
    )
    await asyncio.gather(Server(settings).serve(), database.serve())


def _application(routes: Mapping[str, waiting.Handler]) -> Callable[..., Awaitable[None]]:
    async def application(scope: Any, receive: Any, send: Any) -> None:
        event = await receive()
        body = event.get("body", b"")
        while event.get("more_body"):
            event = await receive()
            body += event.get("body", b"")
        reply = await routes[scope["path"]](body)
        headers = [(b"content-length", b"%d" % len(reply))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": reply})

    return application
