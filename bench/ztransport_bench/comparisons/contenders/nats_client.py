"""nats-py on uvloop, through a real nats-server.

nats-server may run on both the client's and the server's core, and its CPU time is counted as the
server's.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import nats
import uvloop

from ztransport_bench.comparisons.contenders import awaiting
from ztransport_bench.comparisons.contenders.frames import Tally
from ztransport_bench.comparisons.contenders.protocol import (
    EVERY_WORK,
    Config,
    Sample,
    free_port,
    measure_sends,
)

UNCONFIRMED_BYTES_MAX = 8 << 20
UNCONFIRMED_MESSAGES_MAX = 8_192
"""Core NATS drops messages for a slow subscriber, so the sender awaits a confirmation after this
many messages or bytes.
"""

TIMEOUT_S = 30


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Run nats-server and a client that replies, until the process group is terminated."""
    config = replace(config, port=free_port(config))
    command = ["nats-server", "--addr", config.host, "--port", str(config.port)]
    if config.chain_path is not None and config.key_path is not None:
        command += ["--tls", "--tlscert", config.chain_path, "--tlskey", config.key_path]
    own = os.sched_getaffinity(0)
    os.sched_setaffinity(0, config.cores)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        os.sched_setaffinity(0, own)
        try:
            uvloop.run(_serve(config, ready))
        finally:
            server.terminate()


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    return uvloop.run(_drive(config))


async def _connect(config: Config) -> Any:
    address = f"nats://{config.host}:{config.port}"
    return await nats.connect(address, tls=config.client_context(), reconnect_time_wait=0.1)


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    tally, client = Tally(), await _connect(config)

    async def echo(message: Any) -> None:
        await message.respond(message.data)

    async def count(message: Any) -> None:
        await message.respond(tally.reply(b""))

    async def each(message: Any) -> None:
        tally.take(message.data)

    for handler in (echo, count, each):
        await client.subscribe(handler.__name__, cb=handler)
    await client.flush()
    ready(config.port)
    await asyncio.Event().wait()


async def _drive(config: Config) -> Sample:
    work = EVERY_WORK[config.work]
    async with await _connect(config) as client:
        if work.callers:
            return await awaiting.measure_calls(
                config, partial(client.request, "echo", timeout=TIMEOUT_S)
            )
        window = min(UNCONFIRMED_MESSAGES_MAX, UNCONFIRMED_BYTES_MAX // work.payload_bytes)
        sent = 0

        async def count() -> bytes:
            reply: bytes = (await client.request("count", timeout=TIMEOUT_S)).data
            return reply

        async def send(payload: bytes) -> None:
            nonlocal sent
            await client.publish("each", payload)
            sent += 1
            if sent % window == 0:
                await count()

        return await measure_sends(config, send, count)
