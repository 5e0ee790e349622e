"""Measures each side's peak memory while 1 GB of arrays is sent with `send_parts`."""

import asyncio
import re
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np

import ztransport as zt
from tests.support import children

ARRAYS = 10
GROWTH_MIB_MAX = 64
SETTINGS = {"cluster": "memory", "node_id": "n", "tls": None}


def resident_bytes(field):
    return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) << 10


def receive(pipe, items):
    async def handler(stream):
        before = resident_bytes("VmRSS")
        parts = await stream.receive_parts(
            bytes_max=8 * ARRAYS * items, allocate=lambda size: np.empty(size // 8)
        )
        grown = resident_bytes("VmHWM") - before
        assert [(part.min(), part.max()) for part in parts] == [(n, n) for n in range(ARRAYS)]
        await stream.send(b"%d" % grown)

    async def main():
        async with zt.open_node("127.0.0.1:0", **SETTINGS) as node:
            node.handle_stream("arrays", handler)
            pipe.send(node.address)
            await asyncio.sleep(300)

    asyncio.run(main())


async def send(address, items):
    arrays = [np.full(items, float(number)) for number in range(ARRAYS)]
    async with zt.open_node(None, **SETTINGS) as node:
        peer = await node.connect(address)
        async with peer.open_stream("arrays") as stream:
            before, began = resident_bytes("VmRSS"), time.monotonic()
            await stream.send_parts(arrays)
            print(f"the parts were sent in {time.monotonic() - began:.1f} s")
            receiver = int(await anext(stream)) - 8 * ARRAYS * items
    return {"sender": resident_bytes("VmHWM") - before, "receiver": receiver}


def check(items, checks):
    with ExitStack() as stack:
        _, _, address = children.start(stack, receive, items)
        for side, grown in asyncio.run(send(address, items)).items():
            checks.at_most(f"{side}'s growth beyond the data", grown / 2**20, GROWTH_MIB_MAX, "MiB")
