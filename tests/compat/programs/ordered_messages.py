"""A blocking handler gets one sender's messages in turn, unless it passes `ordered=False`."""

import threading
import time

import ztransport.sync as zt

states, jobs, both = [], [], threading.Barrier(2)


def record(message):
    time.sleep(0.2 if message.payload == b"paid" else 0)
    states.append(message.payload)


def work(message):
    both.wait(60)
    jobs.append(message.payload)


with zt.open_node("127.0.0.1:0", cluster="shop", node_id="server", tls=None) as server:
    server.handle("states", record)
    server.handle("jobs", work, ordered=False)
    with zt.open_node(None, cluster="shop", node_id="client", tls=None) as client:
        peer = client.connect(server.address)
        for payload in b"paid", b"shipped":
            peer.send("states", payload)
            peer.send("jobs", payload)
assert states == [b"paid", b"shipped"], states
assert len(jobs) == 2, jobs
