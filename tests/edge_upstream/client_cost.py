"""The CPU time of a node's gRPC client compared with grpc.aio's, at grpc-go's interop server.

Both run in this process under asyncio, in short interleaved windows. All threads count.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from pathlib import Path

import grpc

import ztransport as zt
from tests.edge_upstream.stage import Stage

METHOD = "grpc.testing.TestService/UnaryCall"
REQUEST = b"\x10\x40\x1a\x42\x12\x40" + bytes(64)
"""An encoded `SimpleRequest` with a payload of 64 bytes, which requests a reply of 64 bytes."""
IN_FLIGHT, CALLS_EACH, ROUNDS = 64, 40, 15
SHARE_MAX = 0.25


async def _micros_per_call(call) -> float:
    async def keep_calling() -> None:
        for _ in range(CALLS_EACH):
            assert len(await call()) > 64

    before = time.process_time()
    await asyncio.gather(*(keep_calling() for _ in range(IN_FLIGHT)))
    return (time.process_time() - before) / IN_FLIGHT / CALLS_EACH * 1e6


async def _measure(address: str) -> dict[str, list[float]]:
    async with (
        zt.open_node(None, cluster="cost", node_id="n", tls=None) as node,
        zt.open_group(node, [address], protocol="grpc") as group,
        grpc.aio.insecure_channel(address) as channel,
    ):
        peer, stub = await node.connect(address, protocol="grpc"), channel.unary_unary(f"/{METHOD}")
        ways = {
            "grpc.aio": lambda: stub(REQUEST, timeout=5),
            "Peer.request": lambda: peer.request(METHOD, REQUEST, timeout=5),
            "Group.request": lambda: group.request(METHOD, REQUEST, timeout=5),
        }
        windows = {name: [] for name in ways}
        for name in [*ways] * (ROUNDS + 1):
            windows[name].append(await _micros_per_call(ways[name]))
    return {name: micros[1:] for name, micros in windows.items()}


def run(folder: Path) -> tuple[str, list[str]]:
    """Measure the clients. Return a report, and a list of the limits that were missed."""
    with Stage(folder) as stage:
        windows = asyncio.run(_measure(stage.grpc_go()))
    report, problems = [], []
    for name, micros in windows.items():
        shares = [own / other for own, other in zip(micros, windows["grpc.aio"], strict=True)]
        share = statistics.median(shares)
        report.append(
            f"{name}: {statistics.median(micros):.1f} µs a call, "
            f"{share:.3f} [{min(shares):.3f} to {max(shares):.3f}] of grpc.aio's"
        )
        if name != "grpc.aio" and share > SHARE_MAX:
            problems.append(f"{name} needs more than a quarter of grpc.aio's CPU time")
    return "\n".join(report), problems
