"""What the program drops is released, and acknowledges only what was processed."""

import asyncio
import gc
import warnings
from pathlib import Path

import pytest

import ztransport as zt
import ztransport.sync
from tests.support.backends import CLUSTER, AsyncioBackend, every_backend, open_node, pair
from tests.support.waiting import block_until
from ztransport.sync._loop import shared_loop


@every_backend
@pytest.mark.parametrize("is_in_cycle", [False, True])
async def test_a_dropped_stream_does_not_acknowledge_its_last_message(backend, is_in_cycle):
    ended, counts = backend.Event(), []

    async def rows(stream):
        await stream.send_many([b"1", b"2", b"3"])
        with pytest.raises(zt.HandlerFailure):
            await stream.acknowledged(3)
        counts.append(stream.acknowledged_count)
        ended.set()

    async with pair(backend) as (server, peer):
        server.handle_stream("rows", rows)
        held = [await peer.open_stream("rows")]
        assert [await anext(held[0]) for _ in range(3)] == [b"1", b"2", b"3"]
        if is_in_cycle:
            held.append(held)
        del held
        gc.collect()
        await ended.wait()
    assert counts == [2]


@every_backend
@pytest.mark.parametrize("is_finished", [False, True])
async def test_a_dropped_upload_is_complete_only_if_it_was_finished(backend, is_finished):
    began, ended, stored = backend.Event(), backend.Event(), []

    async def store(stream):
        began.set()
        try:
            stored.append([row async for row in stream])
        finally:
            ended.set()

    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        stream = await peer.open_stream("store")
        await began.wait()
        await stream.send(b"row")
        if is_finished:
            stream.finish()
        del stream
        await ended.wait()
    assert stored == [[b"row"]] * is_finished


def test_blocking_streams_that_were_read_to_their_end_free_their_places():
    limits = zt.Limits(streams_max=64)
    with ztransport.sync.open_node(
        "127.0.0.1:0", cluster=CLUSTER, node_id="n", tls=None, limits=limits
    ) as node:
        node.handle_stream("search", lambda stream: stream.send(b"row"))
        peer = node.connect(node.address)
        assert all(list(peer.open_stream("search")) == [b"row"] for _ in range(100))


def test_a_node_of_another_loop_raises_an_error_with_the_remedy():
    async def opened():
        return await open_node(AsyncioBackend())

    with asyncio.Runner() as fixture:
        node = fixture.run(opened())
        with pytest.raises(zt.WrongThread, match="loop_scope"):
            asyncio.run(node.connect(node.address))
        fixture.run(node.aclose())


def test_a_dropped_blocking_node_that_only_dials_gives_a_resource_warning():
    node = ztransport.sync.open_node(None, cluster=CLUSTER, node_id="web", tls=None)
    loop, stack = node._loop, node._stack
    with pytest.warns(ResourceWarning, match="unclosed <Node web>"):  # noqa: PT031
        del node
        block_until(lambda: gc.collect() == 0)
    loop.do(stack.aclose)


async def client_and_peer(server):
    client = await zt.open_node(None, cluster=CLUSTER, node_id="web", tls=None)
    return client, await client.connect(server.address)


def test_a_dropped_awaited_node_that_only_dials_warns_and_its_peer_keeps_working():
    async def main():
        async with open_node(AsyncioBackend()) as server:
            server.handle("echo", lambda message: message.payload)
            client, peer = await client_and_peer(server)
            with pytest.warns(ResourceWarning, match="unclosed <Node web>") as caught:
                del client
            assert len(caught) == 1
            assert await peer.request("echo", b"x") == b"x"

    asyncio.run(main())


def test_an_awaited_node_that_listens_is_closed_or_has_a_group_is_dropped_without_a_warning():
    async def main():
        server = await zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="s", tls=None)
        server.handle("echo", lambda message: message.payload)
        closed, _ = await client_and_peer(server)
        await closed.aclose()
        client, _ = await client_and_peer(server)
        async with zt.open_group(client, [server.address]) as group:
            del server, closed, client
            assert await group.request("echo", b"x") == b"x"
        return group

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        asyncio.run(main())
    assert [str(one.message) for one in caught if "<Node" in str(one.message)] == []


@every_backend
async def test_a_failed_transfer_holds_no_view_of_its_buffer(backend):
    async def refuse(stream):
        await stream.receive_parts(bytes_max=1000)

    async with pair(backend) as (server, peer):
        server.handle_stream("file", refuse)
        memory = bytearray(4 << 20)
        async with peer.open_stream("file") as stream:
            with pytest.raises(zt.LimitExceeded) as raised:
                await stream.send_parts([memoryview(memory)])
        memory.clear()  # This raises `BufferError` while a view exists.
        assert raised.value.__traceback__ is not None


def descriptors():
    return {(fd.name, fd.readlink()) for fd in Path("/proc/self/fd").iterdir() if fd.exists()}


@every_backend
async def test_a_closed_node_that_is_still_referenced_holds_no_descriptor(backend):
    async def rows(stream):
        await stream.send(b"row")

    before = descriptors()
    async with pair(backend) as (server, peer):
        server.handle_stream("rows", rows)
        stream = await peer.open_stream("rows")
        assert [row async for row in stream] == [b"row"]
        stream.close()
    assert descriptors() <= before
    with pytest.raises(zt.Closed):
        await peer.request("rows", b"")
    with pytest.raises(zt.Closed):
        await server.connect(server.address)


def test_a_closed_blocking_node_that_is_still_referenced_holds_no_descriptor():
    shared_loop()  # The background loop belongs to the process, and has descriptors of its own.
    before = descriptors()
    with ztransport.sync.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="n", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        peer = node.connect(node.address)
        assert peer.request("echo", b"x") == b"x"
    # A handler thread that polls the engine lets go of its descriptors when it wakes up.
    block_until(lambda: descriptors() <= before)
    with pytest.raises(zt.Closed):
        peer.request("echo", b"x")
