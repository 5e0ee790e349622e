"""A peer is dialled by name while a batch fills the program's threads. A test crashes a whole gateway."""

import asyncio
import threading

import pytest
import trio
import ztransport as zt
from ztransport.broker import open_broker
from ztransport.gateway import open_gateway
from ztransport.pubsub import publish
from ztransport.testing import crash
from ztransport.topics import Topics

SHARED = {"cluster": "mill", "tls": None}


async def call_by_name(release):
    try:
        async with (
            zt.open_node("127.0.0.1:0", node_id="silo", **SHARED) as server,
            zt.open_node(None, node_id="barn", **SHARED) as client,
        ):
            server.handle("weigh", lambda message: b"12 kg")
            peer = await client.connect(server.address.replace("127.0.0.1", "localhost"))
            assert await peer.request("weigh", b"rye", timeout=60) == b"12 kg"
    finally:
        release.set()


async def batch_on_trio(release):
    async with trio.open_nursery() as jobs:
        for _ in range(100):
            jobs.start_soon(trio.to_thread.run_sync, release.wait)
        await trio.sleep(0.2)
        await call_by_name(release)


async def batch_on_asyncio(release):
    await asyncio.gather(
        *(asyncio.to_thread(release.wait) for _ in range(100)), call_by_name(release)
    )


async def crashed_gateway():
    async with (
        open_broker("127.0.0.1:0", node_id="broker", topics=Topics(None), **SHARED) as broker,
        open_gateway(
            "127.0.0.1:0", brokers=[broker.node.address], node_id="gateway", **SHARED
        ) as gateway,
        zt.open_node(None, node_id="barn", **SHARED) as client,
    ):
        peer = await client.connect(gateway.node.address)
        assert await publish(peer, "sacks", b"rye", timeout=60) == 0 and broker.node.peer_count
        crash(gateway.node)
        with trio.fail_after(30):
            while broker.node.peer_count:
                await trio.sleep(0.05)
        with pytest.raises(zt.Error):
            await publish(peer, "sacks", b"oats", timeout=1)


trio.run(batch_on_trio, threading.Event())
asyncio.run(batch_on_asyncio(threading.Event()))
trio.run(crashed_gateway)
