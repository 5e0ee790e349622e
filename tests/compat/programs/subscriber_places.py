"""A broker keeps the place of a subscriber that crashes, and names its epoch."""

import json
import subprocess
import sys

import ztransport.sync as zt

CRASH = """
import os, sys, ztransport.sync as zt
with zt.open_node(None, cluster="post", node_id="billing", tls=None) as node:
    with node.connect(sys.argv[1]).open_stream("subscribe", b"orders") as orders:
        next(orders)
        os._exit(0)
"""
words = "ztransport broker --data-dir store --listen 127.0.0.1:0 --cluster post --plaintext --subscriber-grace 5m --drain-timeout 1"
broker = subprocess.Popen(words.split(), stdout=subprocess.PIPE)
address = json.loads(broker.stdout.readline())["address"]
subprocess.run([sys.executable, "-c", CRASH, address], check=True, timeout=100)

for name in "shipping", "billing":
    with zt.open_node(None, cluster="post", node_id=name, tls=None) as node:
        peer = node.connect(address)
        with peer.open_stream("subscribe", b"orders", metadata={"with_epoch": b""}) as orders:
            assert next(orders) == bytes(8) + peer.request("epoch", b"", timeout=60)
            if name == "shipping":
                peer.request("publish", b"tea", metadata={"topic": b"orders"}, timeout=60)
            assert next(orders) == b"tea"
            orders.acknowledge(2)

broker.terminate()
assert broker.wait(60) == 0
