"""Peer handles: listing them, waiting for them, and closing their connections."""

from __future__ import annotations

import gc
import random
import threading
from contextlib import AsyncExitStack
from typing import Any

import pytest

import ztransport as zt
from tests.support.addresses import own_loopback
from tests.support.backends import Backend, TrioBackend, every_backend, open_node, pair


@every_backend
async def test_node_peers_lists_the_connected_peers(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        assert [one.node_id for one in server.peers] == ["client"]
        seen: list[Any] = []
        server.handle("who", lambda message: seen.append(message.peer))
        await peer.request("who", b"")
        assert server.peers == tuple(seen)
        assert server.peers[0].is_up
        await peer.aclose()
        while server.peers:
            await server.peers_changed()


@every_backend
async def test_peers_changed_wakes_a_task_as_peers_connect(backend: Backend) -> None:
    async with (
        open_node(backend) as server,
        backend.tasks() as tasks,
        AsyncExitStack() as stack,
    ):
        enough = backend.Event()

        async def wait_for_three() -> None:
            while len(server.peers) < 3:
                await server.peers_changed()
            enough.set()

        tasks.start(wait_for_three)
        for name in "abc":
            assert not enough.is_set()
            node = await stack.enter_async_context(open_node(backend, None, node_id=name))
            await node.connect(server.address)
        await enough.wait()
        assert {peer.node_id for peer in server.peers} == {"a", "b", "c"}


@every_backend
async def test_peers_changed_raises_closed_when_the_node_closes(backend: Backend) -> None:
    raised: list[type[Exception]] = []
    async with backend.tasks() as tasks, open_node(backend) as node:

        async def wait() -> None:
            try:
                while True:
                    await node.peers_changed()
            except zt.Error as error:
                raised.append(type(error))

        tasks.start(wait)
        await backend.checkpoint()
    assert raised == [zt.Closed]


@every_backend
async def test_connect_with_wait_retries_until_the_server_listens(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = backend.Event()

    def no_pause(*_: float) -> float:
        refused.set()
        return 0.0

    monkeypatch.setattr(random, "uniform", no_pause)
    async with open_node(backend, f"{own_loopback()}:0") as gone:
        address = gone.address
    async with open_node(backend, None, node_id="client") as client, backend.tasks() as tasks:
        found = backend.Event()

        async def send_request() -> None:
            peer = await client.connect(address, wait=10)
            assert await peer.request("echo", b"there") == b"there"
            found.set()

        tasks.start(send_request)
        await refused.wait()
        async with open_node(backend, None) as late:
            late.handle("echo", lambda message: message.payload)
            assert await late.listen(address) == late.address == address
            await found.wait()


@every_backend
async def test_connect_with_wait_raises_permanent_errors_immediately(backend: Backend) -> None:
    async with (
        open_node(backend) as server,
        open_node(backend, None, cluster="other") as client,
    ):
        with pytest.raises(zt.WrongCluster):
            await client.connect(server.address, wait=3_600)
    with pytest.raises(zt.Closed):
        await client.connect("127.0.0.1:1", wait=3_600)


@every_backend
async def test_a_peer_is_closed_when_its_async_with_block_exits(backend: Backend) -> None:
    async with open_node(backend) as server, open_node(backend, None) as client:
        async with await client.connect(server.address) as peer:
            assert peer.is_up
        assert not peer.is_up
        with pytest.raises(zt.Closed):
            await peer.request("echo", b"")


@every_backend
async def test_dropping_the_last_reference_to_an_unpooled_peer_closes_its_connection(
    backend: Backend,
) -> None:
    async with (
        open_node(backend) as server,
        open_node(backend, None, node_id="client") as client,
    ):
        server.handle("echo", lambda message: message.payload)

        async def send_request() -> bytes:
            peer = await client.connect(server.address, pooled=False)
            return await peer.request("echo", b"x")  # type: ignore[no-any-return]

        for _ in range(20):
            assert await send_request() == b"x"
        while client.statistics().connections or server.statistics().connections:
            await backend.checkpoint()
        assert client.statistics().closed == {"closed": 20}


@every_backend
async def test_a_peer_stays_connected_while_it_is_pooled_or_referenced(backend: Backend) -> None:
    async with (
        open_node(backend) as server,
        open_node(backend, None, node_id="client") as client,
    ):
        server.handle("echo", lambda message: message.payload)
        server.handle("call back", lambda message: callers.append(message.peer))
        client.handle("echo", lambda message: message.payload)
        callers: list[Any] = []
        stream = (await client.connect(server.address, pooled=False)).open_stream("none")
        await stream.peer.request("call back", b"")
        gc.collect()
        assert await callers[0].request("echo", b"x") == b"x"
        assert await stream.peer.request("echo", b"x") == b"x"
        pooled = address_of(await client.connect(server.address))
        assert client.statistics().connections == 2
        del stream
        while client.statistics().connections == 2:
            await backend.checkpoint()
        assert pooled == server.address
        assert await (await client.connect(server.address)).request("echo", b"x") == b"x"
        assert client.statistics().connections == 1


def address_of(peer: Any) -> str:
    """Return the peer's address, so that the caller keeps no reference to the peer."""
    return str(peer.address)


@every_backend
async def test_a_peer_that_is_dropped_in_another_thread_is_closed(backend: Backend) -> None:
    async with (
        open_node(backend) as server,
        open_node(backend, None, node_id="client") as client,
    ):
        server.handle("echo", lambda message: message.payload)
        held = [await client.connect(server.address, pooled=False)]
        thread = threading.Thread(target=held.clear)
        thread.start()
        thread.join()
        other = await client.connect(server.address)
        while client.statistics().connections == 2:
            assert await other.request("echo", b"x") == b"x"


@pytest.mark.slow
async def test_peer_count_tracks_both_dialled_and_accepted_connections() -> None:
    async def until_count(node: Any, count: int) -> None:
        while node.peer_count != count:
            await node.peers_changed()
        assert len(node.peers) == count

    async with open_node(TrioBackend(), None) as client:
        async with open_node(TrioBackend()) as server:
            peers = [await client.connect(server.address, pool=str(one)) for one in range(300)]
            await peers[0].aclose()
            for node in (client, server):
                await until_count(node, 299)
        await until_count(client, 0)
        async with open_node(TrioBackend(), server.address) as server:
            await until_count(client, 299)
