"""Streams that are not read buffer a bounded amount, and block no other traffic."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest

import ztransport as zt
from tests.support import roles
from tests.support.backends import Backend, every_backend, open_node, pair, trio_only

MESSAGE = bytes(60_000)


@every_backend
async def test_unread_streams_buffer_a_bounded_amount_and_block_no_other_traffic(
    backend: Backend,
) -> None:
    limits = backend.zt.Limits(message_bytes_max=65_536, connection_bytes_max=4 << 20)

    async def ignore(_: Any) -> None:
        await backend.sleep_forever()

    async def count(stream: Any) -> None:
        sizes = [len(chunk) async for chunk in stream]
        await stream.send(b"%d" % sum(sizes))

    async with pair(backend, limits=limits) as (server, peer), backend.tasks() as tasks:
        server.handle_stream("ignored", ignore)
        server.handle_stream("read", count)
        server.handle("echo", lambda message: message.payload)
        taken, blocked = [0], []

        async def fill() -> None:
            async with peer.open_stream("ignored") as stream:
                while True:
                    try:
                        stream.send_nowait(MESSAGE)
                        taken[0] += len(MESSAGE)
                    except backend.zt.WouldBlock:
                        blocked.append(stream)
                        await stream.wait_room()

        cancels = [tasks.start(fill) for _ in range(50)]
        while len(blocked) < 50:
            await backend.checkpoint()
        assert await peer.request("echo", MESSAGE) == MESSAGE
        async with peer.open_stream("read") as stream:
            await stream.send_many([MESSAGE[:10_000]] * 100)
            await stream.finish()
            assert [chunk async for chunk in stream] == [b"1000000"]
        assert 0 < taken[0] < limits.connection_bytes_max
        for cancel in cancels:
            cancel()


@every_backend
async def test_maximum_size_messages_reach_a_reader_despite_unread_streams(
    backend: Backend,
) -> None:
    async def count(stream: zt.Stream) -> None:
        await stream.send(b"%d" % sum([len(message) async for message in stream]))

    async with pair(backend, drain_timeout=0) as (server, peer), AsyncExitStack() as streams:
        server.handle_stream("unread", lambda _: backend.sleep_forever())
        server.handle_stream("count", count)
        server.handle("echo", lambda _: None)
        for _ in range(50):
            unread = await streams.enter_async_context(peer.open_stream("unread"))
            streams.callback(unread.close)
            with suppress(zt.WouldBlock):
                unread.send_nowait(bytes(1 << 20))
            while peer.statistics().queue_bytes:
                await peer.request("echo", b"")
        async with peer.open_stream("count") as stream:
            await stream.send_many([bytes(4 << 20)] * 3)
            await stream.finish()
            assert int(await anext(stream)) == 12 << 20


class Feeds:
    """Serves endless streams. A stream's opening payload is the size of its messages."""

    def __init__(self, server: zt.Node) -> None:
        self.sent = 0
        server.handle_stream("subscribe", self._feed)
        server.handle("sent", lambda _: b"%d" % self.sent)

    async def _feed(self, stream: zt.Stream) -> None:
        while True:
            await stream.send(bytes(int(stream.payload)))
            self.sent += 1


async def _leave_unread(streams: AsyncExitStack, peer: zt.Peer, size: int, count: int) -> None:
    for _ in range(count):
        await streams.enter_async_context(peer.open_stream("subscribe", b"%d" % size))
    while len({await peer.request("sent", b"") for _ in range(30)}) > 1:
        pass


async def _download(peer: zt.Peer, size: int) -> None:
    async with peer.open_stream("subscribe", b"%d" % size) as stream:
        assert await roles.take(stream, 3) == [bytes(size)] * 3


UNREAD = [(1_000, 50), (60_000, 200), (1 << 20, 50), (4 << 20, 5)]


