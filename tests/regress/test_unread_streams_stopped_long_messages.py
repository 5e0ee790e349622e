"""The first messages of unread streams took the room that was kept for streams with a reader."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress

import pytest

import ztransport as zt
from tests import roles
from tests.test_api_faces import Face, TrioFace, every_face, open_node, pair


@every_face
def test_a_reader_gets_the_longest_messages_beside_unread_streams(face: Face) -> None:
    async def count(stream: zt.Stream) -> None:
        await stream.send(b"%d" % sum([len(message) async for message in stream]))

    async def main() -> None:
        async with pair(face, drain_timeout=0) as (server, peer), AsyncExitStack() as streams:
            server.handle_stream("unread", lambda _: face.sleep_forever())
            server.handle_stream("count", count)
            server.handle("echo", lambda _: None)
            for _ in range(50):
                unread = await streams.enter_async_context(peer.open_stream("unread"))
                with suppress(zt.WouldBlock):
                    unread.send_nowait(bytes(1 << 20))
                while peer.statistics().queue_bytes:
                    await peer.request("echo", b"")
            async with peer.open_stream("count") as stream:
                await stream.send_many([bytes(4 << 20)] * 3)
                await stream.finish()
                assert int(await anext(stream)) == 12 << 20

    face.run(main)


class Feeds:
    """Sends on each stream, without end, messages of the size that it was opened with."""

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


@every_face
@pytest.mark.parametrize(("size", "count"), UNREAD)
def test_a_download_begins_beside_unread_downloads(face: Face, size: int, count: int) -> None:
    async def main() -> None:
        async with pair(face, drain_timeout=0) as (server, peer), AsyncExitStack() as streams:
            Feeds(server)
            await _leave_unread(streams, peer, size, count)
            for wanted in (4 << 20, 60_000, 1):
                await _download(peer, wanted)

    face.run(main)


@every_face
def test_readers_that_keep_a_long_message_leave_room_for_short_ones(face: Face) -> None:
    # Sixteen of them, with the 256 bytes that each counts more, would leave under 5 KiB.
    size = (1 << 20) - 544

    async def main() -> None:
        async with pair(face, drain_timeout=0) as (server, peer), face.tasks() as tasks:

            async def keep() -> None:
                async with peer.open_stream("subscribe", b"%d" % size) as stream:
                    kept.extend(await anext(stream.batches(hold=True)))
                    await face.sleep_forever()

            Feeds(server)
            kept: list[bytes] = []
            cancels = [tasks.start(keep) for _ in range(20)]
            while len(kept) < 15:
                await face.checkpoint()
            await _download(peer, 60_000)
            for cancel in cancels:
                cancel()

    face.run(main)


@pytest.mark.parametrize(("size", "count"), [*UNREAD, (60_000, 1_024)])
def test_a_client_of_a_gateway_holds_up_no_other(size: int, count: int) -> None:
    async def main() -> None:
        async with (
            open_node(TrioFace(), drain_timeout=0) as broker,
            roles.gateway(broker.address, drain_timeout=0) as gateway,
            roles.client(gateway.node.address) as idle,
            roles.client(gateway.node.address) as reader,
            AsyncExitStack() as streams,
        ):
            Feeds(broker)
            await _leave_unread(streams, idle, size, count)
            await _download(reader, 4 << 20)

    TrioFace().run(main)


async def _echo(stream: zt.Stream) -> None:
    async for message in stream:
        await stream.send(message)


@every_face
@pytest.mark.parametrize(("size", "count"), [(4 << 20, 8), (100_000, 400)])
def test_sides_that_keep_a_message_while_they_send_go_on(face: Face, size: int, count: int) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer), face.tasks() as tasks:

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

    face.run(main)


@every_face
def test_several_short_messages_pass_beside_unread_streams(face: Face) -> None:
    async def main() -> None:
        async with pair(face, drain_timeout=0) as (server, peer), AsyncExitStack() as streams:
            Feeds(server)
            server.handle_stream("echo", _echo)
            for _ in range(50):
                await _leave_unread(streams, peer, 1_000, 1)
            async with peer.open_stream("echo") as stream:
                await stream.send_many([b"x"] * 20)
                await stream.acknowledged(20)

    face.run(main)


@every_face
def test_the_least_bound_keeps_room_for_the_longest_message(face: Face) -> None:
    least = zt.Limits(connection_bytes_max=16 << 20)

    async def main() -> None:
        async with (
            open_node(face, drain_timeout=0) as server,
            open_node(face, None, drain_timeout=0, limits=least) as client,
            AsyncExitStack() as streams,
        ):
            Feeds(server)
            peer = await client.connect(server.address)
            await _leave_unread(streams, peer, 60_000, 50)
            await _download(peer, 4 << 20)

    face.run(main)
