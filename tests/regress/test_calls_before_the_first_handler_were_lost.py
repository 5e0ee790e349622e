"""A node listened before its program could set a handler, and told callers that there was none."""

from __future__ import annotations

import pytest

import ztransport as zt
from tests.test_api_faces import Face, every_face, pair
from ztransport._core import node as _node


@every_face
def test_a_call_and_a_stream_wait_for_the_first_handler(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer), face.tasks() as tasks:
            answers = []

            async def ask() -> None:
                answers.append(await peer.request("echo", b"early"))

            async def read() -> None:
                async with peer.open_stream("rows") as stream:
                    answers.extend([row async for row in stream])

            async def rows(stream: zt.Stream) -> None:
                await stream.send(b"row")

            for early in (ask, read):
                tasks.start(early)
            while peer.statistics().requests_in_flight < 1 or not peer.statistics().streams_open:
                await face.checkpoint()
            while server.peers[0].statistics().requests_running < 1:
                await face.checkpoint()
            server.handle("echo", lambda message: message.payload)
            server.handle_stream("rows", rows)
            while len(answers) < 2:
                await face.checkpoint()
            assert sorted(answers) == [b"early", b"row"]

    face.run(main)


@every_face
def test_a_call_waits_for_its_own_handler(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer), face.tasks() as tasks:
            answers = []

            async def ask() -> None:
                answers.append(await peer.request("second", b"early"))

            tasks.start(ask)
            while not server.peers[0].statistics().requests_running:
                await face.checkpoint()
            server.handle("first", lambda _: b"not this one")
            await face.checkpoint()
            server.handle("second", lambda message: message.payload)
            while not answers:
                await face.checkpoint()
            assert answers == [b"early"]

    face.run(main)


@every_face
def test_nobody_waits_for_a_handler_that_is_not_to_come(
    face: Face, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        monkeypatch.setattr(_node, "FIRST_HANDLER_SECONDS", 0.0)
        async with pair(face) as (server, peer):
            with pytest.raises(zt.NoHandler, match="no handler for echo"):
                await peer.request("echo", b"")
            server.handle("other", lambda _: None)
            with pytest.raises(zt.NoHandler, match="no handler for echo"):
                await peer.request("echo", b"")

    face.run(main)


@every_face
def test_a_call_does_not_wait_longer_than_the_node(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer), face.tasks() as tasks:
            ended = face.Event()

            async def ask() -> None:
                with pytest.raises(zt.NoHandler):
                    await peer.request("echo", b"", timeout=None)
                ended.set()

            tasks.start(ask)
            while not server.peers[0].statistics().requests_running:
                await face.checkpoint()
            assert await server.drain(3_600)
            await ended.wait()

    face.run(main)


@every_face
def test_one_way_messages_wait_in_order_and_outlive_their_sender(
    face: Face, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_node, "FIRST_HANDLER_SECONDS", 3_600.0)
    sent = [b"%d" % number for number in range(100)]

    async def main() -> None:
        async with pair(face) as (server, peer):
            for subject in ("handled", "subscribed", "wrong"):
                await peer.send_many(subject, sent)
            await peer.aclose()
            subscription = server.subscribe("subscribed")
            assert [(await anext(subscription)).payload for _ in sent] == sent
            handled = []
            server.handle("handled", lambda message: handled.append(message.payload))
            while server.statistics().unroutable < len(sent):
                await face.checkpoint()
            assert handled == sent

    face.run(main)