@every_backend
@pytest.mark.parametrize(("size", "count"), UNREAD)
async def test_a_download_proceeds_despite_unread_downloads_on_its_connection(
    backend: Backend, size: int, count: int
) -> None:
    async with pair(backend, drain_timeout=0) as (server, peer), AsyncExitStack() as streams:
        Feeds(server)
        await _leave_unread(streams, peer, size, count)
        for wanted in (4 << 20, 60_000, 1):
            await _download(peer, wanted)


@every_backend
async def test_readers_that_keep_large_messages_unacknowledged_leave_credit_for_small_ones(
    backend: Backend,
) -> None:
    # Each message costs 256 bytes of flow-control credit on top of its size, so sixteen messages of
    # this size would leave the connection less than 5 KiB of credit.
    size = (1 << 20) - 544
    async with pair(backend, drain_timeout=0) as (server, peer), backend.tasks() as tasks:

        async def keep() -> None:
            async with peer.open_stream("subscribe", b"%d" % size) as stream:
                kept.extend(await anext(stream.batches(hold=True)))
                await backend.sleep_forever()

        Feeds(server)
        kept: list[bytes] = []
        cancels = [tasks.start(keep) for _ in range(20)]
        while len(kept) < 15:
            await backend.checkpoint()
        await _download(peer, 60_000)
        for cancel in cancels:
            cancel()


@pytest.mark.slow
@pytest.mark.parametrize(("size", "count"), [*UNREAD, (60_000, 1_024)])
@trio_only
async def test_unread_streams_of_one_gateway_client_do_not_block_another_client(
    backend, size: int, count: int
) -> None:
    async with (
        open_node(backend, drain_timeout=0) as broker,
        roles.gateway(broker.address, drain_timeout=0) as gateway,
        roles.client(gateway.node.address) as idle,
        roles.client(gateway.node.address) as reader,
        AsyncExitStack() as streams,
    ):
        Feeds(broker)
        await _leave_unread(streams, idle, size, count)
        await _download(reader, 4 << 20)


async def _echo(stream: zt.Stream) -> None:
    async for message in stream:
        await stream.send(message)


@pytest.mark.slow
@every_backend
@pytest.mark.parametrize(("size", "count"), [(4 << 20, 8), (100_000, 400)])
async def test_many_concurrent_echo_streams_with_large_messages_do_not_deadlock(
    backend: Backend, size: int, count: int
) -> None:
    async with pair(backend) as (server, peer), backend.tasks() as tasks:

        async def converse() -> None:
            async with peer.open_stream("echo") as stream:
                for _ in range(3):
                    await stream.send(bytes(size))
                    assert len(await anext(stream)) == size
                stream.finish()
                assert await roles.drained(stream) == []

        server.handle_stream("echo", _echo)
        for _ in range(count):
            tasks.start(converse)


@pytest.mark.slow
@every_backend
async def test_small_stream_messages_are_delivered_despite_unread_streams(backend: Backend) -> None:
    async with pair(backend, drain_timeout=0) as (server, peer), AsyncExitStack() as streams:
        Feeds(server)
        server.handle_stream("echo", _echo)
        for _ in range(50):
            await _leave_unread(streams, peer, 1_000, 1)
        async with peer.open_stream("echo") as stream:
            await stream.send_many([b"x"] * 20)
            await stream.acknowledged(20)
            assert stream.acknowledged_count == 20


@every_backend
async def test_minimum_connection_bytes_max_reserves_credit_for_a_maximum_size_message(
    backend: Backend,
) -> None:
    least = zt.Limits(connection_bytes_max=16 << 20)
    async with (
        open_node(backend, drain_timeout=0) as server,
        open_node(backend, None, drain_timeout=0, limits=least) as client,
        AsyncExitStack() as streams,
    ):
        Feeds(server)
        peer = await client.connect(server.address)
        await _leave_unread(streams, peer, 60_000, 50)
        await _download(peer, 4 << 20)
