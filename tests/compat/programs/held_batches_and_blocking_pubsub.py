"""Named readers, held messages, batches, a live view and the blocking client, at one broker."""

import asyncio
import itertools
import json
import subprocess

import ztransport as zt
import ztransport.sync
from ztransport import pubsub
from ztransport.pubsub import sync as blocking

words = "ztransport broker --data-dir store --cluster shop --plaintext --subscriber orders=shop --subscriber orders=shop#mailer"
broker = subprocess.Popen(words.split(), stdout=subprocess.PIPE)
address = json.loads(broker.stdout.readline())["address"]
ORDERS = [b"%d" % number for number in range(10)]


async def main():
    async with zt.open_node(None, cluster="shop", node_id="shop", tls=None) as node:
        peer = await node.connect(address)
        async with pubsub.subscribe(peer, "orders", durable=False) as view:
            for order in ORDERS:
                await pubsub.publish(peer, "orders", order)
            assert [(await anext(view)).payload for _ in ORDERS] == ORDERS
        async with pubsub.subscribe(peer, "orders", hold=True) as orders:
            held = [await anext(orders) for _ in range(4)]
            orders.acknowledge(held[1], held[0], held[3])
        async with pubsub.subscribe(peer, "orders") as orders:
            assert (await anext(orders)).payload == ORDERS[2]
        got = []
        async with pubsub.subscribe(peer, "orders", name="mailer") as orders:
            async for batch in orders.batches(3):
                got += [order.payload for order in batch]
                orders.acknowledge(*batch)
                if len(got) == len(ORDERS):
                    break
        assert got == ORDERS


asyncio.run(main())
with ztransport.sync.open_node(None, cluster="shop", node_id="shop", tls=None) as node:
    peer = node.connect(address)
    blocking.publish(peer, "orders", b"last")
    got = []
    with blocking.subscribe(peer, "orders") as orders:
        for order in itertools.islice(orders, 9):
            got.append(order.payload)
            orders.acknowledge()
    assert got == [*ORDERS[2:], b"last"], got
broker.kill()
