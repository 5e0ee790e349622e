"""The proxies a run can put into the path, by name."""

from __future__ import annotations

from ztransport_bench.host.errors import BenchError
from ztransport_bench.proxies.envoy import ENVOY
from ztransport_bench.proxies.haproxy import HAPROXY
from ztransport_bench.proxies.model import Kind, Tool
from ztransport_bench.proxies.nginx import NGINX
from ztransport_bench.proxies.relay import RELAY
from ztransport_bench.proxies.stunnel import STUNNEL

__all__ = ["KINDS", "found"]

KINDS: dict[str, Kind] = {kind.name: kind for kind in (NGINX, HAPROXY, ENVOY, STUNNEL, RELAY)}


def found() -> tuple[dict[str, Tool], dict[str, str]]:
    """Return the usable proxies by name, and the reason and remedy for each missing one."""
    tools: dict[str, Tool] = {}
    missing: dict[str, str] = {}
    for name, kind in KINDS.items():
        try:
            tools[name] = kind.find()
        except BenchError as error:
            missing[name] = str(error)
    return tools, missing
