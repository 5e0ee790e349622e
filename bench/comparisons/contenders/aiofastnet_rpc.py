"""The rival with equal work: the server of `_rpc` on aiofastnet and uvloop."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from functools import partial

from comparisons.contenders import rpc, waiting, waking
from comparisons.contenders.aiofastnet_uvloop import run
from comparisons.contenders.asyncio_protocol import open_client
from comparisons.contenders.protocol import (
    ALL_WORKS,
    WAKING,
    WITH_TASKS,
    Config,
    Sample,
    measure_calls,
    negotiated_by_ssl,
)
from comparisons.windows import repeat

TIMEOUT_MS = 5_000
"""The timeout of each request, which is ztransport's default."""


class Client(rpc.Framed):
    """A connection with one batch of a workload's requests in flight. Only servers are compared."""

    def __init__(self, work: str) -> None:
        self._subject = WITH_TASKS.index(work)
        self._batch = ALL_WORKS[work].batch or 1
        self._identities = itertools.count()
        self._statuses: list[int] = []
        self._complete = asyncio.Event()

    async def call(self, payload: bytes) -> None:
        """Send a batch in one write, and wait for all replies. Raises if one is an error."""
        self._statuses.clear()
        self._complete.clear()
        identities = itertools.islice(self._identities, self._batch)
        requests = [
            rpc.frame(identity, self._subject, payload, TIMEOUT_MS) for identity in identities
        ]
        self.transport.write(b"".join(requests))
        await self._complete.wait()
        if (status := max(self._statuses)) != rpc.OK:
            raise ConnectionError(f"the server replied with the status {status}")

    def _take(self, _identity: int, code: int, _timeout_ms: int, _payload: bytes) -> None:
        self._statuses.append(code)
        if len(self._statuses) == self._batch:
            self._complete.set()


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""
    run(_serve(config, ready))


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    return run(_drive(config))


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    database = waiting.AsyncioDatabase()
    by_work = waiting.of_rivals(database.query, asyncio.sleep)
    handlers = {number: by_work[work] for number, work in enumerate(WITH_TASKS)}
    server = await asyncio.get_running_loop().create_server(
        partial(rpc.Server, handlers), config.host, 0, ssl=config.server_context()
    )
    ready(server.sockets[0].getsockname()[1])
    await database.serve()


async def _drive(config: Config) -> Sample:
    work = ALL_WORKS[config.work]
    clients: list[Client] = []

    async def connect() -> waking.Call:
        clients.append(await open_client(config, partial(Client, config.work)))
        return clients[-1].call

    if config.work in WAKING:
        sample = await waking.measure(config, connect)
    else:
        call = partial(await connect(), bytes(work.payload_bytes))
        sample = await measure_calls(config, partial(repeat, call), work.batch)
    sample.negotiated = negotiated_by_ssl(clients[0].transport.get_extra_info("ssl_object"))
    for client in clients:
        client.transport.abort()
    return sample
