"""Our own minimal relay: always there, and what a hop costs at the least.

It ends TLS with the library ztransport itself uses, so that it also shows what a proxy would cost
whose TLS were no better and no worse than ours.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

from ztransport_bench.host import generator
from ztransport_bench.host.environment import tls_library
from ztransport_bench.plan.tls_settings import CIPHER_SUITE, GROUP, Files
from ztransport_bench.proxies.model import Kind, Leg, Tool

__all__ = ["RELAY"]


def find() -> Tool:
    """The relay, which the program of the load generator is too."""
    version = f"relay/{metadata.version('ztransport')}"
    return Tool(generator.program(), version, "Rust, one thread, epoll", tls_library())


def configure(_: Tool, legs: Sequence[Leg], files: Files) -> dict[str, str]:
    """The one configuration file."""
    ends = {
        "chain": files.chain_path,
        "key": files.key_path,
        "cipher_suites": [CIPHER_SUITE],
        "groups": [GROUP],
    }
    asked = [
        {
            "port": leg.port,
            "upstream_port": leg.upstream_port,
            "tls": ends if leg.accepts_tls else None,
        }
        for leg in legs
    ]
    return {"relay.json": json.dumps({"legs": asked})}


def command(tool: Tool, folder: Path) -> list[str]:
    """The relay in the foreground."""
    return [tool.path, "relay", str(folder / "relay.json")]


RELAY = Kind("relay", find, configure, command, ("plain", "tls"))
