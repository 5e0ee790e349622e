"""A killed broker keeps its messages and offsets, and an operator lists and releases them."""

import json
import subprocess

import trio
import ztransport as zt
from ztransport.pubsub import publish, subscribe
from ztransport.testing import loopback_broker

SHARED = "--cluster loopback --plaintext"


def start():
    words = f"ztransport broker --data-dir store --retention 1h --storage-bytes-max 1GiB {SHARED}"
    process = subprocess.Popen(words.split(), stdout=subprocess.PIPE)
    return process, json.loads(process.stdout.readline())["address"]


def topics(words):
    printed = subprocess.check_output(f"ztransport topics {words} --json {SHARED}".split())
    return {topic["topic"]: topic for topic in json.loads(printed)}


async def fill(address):
    async with zt.open_node(None, cluster="loopback", node_id="shop", tls=None) as node:
        peer = await node.connect(address)
        await publish(peer, "orders", b"tea")
        await publish(peer, "typo", b"soup")
        async with subscribe(peer, "orders", name="billing"):
            pass
        async with subscribe(peer, "orders", name="mailer", start="latest") as orders:
            await publish(peer, "orders", b"milk")
            assert (await anext(orders)).payload == b"milk"


async def fill_a_test_broker():
    async with loopback_broker() as broker:
        await fill(broker.node.address)


trio.run(fill_a_test_broker)
broker, address = start()
trio.run(fill, address)
broker.kill()
broker.wait(60)

broker, address = start()
listed = topics(f"{address} orders --forget shop#mailer")
(billing,) = listed["orders"]["subscribers"]
assert (billing["name"], billing["lag"], billing["lag_bytes"]) == ("shop#billing", 2, 7)
assert not any(topic["unread"] for topic in topics(f"{address} typo --drop-unread").values())
broker.terminate()
assert broker.wait(60) == 0
