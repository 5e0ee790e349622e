"""The load of `ztransport.sync`, as a client and as a server."""

from __future__ import annotations

import contextlib
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import ztransport.sync as zt
from scripts.training.load import BATCHES, CALLS, LARGE, SMALL, payloads
from ztransport import Rejected
from ztransport.pubsub import sync as pubsub


def call(peer: zt.Peer) -> None:
    """Send requests and messages, from one thread and from several."""

    def request(count: int) -> None:
        for payload in payloads(count):
            peer.request("t.T/plain", payload)

    request(CALLS)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(request, [CALLS // 4] * 4))
    for payload in payloads(5 * CALLS):
        peer.send("events", payload)
    for _ in range(BATCHES):
        peer.request_many("t.T/plain", SMALL)
        peer.send_many("events", SMALL)
        for payload in LARGE:
            peer.request("t.T/plain", payload)
        with contextlib.suppress(Rejected):
            peer.request("t.T/rejects", b"")


def stream(peer: zt.Peer) -> None:
    """Run a conversation, short streams and bursts."""
    with peer.open_stream("t.T/rows") as rows:
        for payload in payloads(CALLS // 2):
            rows.send(payload)
            next(rows)
    for count in [1] * 5 * BATCHES + [len(SMALL)] * BATCHES:
        with peer.open_stream("t.T/rows") as rows:
            for payload in payloads(count):
                rows.send(payload)
            rows.finish()
            list(rows)


def call_group(node: zt.Node, addresses: list[str]) -> None:
    """Call the members of a group in turn, and all at once."""
    with zt.open_group(node, addresses) as group:
        for payload in payloads(CALLS // 2):
            group.request("t.T/plain", payload)
            group.request_all("t.T/plain", payload)
            node.connect(addresses[0]).request("t.T/plain", payload, timeout=30.0)
        for payload in payloads(5 * CALLS):
            group.send("events", payload)


def publish(broker: zt.Peer) -> None:
    """Publish to a topic, and then read it."""
    with pubsub.subscribe(broker, "blocking") as subscriber:
        for payload in payloads():
            pubsub.publish(broker, "blocking", payload)
        for _ in range(CALLS):
            next(subscriber)
            subscriber.acknowledge()


def add_handlers(node: zt.Node) -> None:
    """Serve the same subjects as the asynchronous server, in threads."""

    def rejects(_: zt.Message) -> bytes:
        raise Rejected(5)

    def rows(stream: zt.Stream) -> None:
        for row in stream:
            stream.send(row)

    node.handle("t.T/plain", lambda message: message.payload)
    node.handle("t.T/rejects", rejects)
    node.handle_stream("t.T/rows", rows)


def read_events(events: zt.Subscription) -> None:
    """Read a subscription until its node closes."""
    for event in events:
        _ = event.payload


def drive(options: dict[str, Any], address: str, *, has_broker: bool) -> None:
    """Call the asynchronous server and a blocking one, and then end both."""
    with (
        ThreadPoolExecutor(1) as reader,
        zt.open_node("127.0.0.1:0", **options | {"node_id": "blocking"}) as server,
        zt.open_node(None, **options) as node,
    ):
        add_handlers(server)
        reader.submit(read_events, server.subscribe("events"))
        addresses = [address, str(server.address)]
        for peer in map(node.connect, addresses):
            call(peer)
            stream(peer)
        call_group(node, addresses)
        if has_broker:
            publish(node.connect(address))
        for subject in ("events", "batches"):
            node.connect(address).send(subject, b"")
