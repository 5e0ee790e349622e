"""The load of gossip: the codec by itself, and a cluster whose members change their properties."""

from __future__ import annotations

import contextlib
from typing import Any

import trio

import ztransport as zt
from scripts.training.load import CALLS, payloads
from ztransport import gossip
from ztransport.testing import loopback_cluster

KEY = bytes(range(32))
MEMBERS = 12


def use_codec() -> None:
    """Build, seal, open and read datagrams of different lengths."""
    route: dict[str, Any] = {"key": KEY, "cluster": "training", "receiver": 2}
    for counter, payload in enumerate(payloads(10 * CALLS), start=1):
        sids = range(1 << 60, (1 << 60) + counter % 8)
        details = "10.0.0.7:26502", "member", {"role": b"broker", "zone": payload[:9]}
        messages: list[gossip.Message] = [gossip.Ping(counter, 1 << 60)]
        messages += [gossip.Ack(counter, 7)] * (counter % 2)
        messages += [gossip.Suspect(sid, 3, 1 << 59, 0) for sid in sids]
        messages += [gossip.Alive(sid, 1 << 30, 3, 2, 1, 0, 0, *details) for sid in sids]
        datagram = gossip.seal(gossip.encode(messages), sender=1, counter=counter, **route)
        for message in gossip.decode(gossip.open(datagram, **route).body):
            if isinstance(message, gossip.Suspect):
                _ = message.sid
            elif isinstance(message, gossip.Alive):
                _ = message.sid, message.address, message.properties


async def run_cluster() -> None:
    """Let members join, and spread an update of each to all the others."""
    names = [f"member-{number}" for number in range(MEMBERS)]
    async with loopback_cluster(names) as nodes, contextlib.AsyncExitStack() as stack:
        seeds = [nodes[0].address]
        clusters = [
            await stack.enter_async_context(zt.open_cluster(node, seeds=seeds, key=KEY))
            for node in nodes
        ]
        for number in range(20):
            for cluster in clusters:
                cluster.update_properties({"load": str(number)})
            await trio.sleep(0.1)
