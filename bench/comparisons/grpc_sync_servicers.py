"""Compares one synchronous servicer with ten threads on ztransport and other gRPC servers.

It measures the server's CPU time for each call or streamed message under h2load, in plaintext.
pygrpc-native takes part if it is installed.
"""

from __future__ import annotations

import argparse
import importlib.util
import pkgutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import grpc
from google.protobuf.wrappers_pb2 import BytesValue

from comparisons import h2load
from comparisons.grpc_servicers import SERVER_CORE, SERVICE, load
from ztransport_bench.host.processes import Role

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

SERVERS = ("ztransport.grpc.sync_server", "grpc.server", "pygrpc_native.server")
THREADS = 10
MESSAGE_BYTES = 16
STREAM_MESSAGES = 200

LOADS = {
    "unary, 64 in flight": ("Echo", 4, 16, 1),
    "unary, 1 in flight": ("Echo", 1, 1, 1),
    "unary with peer(), 64 in flight": ("Peer", 4, 16, 1),
    "streamed message, 4 streams": ("Stream", 4, 1, STREAM_MESSAGES),
}
"""By workload title: the method, connections, calls in flight per connection, and responses per
call.
"""


def _echo(request: BytesValue, _: Any) -> BytesValue:
    return request


def _peer(request: BytesValue, context: Any) -> BytesValue:
    context.peer()
    return request


def _stream(request: BytesValue, _: Any) -> Iterator[BytesValue]:
    for _ in range(STREAM_MESSAGES):
        yield request


def serve(name: str) -> None:
    """Run one server until it is killed, registering methods as generated code does."""
    server = pkgutil.resolve_name(name)(ThreadPoolExecutor(THREADS))
    coding: Any = BytesValue.FromString, BytesValue.SerializeToString
    handlers: dict[str, Any] = {
        "Echo": grpc.unary_unary_rpc_method_handler(_echo, *coding),
        "Peer": grpc.unary_unary_rpc_method_handler(_peer, *coding),
        "Stream": grpc.unary_stream_rpc_method_handler(_stream, *coding),
    }
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    server.add_registered_method_handlers(SERVICE, handlers)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    sys.stdout.write(f"{port}\n")
    sys.stdout.flush()
    server.wait_for_termination()


def compare(harness: h2load.Harness) -> None:
    """Measure each installed server under h2load, counting the CPU time of all its threads."""
    harness.compare(lambda: _running(harness.folder))


@contextmanager
def _running(folder: Path) -> Iterator[dict[h2load.Cell, h2load.Load]]:
    names = [name for name in SERVERS if importlib.util.find_spec(name.partition(".")[0])]
    with ExitStack() as stack:
        servers = {}
        for name in names:
            command = [sys.executable, "-m", __spec__.name, "--serve", name]
            server = Role(name, command, folder / "errors", core=SERVER_CORE)
            stack.callback(server.close)
            servers[name] = server.pid, int(server.line())
        loads = {}
        for work, (method, connections, in_flight, responses) in LOADS.items():
            for name, (pid, port) in servers.items():
                calls = load(port, [pid], method, (MESSAGE_BYTES, connections, in_flight))
                loads[h2load.Cell(work, name)] = replace(calls, responses=responses)
        yield loads


def main() -> None:
    """Run the comparison, or with `--serve` one of its servers."""
    parser = h2load.parser("python -m comparisons.grpc_sync_servicers", __doc__)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        serve(given.serve)
    else:
        h2load.main(parser.prog, given, compare, "sync_servicers")


if __name__ == "__main__":
    main()
