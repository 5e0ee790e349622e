"""A publisher and a subscriber use a group of two gateways, which are restarted in turn."""

import asyncio
import json
import random
import subprocess

import ztransport as zt
from ztransport.pubsub import publish, subscribe


def server(words):
    process = subprocess.Popen(
        f"ztransport {words} --cluster post --plaintext".split(), stdout=subprocess.PIPE
    )
    return process, json.loads(process.stdout.readline())["address"]


def gateway(number, address):
    return server(f"gateway --node-id g{number} --listen {address} --broker {inner}")


def stop(process):
    process.terminate()
    assert process.wait(60) == 0


async def main():
    gaps = []
    async with (
        zt.open_node(None, cluster="post", node_id="billing", tls=None) as node,
        zt.open_group(node, [address for _, address in gateways]) as group,
        subscribe(group, "orders", on_gap=gaps.append) as orders,
    ):
        for number, (process, address) in enumerate(gateways):  # One of them has the subscription.
            assert await publish(group, "orders", b"before", timeout=100) == 2 * number
            await asyncio.to_thread(stop, process)
            assert await publish(group, "orders", b"during", timeout=100) == 2 * number + 1
            assert (await anext(orders))[:2] == (b"before", 2 * number)
            orders.acknowledge()
            assert (await anext(orders))[:2] == (b"during", 2 * number + 1)
            orders.acknowledge()
            gateways[number] = await asyncio.to_thread(gateway, number, address)
        await orders.unsubscribe()
    assert not gaps


broker, inner = server("broker --data-dir store --listen 127.0.0.1:0")
# On an address of its own, no other program takes a gateway's port during the restart.
gateways = [gateway(number, f"127.0.{random.randint(1, 250)}.1:0") for number in range(2)]
asyncio.run(main())
for process in *(process for process, _ in gateways), broker:
    stop(process)
