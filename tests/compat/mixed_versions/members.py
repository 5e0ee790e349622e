"""A process with members of one cluster. Every build runs this file, so it uses only released API.

It reads commands as JSON lines, and answers each with the state of all its members.
"""

import json
import logging
import sys
from contextlib import AsyncExitStack

import trio

import ztransport as zt

SETTINGS = zt.ClusterSettings(
    gossip_interval_ms=50, probe_interval_ms=200, probe_timeout_ms=150, failure_timeout_ms=30_000
)
PROPERTIES = {"k": bytes(764)}
"""Properties of the maximum size, 768 bytes."""


def key(number):
    return bytes([number]) * 32


def state(cluster):
    counted = cluster.statistics()
    return {
        "address": cluster.own.address,
        "members": sum(dict(each.properties) == PROPERTIES for each in cluster.members),
        "observers": sum("role" in each.properties for each in cluster.members),
        "epoch": counted.rotation.epoch,
        "is_running": counted.rotation.is_running,
        "laggards": counted.rotation.laggards,
        "malformed": sum(counted.dropped.get(why, 0) for why in ("malformed", "length", "header")),
        "deaths": counted.deaths,
    }


async def main():
    clusters = {}
    async with AsyncExitStack() as stack:
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            match json.loads(line):
                case ["join", name, seeds]:
                    opened = zt.open_node("127.0.0.1:0", cluster="mixed", node_id=name, tls=None)
                    node = await stack.enter_async_context(opened)
                    chosen = {"properties": PROPERTIES, "settings": SETTINGS, "leave_timeout": 0}
                    joined = zt.open_cluster(node, seeds=seeds, key=key(0), **chosen)
                    clusters[name] = await stack.enter_async_context(joined)
                case ["rotate", name, number]:
                    clusters[name].rotate_key(key(number))
            print(json.dumps({name: state(each) for name, each in clusters.items()}), flush=True)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    trio.run(main)
