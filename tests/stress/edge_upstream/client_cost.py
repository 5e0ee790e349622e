"""The CPU time of a node's gRPC client compared with grpc.aio's, at grpc-go's interop server."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import grpc

import ztransport as zt
from comparisons.contenders import tables
from tests.stress.edge_upstream.stage import Stage
from tests.support import client_cpu
from tests.support.checks import Checks, markdown

METHOD = "grpc.testing.TestService/UnaryCall"
REQUEST = b"\x10\x40\x1a\x42\x12\x40" + bytes(64)
"""An encoded `SimpleRequest` with a payload of 64 bytes, which requests a reply of 64 bytes."""
SHARE_MAX = 0.25


@asynccontextmanager
async def _open_ways(address: str):
    async with (
        zt.open_node(None, cluster="cost", node_id="n", tls=None) as node,
        zt.open_group(node, [address], protocol="grpc") as group,
        grpc.aio.insecure_channel(address) as channel,
    ):
        peer, stub = await node.connect(address, protocol="grpc"), channel.unary_unary(f"/{METHOD}")
        ways = {
            "grpc.aio": partial(stub, REQUEST, timeout=5),
            "Peer.request": partial(peer.request, METHOD, REQUEST, timeout=5),
            "Group.request": partial(group.request, METHOD, REQUEST, timeout=5),
        }
        for call in ways.values():
            assert len(await call()) > 64
        yield {name: [call] * client_cpu.IN_FLIGHT for name, call in ways.items()}


def run(folder: Path, checks: Checks) -> None:
    """Measure the clients, report their table, and check ours against `SHARE_MAX`."""
    with Stage(folder) as stage:
        samples = client_cpu.compare("asyncio", partial(_open_ways, stage.grpc_go()))
    rows = [["Client", "CPU µs per call", "÷ grpc.aio"]]
    for name, found in samples.items():
        share, shown = client_cpu.ratio(found, samples["grpc.aio"]), "1"
        if name != "grpc.aio":
            shown = tables.ratio_text(share)
            checks.at_most(name, share.median, SHARE_MAX, "of grpc.aio's CPU time")
        rows.append([f"`{name}`", tables.cpu_micros(found, "client_cpu_s"), shown])
    caption = f"Medians of {client_cpu.ROUNDS} rounds, with grpcio {grpc.__version__}."
    checks.table("grpc_client", markdown(*rows), caption, samples=client_cpu.stored(samples))
