"""Calls that arrive before their handler is registered.

A node accepts connections before the program can register handlers. During a grace period, such
calls wait instead of failing with NoHandler.
"""

from __future__ import annotations

import pytest

import ztransport as zt
from tests.support.backends import Face, every_face, pair
from ztransport._core import node as _node


@every_face
def test_early_requests_and_streams_wait_for_handlers_to_be_registered(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer), face.tasks() as tasks:
            replies = []

            async def send_request() -> None:
                replies.append(await peer.request("echo", b"early"))

            async def read() -> None:
                async with peer.open_stream("rows") as stream:
                    replies.extend([row async for row in stream])

            async def rows(stream: zt.Stream) -> None:
                await stream.send(b"row")

            for early in (send_request, read):
                tasks.start(early)
            while peer.statistics().requests_in_flight < 1 or not peer.statistics().streams_open:
                await face.checkpoint()
            while server.peers[0].statistics().requests_running < 1:
                await face.checkpoint()
            server.handle("echo", lambda message: message.payload)
            server.handle_stream("rows", rows)
            while len(replies) < 2:
                await face.checkpoint()
            assert sorted(replies) == [b"early", b"row"]

    face.run(main)


@every_face
def test_an_early_request_keeps_waiting_when_another_subject_gets_a_handler(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer), face.tasks() as tasks:
            replies = []

            async def send_request() -> None:
                replies.append(await peer.request("second", b"early"))

            tasks.start(send_request)
            while not server.peers[0].statistics().requests_running:
                await face.checkpoint()
            server.handle("first", lambda _: b"not this one")
            await face.checkpoint()
            server.handle("second", lambda message: message.payload)
            while not replies:
                await face.checkpoint()
            assert replies == [b"early"]

    face.run(main)


@every_face
def test_requests_fail_with_no_handler_after_the_startup_grace_period(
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
def test_a_drain_fails_requests_that_still_wait_for_a_handler(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer), face.tasks() as tasks:
            ended = face.Event()

            async def send_request() -> None:
                with pytest.raises(zt.NoHandler):
                    await peer.request("echo", b"", timeout=None)
                ended.set()

            tasks.start(send_request)
            while not server.peers[0].statistics().requests_running:
                await face.checkpoint()
            assert await server.drain(3_600)
            await ended.wait()

    face.run(main)


@every_face
def test_early_one_way_messages_keep_their_order_and_outlive_their_sender(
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
