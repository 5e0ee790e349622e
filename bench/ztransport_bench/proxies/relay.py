"""Our own minimal relay: always there, and what a hop costs at the least.

It ends TLS with the library ztransport itself uses, so that it also shows what a proxy would cost
whose TLS were no better and no worse than ours.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from importlib import metadata
from pathlib import Path

from ztransport_bench.host import generator
from ztransport_bench.host.environment import tls_library
from ztransport_bench.host.tls_settings import GROUP, SERVER_NAME, Files
from ztransport_bench.proxies.model import Kind, Leg, Tool

__all__ = ["RELAY", "delaying"]


def find() -> Tool:
    """The relay, which the program of the load generator is too."""
    version = f"relay/{metadata.version('ztransport')}"
    return Tool(generator.program(), version, "Rust, one thread, epoll", tls_library())


def configure(_: Tool, legs: Sequence[Leg], files: Files, delay_s: float = 0) -> dict[str, str]:
    """The one configuration file."""
    settings = {"legs": [_leg(leg, files) for leg in legs], "delay_us": round(delay_s * 1e6)}
    return {"relay.json": json.dumps(settings)}


def _leg(leg: Leg, files: Files) -> dict[str, object]:
    tls = {
        "chain": files.chain_path,
        "key": files.key_path,
        "trust": files.trust_path,
        "server_name": SERVER_NAME,
        "require_client_certificate": leg.mutual,
        "cipher_suites": [files.cipher_suite],
        "groups": [GROUP],
    }
    return {
        "listen": leg.listen,
        "upstream": leg.upstream,
        "tls": tls if leg.accepts_tls else None,
        "upstream_tls": tls if leg.dials_tls else None,
    }


def command(tool: Tool, folder: Path) -> list[str]:
    """The relay in the foreground."""
    return [tool.path, "relay", str(folder / "relay.json")]


RELAY = Kind("relay", find, configure, command, ("plain", "tls", "mtls"))


def delaying(seconds: float) -> Kind:
    """The relay as a network that adds so many seconds to each round trip."""
    return replace(RELAY, configure=partial(configure, delay_s=seconds))
