"""The first messages of unread streams took the room that was kept for streams with a reader."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress

import ztransport as zt
from tests.test_api_faces import Face, every_face, pair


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
