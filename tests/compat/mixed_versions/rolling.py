"""One process of a deployment that is upgraded. Both builds run this file.

It prints a line when it is ready, and shuts down gracefully when its input ends. A client also
prints the name of each message that it has had confirmed, or has processed.
"""

import itertools
import logging
import os
import sys
from contextlib import suppress

import trio

import ztransport as zt
from ztransport.broker import open_broker
from ztransport.gateway import open_gateway
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

PARTITIONS = 4
SETTINGS = {"cluster": "mixed", "tls": None, "drain_timeout": 30}


async def serve(line):
    print(line, flush=True)
    await trio.to_thread.run_sync(sys.stdin.read)


async def broker(address, directory, *declared):
    topics = Topics(directory, partitions=PARTITIONS, subscribers={"orders": declared})
    async with open_broker(address, node_id="broker", topics=topics, **SETTINGS) as opened:
        await serve(opened.node.address)


async def gateway(address, *brokers):
    async with open_gateway(
        address, brokers=brokers, node_id="gateway", partitions=PARTITIONS, **SETTINGS
    ) as opened:
        await serve(opened.node.address)


async def publisher(address, name):
    async def keep_publishing(partition):
        for number in itertools.count():
            order = f"{name}-{os.getpid()}-{partition}-{number}"
            with suppress(ConnectionError, zt.ShuttingDown):  # The outcome is unknown.
                await publish(peer, "orders", order.encode(), partition=partition)
                print(order, flush=True)
            await trio.sleep(0.02)

    async with zt.open_node(None, node_id=name, **SETTINGS) as node, trio.open_nursery() as tasks:
        peer = await node.connect(address)
        for partition in range(PARTITIONS):
            tasks.start_soon(keep_publishing, partition)
        await serve("ready")
        tasks.cancel_scope.cancel()


async def subscriber(address, name):
    async def keep_reading():
        async for order in orders:
            print(order.payload.decode(), flush=True)
            orders.acknowledge()

    async with (
        zt.open_node(None, node_id=name, **SETTINGS) as node,
        subscribe(await node.connect(address), "orders") as orders,
        trio.open_nursery() as tasks,
    ):
        tasks.start_soon(keep_reading)
        await serve("ready")
        tasks.cancel_scope.cancel()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    roles = {role.__name__: role for role in (broker, gateway, publisher, subscriber)}
    trio.run(roles[sys.argv[1]], *sys.argv[2:])
