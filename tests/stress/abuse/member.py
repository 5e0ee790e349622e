"""A cluster member process, which prints its member list for each line on standard input."""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any

import trio

import ztransport as zt
from tests.stress.abuse.server import commands, print_json

CLUSTER = "abuse"
KEY = bytes(range(32))


@dataclass(frozen=True, slots=True)
class Setup:
    """The arguments of a member process."""

    name: str
    seeds: list[str]
    core: int


def status(cluster: zt.Cluster, seen: Counter[str]) -> dict[str, Any]:
    """Return the current members, the counts of membership events, and the gossip counters."""
    counted = cluster.statistics()
    return {
        "members": [member.name for member in cluster.members],
        "seen": dict(seen),
        "health": counted.health,
        "dropped": dict(counted.dropped),
        "received": counted.datagrams_received,
        "sent": counted.datagrams_sent,
        "refutations": counted.refutations,
        "deaths": counted.deaths,
    }


async def _watch(cluster: zt.Cluster, seen: Counter[str]) -> None:
    async for event in cluster.events():
        seen[f"{event.kind} {event.member.name}"] += 1


async def _serve(setup: Setup) -> None:
    seen: Counter[str] = Counter()
    opened = zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id=setup.name, tls=None)
    async with (
        opened as node,
        zt.open_cluster(node, seeds=setup.seeds, key=KEY) as cluster,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(_watch, cluster, seen)
        print_json({"address": node.address})
        async for command in commands():
            if command != "status":
                time.sleep(command["stall"])  # noqa: ASYNC251 - blocks the loop on purpose
            print_json(status(cluster, seen))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    chosen = Setup(**json.loads(sys.argv[1]))
    os.sched_setaffinity(0, {chosen.core})
    trio.run(_serve, chosen)
