"""Opens brokers, gateways and their clients on loopback, and publishes and reads topics."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import ztransport as zt
from ztransport.broker import OFFSET, Broker, open_broker
from ztransport.gateway import Gateway, open_gateway
from ztransport.pubsub import Subscriber
from ztransport.topics import Partition, Topics

CLUSTER = "tests"
LOOPBACK = "127.0.0.1:0"


@asynccontextmanager
async def broker(
    topics: Topics | None = None, address: str = LOOPBACK, **settings: Any
) -> AsyncIterator[Broker]:
    """Open a plaintext broker, by default in memory; `settings` go to `open_broker`."""
    topics = Topics(None) if topics is None else topics
    chosen: dict[str, Any] = {"cluster": CLUSTER, "node_id": "broker", "tls": None, **settings}
    async with open_broker(address, topics=topics, **chosen) as opened:
        yield opened


@asynccontextmanager
async def client(
    address: str, node_id: str = "client", *, pooled: bool = True, **limits: int
) -> AsyncIterator[zt.Peer]:
    """Dial a broker or gateway. Leaving the block closes the connection without a drain."""
    settings: dict[str, Any] = {"cluster": CLUSTER, "node_id": node_id, "tls": None}
    async with zt.open_node(None, limits=zt.Limits(**limits), drain_timeout=0, **settings) as node:
        yield await node.connect(address, pooled=pooled)


@asynccontextmanager
async def served(
    topics: Topics | None = None, **settings: Any
) -> AsyncIterator[tuple[Broker, zt.Peer]]:
    """Yield a broker, and a client's peer handle for it."""
    async with broker(topics, **settings) as opened, client(opened.node.address) as peer:
        yield opened, peer


@asynccontextmanager
async def gateway(*addresses: str, **settings: Any) -> AsyncIterator[Gateway]:
    """Open a plaintext gateway; `settings` go to `open_gateway`."""
    chosen: dict[str, Any] = {"cluster": CLUSTER, "node_id": "gateway", "tls": None, **settings}
    async with open_gateway(LOOPBACK, brokers=addresses, **chosen) as opened:
        yield opened


async def publish(peer: zt.Peer, topic: bytes, messages: list[bytes], **metadata: bytes) -> None:
    """Publish the messages, and return once the broker has acknowledged all of them."""
    async with peer.open_stream("publish", topic, metadata=metadata) as stream:
        await stream.send_many(messages)
        await stream.acknowledged(len(messages))
        stream.finish()
        assert [chunk async for chunk in stream] == []


async def offset_of(stream: zt.Stream) -> int:
    """Read a subscription's first message, which confirms it and carries its start offset."""
    (offset,) = OFFSET.unpack(await stream.__anext__())
    return int(offset)


async def take(source: zt.Stream | Subscriber, count: int) -> list[Any]:
    """Read exactly ``count`` messages, and acknowledge all that came before the last."""
    messages = []
    for _ in range(count):
        if isinstance(source, Subscriber):
            source.acknowledge()
        messages.append(await source.__anext__())
    return messages


async def drained(stream: zt.Stream) -> list[bytes]:
    """Read a stream to its end, and return its messages."""
    return [chunk async for chunk in stream]


async def listing(peer: zt.Peer, topic: bytes = b"") -> list[dict[str, Any]]:
    """Return the partitions of all pages. A busy broker ends a page early."""
    partitions: list[dict[str, Any]] = []
    metadata: dict[str, bytes] = {}
    while True:
        page = json.loads(await peer.request("topics", topic, metadata=metadata))
        partitions += page["partitions"]
        if page["next"] is None:
            return partitions
        metadata["after"] = page["next"].encode()


async def lags(broker: Broker) -> dict[str, int]:
    """Return the number of messages that each name has not acknowledged, in all topics."""
    async with client(broker.node.address, "operator") as peer:
        partitions = await listing(peer)
    found: dict[str, int] = {}
    for partition in partitions:
        for entry in partition["subscribers"]:
            found[entry["name"]] = found.get(entry["name"], 0) + entry["lag"]
    return found


def committed(partition: Partition) -> int:
    """Return the first offset that is not acknowledged. `Partition.begin` follows it later."""
    return partition._log.subscribers.committed()
