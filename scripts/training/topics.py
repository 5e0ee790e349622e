"""The load of a broker, directly and through a gateway, and that of the edge."""

from __future__ import annotations

import itertools
from functools import partial
from typing import Any

import ztransport as zt
from scripts.training import client
from scripts.training.load import BATCHES, CALLS, SMALL, Loop, calls
from scripts.training.server import PARTITIONS
from ztransport import pubsub
from ztransport.edge import Access, Rule, open_upstream_edge
from ztransport.gateway import open_gateway

FIRST = {"partition": b"0"}


async def fan_out(loop: Loop, node: zt.Node, address: str) -> None:
    """Publish on a stream to many subscribers."""
    peers = [await node.connect(address, pooled=False) for _ in range(30)]
    readers = [await peer.open_stream("subscribe", b"news", metadata=FIRST) for peer in peers]
    for reader in readers:
        await anext(reader)

    async def deliver(payloads: list[bytes], readers: list[zt.Stream]) -> None:
        for payload in payloads:
            await writer.send(payload)
        for reader, _ in itertools.product(readers, payloads):
            await anext(reader)

    async with peers[0].open_stream("publish", b"news", metadata=FIRST) as writer:
        await loop.repeat([partial(deliver, SMALL[:1], readers)], CALLS // 8)
        for reader in readers[1:]:
            reader.close()
        await loop.repeat([partial(deliver, SMALL[:1], readers[:1])])
        await loop.repeat([partial(deliver, SMALL, readers[:1])], 3 * BATCHES)
    readers[0].close()


async def publish(loop: Loop, peer: zt.Peer, topic: str) -> None:
    """Publish with `pubsub`, and acknowledge each message."""
    async with pubsub.subscribe(peer, topic) as subscriber:

        async def deliver(count: int) -> None:
            sends = [partial(pubsub.publish, peer, topic, one, key=one) for one in SMALL[:count]]
            await loop.together(list(sends))
            for _ in sends:
                await anext(subscriber)
                subscriber.acknowledge()

        await loop.repeat([partial(deliver, 1)], CALLS // 2)
        await loop.repeat([partial(deliver, len(SMALL))], BATCHES)


async def forward(loop: Loop, node: zt.Node, options: dict[str, Any], address: str) -> None:
    """Send gRPC calls through an edge."""
    access = Access([Rule(callers=["anonymous"], calls=["t.T/*"])])
    tls = options["tls"]
    async with open_upstream_edge(
        "127.0.0.1:0", upstreams=[address], tls=tls, upstream_tls=tls, access=access
    ) as edge:
        peer = await node.connect(edge.node.address, protocol="grpc")
        await loop.alone_and_together(calls(peer.request, "t.T/plain"))
        await client.streams(loop, peer)
        await peer.aclose()


async def drive(loop: Loop, options: dict[str, Any], address: str) -> None:
    """Offer this load to a server on Trio."""
    of_gateway = options | {"node_id": "gateway", "partitions": PARTITIONS}
    async with (
        zt.open_node(None, **options) as node,
        open_gateway("127.0.0.1:0", brokers=[address], **of_gateway) as gateway,
    ):
        await fan_out(loop, node, address)
        await publish(loop, await node.connect(address), "direct")
        peer = await node.connect(gateway.node.address)
        await publish(loop, peer, "relayed")
        await peer.aclose()
        await forward(loop, node, options, address)
