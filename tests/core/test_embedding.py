"""Nodes and streams opened and closed without ``async with``, as frameworks need."""

import asyncio
import errno
import gc
import pickle
import socket

import pytest

import ztransport as zt
from tests.support.backends import (
    AsyncioBackend,
    TrioBackend,
    UvloopBackend,
    every_backend,
    open_node,
    pair,
)

under_asyncio = pytest.mark.parametrize(
    "backend", [AsyncioBackend(), UvloopBackend()], ids=lambda f: f.name
)


@under_asyncio
async def test_a_node_from_await_open_node_outlives_the_opening_task_and_drains_on_close(backend):
    async def start():
        return await open_node(backend)

    before = asyncio.all_tasks()
    server, client = await asyncio.create_task(start()), await open_node(backend, None)
    began, may_end = asyncio.Event(), asyncio.Event()

    async def work(_):
        began.set()
        await may_end.wait()
        return b"done"

    server.handle("work", work)
    reply = asyncio.create_task((await client.connect(server.address)).request("work", b""))
    await began.wait()
    closing = asyncio.gather(server.aclose(), server.aclose())
    await asyncio.sleep(0)
    may_end.set()
    assert await reply == b"done"
    await closing
    with pytest.raises(zt.ConnectFailed):
        await client.connect(server.address, pooled=False)
    await client.aclose()
    await client.aclose()
    assert asyncio.all_tasks() == before


@under_asyncio
def test_a_node_from_await_open_node_serves_without_references_until_its_loop_ends(backend):
    addresses = []

    async def main():
        node = await open_node(backend)
        node.handle("echo", lambda message: message.payload)
        addresses.append(node.address)
        del node
        gc.collect()
        async with open_node(backend, None) as client:
            assert await (await client.connect(addresses[0])).request("echo", b"x") == b"x"

    backend.run(main)
    host, port = addresses[0].split(":")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, int(port)))


@under_asyncio
@pytest.mark.parametrize("steps", [1, 2, 3])
async def test_cancelling_an_awaited_open_node_leaves_no_task_behind(backend, steps):
    before = asyncio.all_tasks()
    opening = asyncio.ensure_future(open_node(backend))
    for _ in range(steps):
        await asyncio.sleep(0)
    opening.cancel()
    await asyncio.wait([opening])
    assert opening.cancelled()
    assert asyncio.all_tasks() == before


async def test_awaiting_open_node_under_trio_is_refused_in_favour_of_async_with():
    with pytest.raises(zt.NotSupported, match="async with"):
        await open_node(TrioBackend())


@every_backend
async def test_a_port_in_use_is_an_os_error_with_its_errno(backend):
    async with open_node(backend) as first:
        with pytest.raises(OSError, match="choose another port") as raised:
            await open_node(backend, first.address).__aenter__()
    for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):
        assert isinstance(error, zt.ConfigurationError)
        assert (error.errno, str(error)) == (errno.EADDRINUSE, str(raised.value))


async def test_every_bind_failure_raises_the_same_os_error_subclass():
    kinds = set()
    async with open_node(TrioBackend()) as node:
        for address in (node.address, "empty..label:0", "unix:/no/such/folder/socket"):
            with pytest.raises(OSError) as raised:
                await node.listen(address)
            kinds.add(type(raised.value))
    assert len(kinds) == 1


@every_backend
async def test_a_node_that_stops_listening_keeps_its_connections_and_frees_its_port(backend):
    async with pair(backend) as (server, peer):
        server.handle("echo", lambda message: message.payload)
        server.stop_listening()
        server.stop_listening()
        with pytest.raises(zt.ConnectFailed):
            await server.connect(server.address)
        assert await peer.request("echo", b"x") == b"x"
        assert await server.listen(server.address) == server.address
        await server.connect(server.address)


@every_backend
async def test_a_stream_from_await_open_stream_stays_open_until_either_side_closes_it(backend):
    async with pair(backend) as (server, peer):
        was_reset = backend.Event()

        async def serve(stream):
            try:
                await stream.send(await anext(stream))
                await anext(stream)
                stream.close()
            except zt.Error:
                assert stream.is_closed
                was_reset.set()

        server.handle_stream("chat", serve)
        ours, theirs = await peer.open_stream("chat"), await peer.open_stream("chat")
        for stream in (ours, theirs):
            await stream.send(b"x")
            assert (await anext(stream), stream.is_closed) == (b"x", False)
        ours.close()
        ours.close()
        await was_reset.wait()
        with pytest.raises(zt.Closed):
            await ours.send(b"late")
        await theirs.send(b"close it")
        with pytest.raises(zt.HandlerFailure):
            await anext(theirs)
        assert ours.is_closed
        assert theirs.is_closed


async def test_local_address_of_a_connection_is_the_other_sides_remote_address():
    async with pair(TrioBackend()) as (server, peer):
        server.handle("ends", lambda m: f"{m.peer.address} {m.peer.local_address}".encode())
        assert await peer.request("ends", b"") == f"{peer.local_address} {server.address}".encode()


@every_backend
@pytest.mark.parametrize("idle", ["sleep", "spin"])
async def test_a_node_opened_without_the_idle_argument_shares_the_existing_engine_of_its_loop(
    backend, idle
):
    async with open_node(backend, idle=idle) as first, open_node(backend) as second:
        assert second.engine is first.engine
