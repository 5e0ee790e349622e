"""Benchmarks the groups and batches of `ztransport.sync`, against replicas on uvloop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

import uvloop

import ztransport
import ztransport.sync as zt
from comparisons.contenders import blocking
from comparisons.contenders import protocol as works
from comparisons.contenders.protocol import EVERY_WORK, Config, Sample
from comparisons.contenders.zt_face import settings
from ztransport_bench.host.processes import port_of


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended. Each replica tells the addresses of all."""
    uvloop.run(_serve(config, ready))


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    addresses: list[str] = []
    async with AsyncExitStack() as stack:
        for number in range(works.REPLICAS):
            own = settings(config, is_server=True) | {"node_id": f"replica-{number}"}
            node = await stack.enter_async_context(ztransport.open_node(**own))
            node.handle("echo", lambda message: message.payload)
            node.handle("each", lambda _: None)
            node.handle("addresses", lambda _: " ".join(addresses).encode())
            addresses.append(str(node.address))
        ready(port_of(addresses[0]))
        await asyncio.Event().wait()


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    address = f"{config.host}:{config.port}"
    payload = bytes(EVERY_WORK[config.work].payload_bytes)
    payloads = [payload] * works.SMALL_BATCH
    with zt.open_node(**settings(config, is_server=False)) as node:
        peer = node.connect(address)
        with zt.open_group(node, peer.request("addresses", b"").decode().split()) as group:
            if config.work == works.GROUP_SEND:
                send = partial(group.send, "each", payload)
                return blocking.measure_bursts(config, send, lambda: group.request_all("echo", b""))
            if config.work == works.SEND_MANY:
                send = partial(peer.send_many, "each", payloads)
                return blocking.measure_bursts(config, send, lambda: peer.request("echo", b""))
            calls: dict[str, Callable[[], object]] = {
                works.REQUEST_ALL: partial(group.request_all, "echo", payload),
                works.REQUEST_MANY: partial(peer.request_many, "echo", payloads),
                works.VIEW: lambda: node.connect(address).request("echo", payload, timeout=30.0),
                works.GROUP_REQUEST: partial(group.request, "echo", payload),
            }
            return blocking.measure_calls(config, calls[config.work])
