"""A whole topic through a gateway: order, a stored position, a dead broker, and a stop from another task."""

import asyncio
import json
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import trio
import ztransport as zt
from ztransport.pubsub import publish, subscribe


def server(words):
    shared = "--listen 127.0.0.1:0 --cluster post --partitions 3 --plaintext --drain-timeout 1"
    process = subprocess.Popen(f"ztransport {words} {shared}".split(), stdout=subprocess.PIPE)
    return process, json.loads(process.stdout.readline())["address"]


@asynccontextmanager
async def client():
    async with zt.open_node(None, cluster="post", node_id="billing", tls=None) as node:
        yield await node.connect(address, wait=60)


async def begin():
    async with client() as peer:
        for number in range(12):
            await publish(peer, "orders", bytes([number]), partition=number % 3)
        async with subscribe(peer, "orders", partition="all") as orders:
            for _ in range(5):
                payload, offset, position = await anext(orders)
                assert offset == payload[0] // 3
                got.extend(payload)
                orders.acknowledge()
        Path("position").write_bytes(position)


async def resume():
    gaps, position = [], Path("position").read_bytes()
    async with client() as peer:
        async with subscribe(
            peer, "orders", partition="all", position=position, on_gap=gaps.append
        ) as orders:
            for _ in range(7):
                got.extend((await anext(orders)).payload)
                orders.acknowledge()
            reading = asyncio.ensure_future(anext(orders, None))
            await asyncio.sleep(0.1)
            await orders.unsubscribe()
            assert (await reading, gaps) == (None, [])

        second.kill()  # It has partition 1.
        second.wait(60)
        async with subscribe(peer, "parcels", partition="all") as parcels:
            await publish(peer, "parcels", b"tea", partition=2)
            assert (await anext(parcels)).payload == b"tea"
            parcels.acknowledge()


(first, one), (second, other) = (
    server("broker --node-id b0 --data-dir b0"),
    server("broker --node-id b1 --data-dir b1"),
)
gateway, address = server(f"gateway --broker {one} --broker {other}")
got = []
trio.run(begin)
asyncio.run(resume())
assert sorted(got, key=lambda number: number % 3) == [0, 3, 6, 9, 1, 4, 7, 10, 2, 5, 8, 11]
for process in gateway, first:
    process.terminate()
    assert process.wait(60) == 0
