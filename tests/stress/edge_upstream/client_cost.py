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
from tests.stress.edge_upstream.stage import Stage
from tests.support.checks import Checks, markdown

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


def run(folder: Path, checks: Checks) -> None:
    """Measure the clients, report their table, and check ours against `SHARE_MAX`."""
    with Stage(folder) as stage:
        windows = asyncio.run(_measure(stage.grpc_go()))
    rows = [["Client", "CPU µs per call", "÷ grpc.aio"]]
    for name, micros in windows.items():
        shares = [own / other for own, other in zip(micros, windows["grpc.aio"], strict=True)]
        share, shown = statistics.median(shares), "1"
        if name != "grpc.aio":
            shown = f"{share:.2f} [{min(shares):.2f} – {max(shares):.2f}]"
            checks.at_most(name, share, SHARE_MAX, "of grpc.aio's CPU time")
        rows.append([f"`{name}`", f"{statistics.median(micros):.0f}", shown])
    caption = f"Medians of {ROUNDS} rounds, with grpcio {grpc.__version__}."
    checks.table("grpc_client", markdown(*rows), caption, micros_per_call=windows)
