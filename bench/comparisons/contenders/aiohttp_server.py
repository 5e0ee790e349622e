"""An aiohttp application on aiofastnet and uvloop, without an access log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aiohttp import web

from comparisons.contenders import http, waiting
from comparisons.contenders.aiofastnet_uvloop import run
from comparisons.contenders.protocol import Config

drive = http.drive


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""
    run(_serve(config, ready))


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    database = waiting.AsyncioDatabase()
    application = web.Application()
    for path, handler in http.routes(database).items():
        application.router.add_post(path, _view(handler))
    runner = web.AppRunner(application, access_log=None, keepalive_timeout=http.KEEP_ALIVE_S)
    await runner.setup()
    await web.TCPSite(runner, config.host, 0, ssl_context=config.server_context()).start()
    ready(runner.addresses[0][1])
    await database.serve()


def _view(handler: waiting.Handler) -> Callable[[web.Request], Awaitable[web.Response]]:
    async def view(request: web.Request) -> web.Response:
        return web.Response(body=await handler(await request.read()))

    return view
