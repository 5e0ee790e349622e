"""Handlers and deferred replies whose client has disconnected or cancelled the call."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.backends import Backend, every_backend, open_node, pair


async def leave(stream: Any) -> None:
    """Do nothing, so that leaving the ``async with`` block resets the stream."""


async def finish(stream: Any) -> None:
    """Half-close the stream, then close its connection."""
    stream.finish()
    await stream.peer.aclose()


@every_backend
@pytest.mark.parametrize("go", [leave, finish])
async def test_an_idle_stream_handler_is_cancelled_when_its_client_disconnects(
    backend: Backend, go: Any
) -> None:
    begun, ended = backend.Event(), backend.Event()

    async def feed(_: Any) -> None:
        begun.set()
        try:
            await backend.sleep_forever()
        finally:
            ended.set()

    async with open_node(backend) as server, open_node(backend, None) as client:
        server.handle_stream("feed", feed)
        peer = await client.connect(server.address, pooled=False)
        async with peer.open_stream("feed") as stream:
            await begun.wait()
            await go(stream)
        await ended.wait()


async def clean_up(backend: Backend, stream: Any) -> None:
    """Read the stream until the client's disconnect raises an error."""
    with pytest.raises(backend.zt.ConnectionLost):
        async for _ in stream:
            pass


async def store(_: Backend, stream: Any) -> None:
    """Read the client's complete input."""
    assert [chunk async for chunk in stream] == [b"order"]


@every_backend
@pytest.mark.parametrize("begin", [clean_up, store])
async def test_a_stream_handler_that_has_read_to_the_end_outlives_its_client(
    backend: Backend, begin: Any
) -> None:
    working, resume, done = backend.Event(), backend.Event(), backend.Event()

    async def take(stream: Any) -> None:
        await begin(backend, stream)
        working.set()
        await resume.wait()
        done.set()

    async with pair(backend) as (server, other), open_node(backend, None) as client:
        server.handle_stream("orders", take)
        server.handle("echo", lambda message: message.payload)
        peer = await client.connect(server.address, pooled=False)
        async with peer.open_stream("orders") as stream:
            await stream.send(b"order")
            if begin is store:
                stream.finish()
                await working.wait()
            await peer.aclose()
            stream.close()
        await working.wait()
        while len(server.peers) > 1:
            await server.peers_changed()
        for _ in range(10):
            await other.request("echo", b"")
        resume.set()
        await done.wait()


@every_backend
@pytest.mark.parametrize("is_async", [False, True])
async def test_cancelling_a_request_frees_its_slot_despite_a_deferred_reply(
    backend: Backend, is_async: bool
) -> None:
    kept: list[Any] = []

    async def defer_and_wait(message: Any) -> None:
        kept.append(message.defer())
        await backend.sleep_forever()

    async with pair(backend) as (server, peer):
        plain = lambda message: kept.append(message.defer())  # noqa: E731
        server.handle("poll", defer_and_wait if is_async else plain)
        server.handle("echo", lambda message: message.payload)

        async def poll() -> None:
            await peer.request("poll", b"")

        async with backend.tasks() as tasks:
            cancel = tasks.start(poll)
            while not kept:
                await backend.checkpoint()
            cancel()
        while peer.statistics().requests_in_flight:
            await peer.request("echo", b"")
        kept.pop().send(b"late")
