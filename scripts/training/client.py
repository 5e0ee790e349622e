"""The load of an asynchronous client: requests, errors, messages, streams and groups."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any

import ztransport as zt
from scripts.training.load import BATCHES, CALLS, LARGE, METADATA, SMALL, Loop, calls
from ztransport.testing import loopback_cluster

METHODS = [f"t.T/{name}" for name in ("plain", "returns", "waits", "traced")]


async def requests(loop: Loop, peer: zt.Peer, methods: list[str]) -> None:
    """Send requests alone, concurrently and in batches, and some that are large or fail."""
    for method in methods:
        await loop.alone_and_together(calls(peer.request, method))
        await loop.repeat([partial(peer.request_many, method, SMALL)], BATCHES)
    await loop.repeat([calls(peer.request, "t.T/sleeps")] * 48)
    await loop.repeat([calls(peer.request, "t.T/plain", LARGE)] * 3, 3 * BATCHES)
    await loop.alone_and_together(calls(partial(peer.request, metadata=METADATA), "t.T/checks"))
    for method in ("t.T/rejects", "t.T/sheds"):
        await loop.repeat([partial(refused, peer, method)] * 4)


async def refused(callee: zt.Peer | zt.Group, subject: str) -> None:
    """Send a request that its handler refuses."""
    with contextlib.suppress(zt.Rejected, zt.Overloaded):
        await callee.request(subject, SMALL[0])


async def connections(loop: Loop, node: zt.Node, address: str) -> None:
    """Send requests on many connections, and on new ones."""
    peers = [await node.connect(address, pooled=False) for _ in range(40)]
    for method in METHODS:
        await loop.repeat([calls(peer.request, method) for peer in peers])

    async def visit() -> None:
        other = await node.connect(address, pooled=False)
        await other.request("t.T/plain", SMALL[0])
        await other.aclose()

    await loop.repeat([visit] * 2, 3 * BATCHES)


async def messages(loop: Loop, peer: zt.Peer) -> None:
    """Send one-way messages to a handler and to subscriptions."""

    async def send(subject: str, payloads: list[bytes]) -> None:
        for payload in payloads:
            await peer.send(subject, payload)

    async def send_nowait(subject: str) -> None:
        try:
            for payload in SMALL:
                peer.send_nowait(subject, payload)
        except zt.WouldBlock:
            await peer.wait_room(subject)

    for subject in ("note", "events", "batches"):
        await loop.repeat([partial(send, subject, SMALL)], 4 * BATCHES)
        await loop.repeat([partial(send, subject, LARGE)], BATCHES)
        await loop.repeat([partial(send_nowait, subject)], 2 * BATCHES)
        await loop.repeat([partial(peer.send_many, subject, SMALL)], 2 * BATCHES)


async def streams(loop: Loop, peer: zt.Peer) -> None:
    """Run short streams, bursts, uploads and conversations."""

    async def exchange(method: str, payloads: list[bytes]) -> None:
        async with peer.open_stream(method) as stream:
            await stream.send_many(payloads)
            stream.finish()
            async for _ in stream:
                pass

    async def converse() -> None:
        async with peer.open_stream("t.T/rows") as stream:
            for payload in SMALL:
                await stream.send(payload)
                await anext(stream)

    await loop.repeat([partial(exchange, "t.T/rows", SMALL[:3])] * 2, CALLS // 2)
    await loop.repeat([partial(exchange, "t.T/rows", SMALL)] * 2, 2 * BATCHES)
    for payloads in (SMALL, LARGE):
        await loop.repeat([partial(exchange, "t.T/upload", payloads)], BATCHES)
    for count in (1, 20):
        await loop.repeat([converse] * count, BATCHES // 2)


async def parts(loop: Loop, peer: zt.Peer) -> None:
    """Upload large buffers."""
    async with peer.open_stream("t.T/parts") as stream:

        async def upload() -> None:
            await stream.send_parts(LARGE * 5)
            await anext(stream)

        await loop.repeat([upload], BATCHES // 2)


async def groups(loop: Loop, node: zt.Node, options: dict[str, Any]) -> None:
    """Call replicas in turn, by key, and all at once."""

    def reject(_: zt.Message) -> bytes:
        raise zt.Rejected(5)

    names = ["replica-1", "replica-2", "replica-3"]
    shared = {name: value for name, value in options.items() if name != "node_id"}
    async with loopback_cluster(names, **shared) as replicas:
        for replica in replicas:
            replica.handle("echo", lambda message: message.payload)
            replica.handle("note", lambda _: None)
            replica.handle("rejects", reject)
        async with zt.open_group(node, [replica.address for replica in replicas]) as group:
            await loop.alone_and_together(calls(group.request, "echo"))
            await loop.alone_and_together(calls(partial(group.request, key=b"order-7"), "echo"))
            await loop.repeat([calls(group.request_all, "echo")])
            await loop.repeat([calls(partial(group.request_all, quorum=2), "echo")] * 8)
            await loop.repeat([calls(group.send, "note")], 4 * CALLS)
            await loop.repeat([calls(group.send_all, "note")])
            await loop.repeat([partial(refused, group, "rejects")] * 4)


async def drive(loop: Loop, options: dict[str, Any], address: str) -> None:
    """Offer every kind of work to a server of the same event loop."""
    async with zt.open_node(None, **options) as node:
        peer = await node.connect(address)
        await requests(loop, peer, [*METHODS, "t.T/relayed"])
        await messages(loop, peer)
        await streams(loop, peer)
        await parts(loop, peer)
        await connections(loop, node, address)
        await groups(loop, node, options)
        grpc = await node.connect(address, protocol="grpc")
        await requests(loop, grpc, [*METHODS[:2], "t.T/typed"])
        await streams(loop, grpc)
        zeebe = await node.connect(address, protocol="zeebe")
        await loop.alone_and_together(calls(zeebe.request, "t.T/plain"))
    # By default, a node polls only if the machine has a core to spare.
    for idle in ("sleep", "spin"):
        async with zt.open_node(None, **options | {"idle": idle}) as node:
            peer = await node.connect(address)
            await loop.repeat([calls(peer.request, "t.T/plain")], CALLS // 4)
