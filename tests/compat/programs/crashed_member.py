"""A test crashes a node, under Trio, asyncio and threads. Callers lose it, and members declare it failed."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
import ztransport as zt
import ztransport.sync
from ztransport.testing import crash, loopback_cluster

QUICK = zt.ClusterSettings(probe_interval_ms=100, gossip_interval_ms=20, failure_timeout_ms=2000)
SHARED = {"key": os.urandom(32), "settings": QUICK}


async def next_kind(events, *kinds):
    async for event in events:
        if event.kind in kinds and event.member.name == "silo":
            return event.kind


async def main():
    async with (
        loopback_cluster(["barn", "silo"]) as (barn, silo),
        zt.open_cluster(barn, **SHARED) as cluster,
    ):

        @silo.handle("store")
        async def store(message):
            await message.peer.request("copy", message.payload, timeout=60)

        barn.handle("copy", lambda message: crash(silo))
        events, address = cluster.events(), silo.address
        async with zt.open_cluster(silo, seeds=[barn.address], **SHARED):
            await next_kind(events, "joined")
            with pytest.raises(zt.ConnectionLost) as lost:
                await (await barn.connect(address)).request("store", b"rye", timeout=60)
            assert not lost.value.retry_safe
            with pytest.raises(zt.Closed):
                await silo.connect(barn.address)
        assert await next_kind(events, "failed", "left") == "failed"
    crash(silo)  # It is closed, so this has no effect.
    async with zt.open_node(address, cluster="loopback", node_id="silo", tls=None) as again:
        assert again.address == address


trio.run(main)
asyncio.run(main())

begun, released = threading.Event(), threading.Event()
with (
    zt.sync.open_node("127.0.0.1:0", cluster="farm", node_id="silo", tls=None) as server,
    zt.sync.open_node(None, cluster="farm", node_id="barn", tls=None) as client,
    ThreadPoolExecutor(1) as threads,
):

    @server.handle("store")
    def wait(message):
        begun.set()
        released.wait(60)

    call = threads.submit(client.connect(server.address).request, "store", b"rye", timeout=60)
    assert begun.wait(60)
    crash(server)
    released.set()
    assert isinstance(call.exception(60), zt.ConnectionLost)
