"""The built-in Rust relay: always available, and a lower bound on the cost of a proxy hop.

It terminates TLS with ztransport's own library, so it also shows the cost of a proxy whose TLS is
exactly as fast as ours.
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
from ztransport_bench.host.tls_settings import SERVER_NAME, Files
from ztransport_bench.proxies.model import Kind, Leg, Tool

__all__ = ["RELAY", "delaying"]


def find() -> Tool:
    """Describe the relay, which is a subcommand of the load generator's program."""
    version = f"relay/{metadata.version('ztransport')}"
    return Tool(generator.program(), version, "Rust, one thread, epoll", tls_library())


def configure(_: Tool, legs: Sequence[Leg], files: Files, delay_s: float = 0) -> dict[str, str]:
    """Return the relay's configuration, by file name."""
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
        "groups": [files.group],
    }
    return {
        "listen": leg.listen,
        "upstream": leg.upstream,
        "tls": tls if leg.accepts_tls else None,
        "upstream_tls": tls if leg.dials_tls else None,
    }


def command(tool: Tool, folder: Path) -> list[str]:
    """Return the command that runs the relay in the foreground."""
    return [tool.path, "relay", str(folder / "relay.json")]


RELAY = Kind("relay", find, configure, command, ("plain", "tls", "mtls", "sidecars"))


def delaying(seconds: float) -> Kind:
    """Return a kind of relay that emulates a network by adding `seconds` to each round trip."""
    return replace(RELAY, configure=partial(configure, delay_s=seconds))
