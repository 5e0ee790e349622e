"""The broker's client through a gateway: places, a stored position, a full queue and a broker's restart."""

import asyncio
import json
import random
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import trio
import ztransport as zt
from ztransport.pubsub import Delivery, publish, subscribe
from ztransport.topics import partition_of

NORTH = partition_of({"key": b"north"}, 2)


def server(words):
    shared = "--cluster post --partitions 2 --plaintext --drain-timeout 1"
    process = subprocess.Popen(f"ztransport {words} {shared}".split(), stdout=subprocess.PIPE)
    return process, json.loads(process.stdout.readline())["address"]


def stop(process):
    process.terminate()
    assert process.wait(60) == 0


@asynccontextmanager
async def client(name):
    async with zt.open_node(None, cluster="post", node_id=name, tls=None) as node:
        yield await node.connect(address, wait=60)


async def places():
    async with client("billing") as peer:
        assert [await publish(peer, "orders", one, key="north") for one in (b"tea", b"milk")] == [
            0,
            1,
        ]
        async with subscribe(peer, "orders", partition=NORTH) as orders:
            payload, offset, position = first = await anext(orders)
            assert isinstance(first, Delivery) and (payload, offset) == (b"tea", 0)
            Path("position").write_bytes(position)
            orders.acknowledge()
    async with client("shipping") as peer, subscribe(peer, "orders", partition=NORTH) as orders:
        await publish(peer, "orders", memoryview(b"sugar"), key="north", timeout=None)
        async for order in orders:
            orders.acknowledge()
            if order.payload == b"sugar":
                await orders.unsubscribe()
    async with client("billing") as peer:
        async with subscribe(peer, "orders", partition=NORTH) as orders:
            assert (await anext(orders)).payload == b"milk"
            orders.acknowledge()
        for _ in range(5):
            await publish(peer, "unread", b"", partition=1)
        for options, expected in (
            ({"partition": 1, "timeout": 0.04}, (zt.Overloaded, zt.DeadlineExceeded)),
            ({"partition": 2}, zt.Rejected),
            ({"partition": 1, "key": "north"}, zt.ConfigurationError),
        ):
            try:
                await publish(peer, "unread", b"", **options)
                raise AssertionError(options)
            except expected:
                pass


async def restart():
    gaps, position = [], Path("position").read_bytes()
    broker.kill()  # It still holds "sugar".
    broker.wait(60)
    async with client("billing") as peer:
        publishing = asyncio.ensure_future(
            publish(peer, "orders", b"coffee", key="north", timeout=100)
        )
        successor, _ = await asyncio.to_thread(server, f"broker --in-memory --listen {inner}")
        assert await publishing == 0
        async with subscribe(
            peer, "orders", partition=NORTH, position=position, on_gap=gaps.append
        ) as orders:
            coffee = await anext(orders)
        assert (coffee.payload, gaps) == (b"coffee", [None])
        await publish(peer, "orders", b"cake", key="north")
        async with subscribe(
            peer, "orders", partition=NORTH, position=coffee.position, on_gap=gaps.append
        ) as orders:
            assert ((await anext(orders)).payload, gaps) == (b"cake", [None])
            orders.acknowledge()
    return successor


# On an address of its own, no other program takes the broker's port during the restart.
broker, inner = server(
    f"broker --in-memory --listen 127.0.{random.randint(1, 250)}.1:0 --queue-messages-max 5"
)
gateway, address = server(f"gateway --listen 127.0.0.1:0 --broker {inner}")
trio.run(places)
broker = asyncio.run(restart())
stop(gateway)
stop(broker)
