"""What the HTTP servers share: their paths, and their client.

The client is pyreqwest, which needs less CPU time for a request than aiohttp, aiosonic or httpx.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import uvloop
from pyreqwest.client import ClientBuilder
from pyreqwest.http import Url

from comparisons.contenders import awaiting, waiting, waking
from comparisons.contenders.protocol import ALL_WORKS, WAKING, Config, Sample

KEEP_ALIVE_S = 3_600
"""How long a server keeps an idle connection. It outlasts the other transports' turns."""


def routes(database: waiting.AsyncioDatabase) -> dict[str, waiting.Handler]:
    """Return the handler of each path."""
    handlers = waiting.of_rivals(database.query, asyncio.sleep)
    return {_path(work): handler for work, handler in handlers.items()}


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    return uvloop.run(_drive(config))


def _path(work: str) -> str:
    return f"/{ALL_WORKS[work].subject}"


async def _drive(config: Config) -> Sample:
    scheme = "http" if config.trust_path is None else "https"
    url = Url(f"{scheme}://{config.host}:{config.port}{_path(config.work)}")
    async with AsyncExitStack() as clients:

        async def connect() -> waking.Call:
            return partial(_post, await clients.enter_async_context(_client(config)), url)

        if config.work in WAKING:
            return await waking.measure(config, connect)
        return await awaiting.measure_calls(config, await connect())


def _client(config: Config) -> Any:
    """Build a pool that opens a connection for each request in flight, and keeps it."""
    builder = ClientBuilder().no_proxy().http1_only().pool_idle_timeout(None).error_for_status()
    if config.trust_path is not None:
        builder = builder.add_root_certificate_pem(Path(config.trust_path).read_bytes())
    return builder.build()


async def _post(client: Any, url: Url, payload: bytes) -> object:
    response = await client.post(url).body_bytes(payload).build().send()
    return await response.bytes()
