"""The entry point of a compared transport's process: `serve` runs its server, `drive` its client.

The server prints its address. The client reads a JSON `Config` and connects. With
`Config.is_paced`, it then reads the length of each measurement and prints its result, until it
reads `null`. It prints the last result and reads the next config. Both exit at EOF on standard
input.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import threading
from dataclasses import asdict
from typing import cast

from comparisons.contenders.protocol import Config, Contender, tell

MODULES = {
    "zt-trio": "zt_trio",
    "zt-asyncio": "zt_asyncio",
    "zt-uvloop": "zt_uvloop",
    "zt-trio-safe": "zt_trio",
    "zt-uvloop-safe": "zt_uvloop",
    "zt-sync": "zt_sync",
    "zt-codec": "zt_codec",
    "zt-gateway": "zt_gateway",
    "aiofastnet": "aiofastnet_uvloop",
    "aiofastnet-rpc": "aiofastnet_rpc",
    "uvicorn": "uvicorn_server",
    "aiohttp": "aiohttp_server",
    "picows": "picows_socket",
    "pyzmq": "pyzmq_blocking",
    "msgspec": "msgspec_codec",
    "zenoh": "zenoh_session",
    "nats": "nats_client",
    "grpc": "grpc_aio",
    "grpc-sync": "grpc_blocking",
    "ssl": "ssl_blocking",
    "asyncio-ssl": "asyncio_streams",
    "trio-ssl": "trio_streams",
    "trio-tasks": "trio_tasks",
    "trio": "trio_streams",
    "asyncio": "asyncio_streams",
    "uvloop": "uvloop_protocol",
    "zt-rust": "zt_rust",
    "trio-alone": "trio_alone",
}


def load(key: str) -> Contender:
    """Import the benchmark adapter of the transport with this name."""
    module = importlib.import_module(f"comparisons.contenders.{MODULES[key]}")
    return cast("Contender", getattr(module, "CONTENDER", module))


def _end_with_input() -> None:
    sys.stdin.read()
    os._exit(0)


def _serve(contender: Contender, config: Config) -> None:
    threading.Thread(target=_end_with_input, daemon=True).start()
    contender.serve(config, lambda port: tell({"address": f"{config.host}:{port}"}))


def _drive(contender: Contender) -> None:
    for line in sys.stdin:
        tell(asdict(contender.drive(Config(**json.loads(line)))))


def main(role: str, key: str, config: str) -> None:
    """Run the server (`role` "serve") or the client of the transport named `key`."""
    if role == "serve":
        _serve(load(key), Config(**json.loads(config)))
    else:
        _drive(load(key))


if __name__ == "__main__":
    main(*sys.argv[1:4])
