"""The client's CPU time for a request through a group, relative to `Peer.request`."""

import asyncio
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from itertools import cycle, islice

import ztransport as zt
from comparisons.contenders import tables
from tests.support import children, client_cpu
from tests.support.checks import markdown

RATIO_MAX = {"trio": 1.5, "asyncio": 1.5, "uvloop": 1.8}
"""A group adds about the same time on each loop, and a direct request is cheapest on uvloop."""
SETTINGS = {"cluster": "cost", "node_id": "n", "tls": None, "idle": "sleep"}
PAYLOAD = bytes(64)


def serve(pipe):
    async def main():
        async with zt.open_node("127.0.0.1:0", **SETTINGS) as node:
            node.handle("echo", lambda message: message.payload)
            pipe.send(node.address)
            await asyncio.sleep(300)

    asyncio.run(main())


@asynccontextmanager
async def open_ways(addresses):
    async with zt.open_node(None, **SETTINGS) as node, zt.open_group(node, addresses) as group:
        keys = [b"order-%d" % number for number in range(client_cpu.IN_FLIGHT)]
        peers = islice(cycle([await node.connect(one) for one in addresses]), len(keys))
        yield {
            "peer": [lambda peer=peer: peer.request("echo", PAYLOAD) for peer in peers],
            "group": [lambda: group.request("echo", PAYLOAD)] * len(keys),
            "key": [lambda key=key: group.request("echo", PAYLOAD, key=key) for key in keys],
            "idempotent": [lambda: group.request("echo", PAYLOAD, idempotent=True)] * len(keys),
        }


def check(loop, checks):
    with ExitStack() as stack:
        addresses = [children.start(stack, serve)[2] for _ in range(3)]
        samples = client_cpu.compare(loop, partial(open_ways, addresses))
    direct, *through_group = samples.values()
    ratios = [client_cpu.ratio(found, direct) for found in through_group]
    checks.at_most("group", ratios[0].median, RATIO_MAX[loop], "times a direct request's CPU time")
    table = markdown(
        ["Loop", "`peer.request`, µs", "Group ÷ peer", "With `key`", "With `idempotent=True`"],
        [loop, tables.cpu_micros(direct, "client_cpu_s"), *map(tables.ratio_text, ratios)],
    )
    caption = f"Medians of {client_cpu.ROUNDS} rounds."
    checks.table("group_cost", table, caption, samples=client_cpu.stored(samples))
