"""Members that speak Zeebe's membership protocol."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import ztransport as zt
from tests.support.backends import Backend, open_node

BOTH = ("zt/1", "zeebe")

QUICK = zt.ClusterSettings(
    probe_interval_ms=100,
    probe_timeout_ms=5_000,
    gossip_interval_ms=50,
    failure_timeout_ms=300,
    sync_interval_ms=300,
)


@asynccontextmanager
async def member(
    backend: Backend, name: str, *seeds: str, properties: Any = None, **node: Any
) -> AsyncIterator[Any]:
    async with open_node(backend, node_id=name, protocols=BOTH, **node) as opened:
        joining = backend.zt.open_cluster(
            opened, seeds=seeds, properties=properties, protocol="zeebe", settings=QUICK
        )
        async with joining as cluster:
            yield cluster


async def until(cluster: Any, kind: str, name: str) -> Any:
    """Wait for the first event of this kind about the named member, and return that member."""
    async for event in cluster.events():
        if (event.kind, event.member.name) == (kind, name):
            return event.member
    raise AssertionError(f"the events ended before {name} {kind}")
