"""The client's CPU time for a request through a group, relative to `Peer.request`."""

import asyncio
import statistics
import time
from contextlib import ExitStack

import ztransport as zt
from tests.support import children
from tests.support.checks import markdown

IN_FLIGHT, CALLS_EACH, ROUNDS = 64, 40, 30
RATIO_MAX = 1.5
SETTINGS = {"cluster": "cost", "node_id": "n", "tls": None, "idle": "sleep"}
PAYLOAD = bytes(64)


def serve(pipe):
    async def main():
        async with zt.open_node("127.0.0.1:0", **SETTINGS) as node:
            node.handle("echo", lambda message: message.payload)
            pipe.send(node.address)
            await asyncio.sleep(300)

    asyncio.run(main())


def callers(peers, group):
    keys = [b"order-%d" % number for number in range(IN_FLIGHT)]

    async def direct(number):
        peer = peers[number % len(peers)]
        for _ in range(CALLS_EACH):
            await peer.request("echo", PAYLOAD)

    async def plain(_number):
        for _ in range(CALLS_EACH):
            await group.request("echo", PAYLOAD)

    async def keyed(number):
        for _ in range(CALLS_EACH):
            await group.request("echo", PAYLOAD, key=keys[number])

    async def idempotent(_number):
        for _ in range(CALLS_EACH):
            await group.request("echo", PAYLOAD, idempotent=True)

    return {"peer": direct, "group": plain, "key": keyed, "idempotent": idempotent}


def measure(backend, addresses):
    """Return the CPU seconds of each way of calling, in short interleaved windows."""
    seconds = {}

    async def main():
        async with zt.open_node(None, **SETTINGS) as node, zt.open_group(node, addresses) as group:
            ways = callers([await node.connect(address) for address in addresses], group)
            for name, way in [*ways.items()] * ROUNDS:
                before = time.process_time()
                async with backend.tasks() as tasks:
                    for number in range(IN_FLIGHT):
                        tasks.start(lambda way=way, number=number: way(number))
                seconds.setdefault(name, []).append(time.process_time() - before)

    backend.run(main)
    return seconds


def check(backend, checks):
    with ExitStack() as stack:
        seconds = measure(backend, [children.start(stack, serve)[2] for _ in range(3)])
    direct = seconds["peer"]
    ratios = [
        statistics.median(a / b for a, b in zip(seconds[name], direct, strict=True))
        for name in ("group", "key", "idempotent")
    ]
    checks.at_most("group", ratios[0], RATIO_MAX, "times the CPU time of peer.request")
    micros = statistics.median(direct) / IN_FLIGHT / CALLS_EACH * 1e6
    table = markdown(
        ["Loop", "`peer.request`, µs", "Group ÷ peer", "With `key`", "With `idempotent=True`"],
        [backend.name, *(f"{figure:.2f}" for figure in (micros, *ratios))],
    )
    checks.table("group_cost", table, f"Medians of {ROUNDS} rounds.", cpu_seconds=seconds)
