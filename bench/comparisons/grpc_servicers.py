"""Compares one async servicer on ztransport and on other gRPC servers.

It measures the server's CPU time per call under h2load, the round trips of a lone upload, and the
throughput of a CPU-bound servicer in one and two processes. All of it is plaintext, under asyncio.
pygrpc-native takes part if it is installed.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import importlib.util
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.wrappers_pb2 import BytesValue

from comparisons import h2load
from ztransport_bench.host.placement import placement
from ztransport_bench.host.processes import Role
from ztransport_bench.host.tcp_relay import TcpRelay

OURS = "ztransport.grpc"
SERVERS = (OURS, "grpc.aio", "pygrpc_native.aio")
"""The gRPC implementations to compare, as modules that each have a function ``server``."""

SERVICE = "bench.Calls"
SERVER_CORE = placement()["broker"]
CLIENT_CORE = placement()["generator"]
LOADS = {"16 B": (16, 4, 16), "1 MiB": (1 << 20, 4, 2)}
"""By workload title: message bytes in each direction, connections, and calls in flight per
connection.
"""

UPLOAD_BYTES = 3_000_000
ROUND_TRIP_SECONDS = 0.1
WORK_SECONDS = 0.001
WORK_CONNECTIONS = 32


async def _echo(request: BytesValue, _: Any) -> BytesValue:
    return request


async def _drop(*_: Any) -> BytesValue:
    return BytesValue()


async def _work(request: BytesValue, _: Any) -> BytesValue:
    end = time.thread_time() + WORK_SECONDS
    while time.thread_time() < end:
        pass
    return request


async def serve(module: str, port: int) -> None:
    """Run one server until it is killed, registering methods as generated code does."""
    server = importlib.import_module(module).server()
    coding: Any = BytesValue.FromString, BytesValue.SerializeToString
    methods: dict[str, Any] = {"Echo": _echo, "Drop": _drop, "Work": _work}
    handlers = {
        name: grpc.unary_unary_rpc_method_handler(method, *coding)
        for name, method in methods.items()
    }
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    server.add_registered_method_handlers(SERVICE, handlers)
    port = server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    sys.stdout.write(f"{port}\n")
    sys.stdout.flush()
    await server.wait_for_termination()


class Server(Role):
    """A server's process, pinned to one core."""

    def __init__(self, module: str, folder: Path, core: int, port: int = 0) -> None:
        program = [sys.executable, "-m", "comparisons.grpc_servicers"]
        command = [*program, "--serve", module, "--port", str(port)]
        super().__init__(module, command, folder / "errors", core=core)
        self.port = int(self.line())


def load(port: int, pids: list[int], method: str, shape: tuple[int, int, int]) -> h2load.Load:
    """Describe h2load's calls to an echoing method; `shape` is a value of `LOADS`."""
    size, connections, in_flight = shape
    message = BytesValue(value=bytes(size)).SerializeToString()
    url = f"http://127.0.0.1:{port}/{SERVICE}/{method}"
    return h2load.Load(
        url, pids, message, len(message), connections=connections, in_flight=in_flight
    )


async def upload_round_trips(port: int) -> float:
    """Count the round trips that a connection's first upload takes, through a delaying relay."""
    message = BytesValue(value=bytes(UPLOAD_BYTES)).SerializeToString()
    with TcpRelay(("127.0.0.1", port), delay_s=ROUND_TRIP_SECONDS / 2) as relay:
        async with grpc.aio.insecure_channel(
            relay.address, [("grpc.enable_http_proxy", 0)]
        ) as channel:
            drop: Any = channel.unary_unary(f"/{SERVICE}/Drop")
            await drop(b"")
            began = time.monotonic()
            await drop(message)
            return (time.monotonic() - began) / ROUND_TRIP_SECONDS


def compare(harness: h2load.Harness) -> None:
    """Measure each installed server under h2load, and the round trips that a 3 MB upload takes."""
    modules = [name for name in SERVERS if importlib.util.find_spec(name.partition(".")[0])]
    round_trips: dict[str, list[float]] = {module: [] for module in modules}

    @contextmanager
    def running() -> Iterator[dict[h2load.Cell, h2load.Load]]:
        with ExitStack() as stack:
            servers = {
                module: stack.enter_context(closing(Server(module, harness.folder, SERVER_CORE)))
                for module in modules
            }
            yield {
                h2load.Cell(work, module): load(server.port, [server.pid], "Echo", shape)
                for work, shape in LOADS.items()
                for module, server in servers.items()
            }
            for module, server in servers.items():
                round_trips[module].append(asyncio.run(upload_round_trips(server.port)))

    harness.compare(running)
    for module, counts in round_trips.items():
        samples = harness.samples[h2load.Cell("1 MiB", module)]
        for sample, count in zip(samples, counts, strict=True):
            sample.extra["round trips for 3 MB"] = count


def scale(harness: h2load.Harness) -> None:
    """Measure a CPU-bound servicer in one process, and in two that share a port."""
    harness.compare(lambda: _one_and_two_processes(harness.folder))


@contextmanager
def _one_and_two_processes(folder: Path) -> Iterator[dict[h2load.Cell, h2load.Load]]:
    with ExitStack() as stack:

        def start(core: int, port: int = 0) -> Server:
            return stack.enter_context(closing(Server(OURS, folder, core, port)))

        first = start(SERVER_CORE)
        loads = {}
        pair = [first, start(CLIENT_CORE, first.port)]
        for name, servers in (("1 process", [start(SERVER_CORE)]), ("2 processes", pair)):
            pids = [server.pid for server in servers]
            calls = load(servers[0].port, pids, "Work", (16, WORK_CONNECTIONS, 1))
            cell = h2load.Cell("1 ms of CPU", name)
            loads[cell] = replace(calls, cores=(SERVER_CORE, CLIENT_CORE))
        yield loads


def _measure(harness: h2load.Harness) -> None:
    compare(harness)
    scale(harness)


def main() -> None:
    """Run the comparison, or with `--serve` one of its servers."""
    parser = h2load.parser("python -m comparisons.grpc_servicers", __doc__)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    parser.add_argument("--port", type=int, default=0, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        asyncio.run(serve(given.serve, given.port))
    else:
        h2load.main(parser.prog, given, _measure, "servicers")


if __name__ == "__main__":
    main()
