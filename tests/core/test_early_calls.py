"""Calls that arrive before their handler is registered.

A node accepts connections before the program can register handlers. During a grace period, such
calls wait instead of failing with NoHandler.
"""

from __future__ import annotations

import pytest

import ztransport as zt
from tests.support.backends import Backend, every_backend, pair
from ztransport._core import node as _node


@pytest.fixture
def long_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from using up the grace period."""
    monkeypatch.setattr(_node, "FIRST_HANDLER_SECONDS", 3_600.0)
    monkeypatch.setattr(_node, "NEXT_HANDLER_SECONDS", 3_600.0)


@pytest.mark.usefixtures("long_grace_period")
@every_backend
async def test_early_requests_and_streams_wait_for_handlers_to_be_registered(
    backend: Backend,
) -> None:
    async with pair(backend) as (server, peer), backend.tasks() as tasks:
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
            await backend.checkpoint()
        while server.peers[0].statistics().requests_running < 1:
            await backend.checkpoint()
        server.handle("echo", lambda message: message.payload)
        server.handle_stream("rows", rows)
        while len(replies) < 2:
            await backend.checkpoint()
        assert sorted(replies) == [b"early", b"row"]


@pytest.mark.usefixtures("long_grace_period")
@every_backend
async def test_a_request_waiting_for_its_handler_keeps_waiting_when_another_subject_gets_one(
    backend: Backend,
) -> None:
    async with pair(backend) as (server, peer), backend.tasks() as tasks:
        replies = []

        async def send_request() -> None:
            replies.append(await peer.request("second", b"early"))

        tasks.start(send_request)
        while not server.peers[0].statistics().requests_running:
            await backend.checkpoint()
        server.handle("first", lambda _: b"not this one")
        await backend.checkpoint()
        server.handle("second", lambda message: message.payload)
        while not replies:
            await backend.checkpoint()
        assert replies == [b"early"]


@every_backend
async def test_requests_fail_with_no_handler_after_the_startup_grace_period(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_node, "FIRST_HANDLER_SECONDS", 0.0)
    async with pair(backend) as (server, peer):
        with pytest.raises(zt.NoHandler, match="no handler for echo"):
            await peer.request("echo", b"")
        server.handle("other", lambda _: None)
        with pytest.raises(zt.NoHandler, match="no handler for echo"):
            await peer.request("echo", b"")


@pytest.mark.usefixtures("long_grace_period")
@every_backend
async def test_a_drain_fails_requests_that_still_wait_for_a_handler(backend: Backend) -> None:
    async with pair(backend) as (server, peer), backend.tasks() as tasks:
        ended = backend.Event()

        async def send_request() -> None:
            with pytest.raises(zt.NoHandler):
                await peer.request("echo", b"", timeout=None)
            ended.set()

        tasks.start(send_request)
        while not server.peers[0].statistics().requests_running:
            await backend.checkpoint()
        assert await server.drain(3_600)
        await ended.wait()


@every_backend
def test_one_way_messages_that_precede_their_handler_stay_in_order_and_survive_a_disconnect(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_node, "FIRST_HANDLER_SECONDS", 3_600.0)
    sent = [b"%d" % number for number in range(100)]

    async def main() -> None:
        async with pair(backend) as (server, peer):
            for subject in ("handled", "subscribed", "wrong"):
                await peer.send_many(subject, sent)
            await peer.aclose()
            subscription = server.subscribe("subscribed")
            assert [(await anext(subscription)).payload for _ in sent] == sent
            handled = []
            server.handle("handled", lambda message: handled.append(message.payload))
            while server.statistics().unroutable < len(sent):
                await backend.checkpoint()
            assert handled == sent

    backend.run(main)
