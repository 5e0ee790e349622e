"""Services that are declared at their broker get every message, although another has consumed it."""

import json
import subprocess
from pathlib import Path

import trio
import ztransport as zt
from prometheus_client import CollectorRegistry
from ztransport.broker import open_broker
from ztransport.metrics import Collector
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics


async def read(address, name, count, publishes=0):
    got, gaps = [], []
    async with zt.open_node(None, cluster="post", node_id=name, tls=None) as node:
        peer = await node.connect(address, wait=60)
        async with subscribe(peer, "orders", partition="all", on_gap=gaps.append) as orders:
            for number in range(publishes):
                await publish(peer, "orders", bytes([number]), partition=number % 2)
            with trio.fail_after(60):
                for _ in range(count):
                    got.append((await anext(orders)).payload[0])
                    orders.acknowledge()
            return sorted(got), gaps


async def check(address):
    assert (await read(address, "undeclared", 6, publishes=6))[0] == [*range(6)]
    for name in "billing", "shipping":
        assert await read(address, name, 6) == ([*range(6)], [])


command = "ztransport broker --listen 127.0.0.1:0 --cluster post --partitions 2 --plaintext --drain-timeout 1 --in-memory"
Path("broker.toml").write_text('[subscribers]\norders = ["billing", "shipping"]\n')
for words in "--subscriber orders=billing --subscriber orders=shipping", "--config broker.toml":
    broker = subprocess.Popen(f"{command} {words}".split(), stdout=subprocess.PIPE)
    trio.run(check, json.loads(broker.stdout.readline())["address"])
    broker.terminate()
    assert broker.wait(60) == 0
assert (
    subprocess.run(
        f"{command} --subscriber orders".split(), capture_output=True, timeout=100
    ).returncode
    == 2
)


async def embedded():
    topics = Topics(
        None,
        partitions=2,
        queue_messages_max=8,
        subscribers={"orders": ["billing", "shipping", "misspelt"]},
    )
    settings = {
        "cluster": "post",
        "node_id": "b",
        "tls": None,
        "drain_timeout": 1,
        "subscriber_hold": 0,
    }
    async with open_broker("127.0.0.1:0", topics=topics, **settings) as broker:
        registry = CollectorRegistry()
        registry.register(Collector(broker.node))
        gauge = "ztransport_broker_absent_subscribers", {"node": "b"}
        assert await trio.to_thread.run_sync(registry.get_sample_value, *gauge) == 3
        await check(broker.node.address)
        async with zt.open_node(None, cluster="post", node_id="shop", tls=None) as node:
            peer = await node.connect(broker.node.address)
            for _ in range(8):  # Absent names block no publisher.
                await publish(peer, "orders", b"more", partition=0)


trio.run(embedded)
for wrong in {"orders": "billing"}, {"orders": [""]}, ["orders"]:
    try:
        Topics(None, subscribers=wrong)
    except zt.ConfigurationError:
        continue
    raise AssertionError(f"{wrong} was accepted")
