"""Closing a stream, peer, node or engine ends every wait that it owns."""

import mmap
from contextlib import closing, suppress
from functools import partial

import pytest

import ztransport as zt
from tests.support.backends import every_backend, open_node, pair
from ztransport._ztransport import Notifier

WAITERS = 50


def fill(send_nowait):
    """Use up the credit of a flow that nobody reads."""
    with pytest.raises(zt.WouldBlock):  # noqa: PT012
        for _ in range(100_000):
            send_nowait(b"x")


async def start_waiting(backend, tasks, waits):
    """Run each of ``waits`` in a task until it waits. Return the list of their errors."""
    began, errors = [], []

    async def run(wait):
        began.append(wait)
        with pytest.raises(zt.Error) as caught:
            await wait()
        errors.append(caught.value)

    for wait in waits:
        tasks.start(partial(run, wait))
    while len(began) < len(waits):
        await backend.checkpoint()
    await steps(backend)
    assert not errors
    return errors


async def steps(backend):
    """Let every woken task run, also if it yields once. That is too few for a chain of them."""
    for _ in range(4):
        await backend.checkpoint()


@every_backend
async def test_closing_the_last_node_fails_all_its_calls(backend):
    async with backend.tasks() as tasks:
        async with open_node(backend, None) as client:
            async with open_node(backend) as server:
                peer = await client.connect(server.address)
            while peer.is_up:
                await client.peers_changed()
            waits = [
                partial(peer.send, "s", b""),
                partial(peer.request, "s", b"", timeout=None),
                lambda: peer.open_stream("s"),
            ]
            errors = await start_waiting(backend, tasks, waits * WAITERS)
            unknown = await start_waiting(backend, tasks, [Notifier(client.engine).wait])
        with pytest.raises(zt.Closed):
            Notifier(client.engine).wait()
    assert all(error.retry_safe for error in errors)
    assert [error.retry_safe for error in unknown] == [False]


@every_backend
async def test_closing_a_peer_fails_its_waiters_before_its_messages_are_confirmed(backend):
    async with pair(backend, drain_timeout=0) as (server, peer), backend.tasks() as tasks:
        server.subscribe("s", buffer_bytes_max=0)
        server.handle_stream("s", lambda stream: stream.wait_draining())
        stream = await peer.open_stream("s")
        fill(partial(peer.send_nowait, "s"))
        sends = [partial(peer.send, "s", b"x"), partial(peer.wait_room, "s")] * WAITERS
        errors = await start_waiting(backend, tasks, [*sends, partial(anext, stream)])
        peer._close()
        server.engine.settle()
        with pytest.raises(zt.Closed) as caught:
            stream.send_nowait(b"")
        assert not caught.value.retry_safe
        await steps(backend)
        assert [type(error) for error in errors] == [zt.Closed] * (2 * WAITERS + 1)


@every_backend
async def test_closing_a_stream_fails_its_waiters_as_unsafe_to_retry(backend):
    async with pair(backend, drain_timeout=0) as (server, peer), backend.tasks() as tasks:
        server.handle_stream("s", lambda stream: stream.wait_draining())
        stream, finished = await peer.open_stream("s"), await peer.open_stream("s")
        finished.finish()
        fill(stream.send_nowait)
        waits = [partial(stream.send, b"x"), stream.wait_room, partial(stream.acknowledged, 1)]
        waits = [*waits * WAITERS, partial(anext, stream), partial(anext, finished)]
        errors = await start_waiting(backend, tasks, waits)
        stream.close()
        finished.close()
        await steps(backend)
        assert [(type(error), error.retry_safe) for error in errors] == [
            (zt.Closed, False) for _ in waits
        ]


@every_backend
async def test_closing_a_stream_ends_its_wait_to_be_opened(backend):
    async with open_node(backend, None) as client, backend.tasks() as tasks:
        async with open_node(backend) as server:
            peer = await client.connect(server.address)
        while peer.is_up:
            await client.peers_changed()
        first, second = peer.open_stream("s"), peer.open_stream("s")
        await start_waiting(backend, tasks, [first.__aenter__])
        errors = await start_waiting(backend, tasks, [second.__aenter__])
        second.close()
        await steps(backend)
        assert [error.retry_safe for error in errors] == [True]
        first.close()


@every_backend
async def test_a_stream_whose_connection_has_just_closed_is_not_safe_to_retry(backend):
    async with pair(backend) as (_, peer):
        stream = await peer.open_stream("s")
        peer._close()
        with pytest.raises(zt.ConnectionLost) as caught:
            stream.send_nowait(b"")
        assert not caught.value.retry_safe


@every_backend
async def test_entering_an_open_stream_never_yields(backend):
    async with pair(backend, drain_timeout=0) as (server, peer):
        server.handle_stream("s", lambda stream: stream.wait_draining())
        stream = await peer.open_stream("s")
        server.engine.expire_slices(0, 1)
        while stream._send(b"") is not None:
            pass
        with pytest.raises(StopIteration):
            stream.__aenter__().send(None)
        stream.close()


@every_backend
@pytest.mark.parametrize("has_failed", [False, True])
async def test_a_handler_sees_whether_its_peer_has_closed_the_stream_or_failed(backend, has_failed):
    seen, ended = [], backend.Event()

    async def serve(stream):
        await stream.send(b"")
        with pytest.raises(zt.HandlerFailure, match="has left the stream"):
            await anext(stream)
        seen.append(stream.is_closed_by_peer)
        ended.set()

    async with pair(backend) as (server, peer):
        server.handle_stream("s", serve)
        stream = await peer.open_stream("s")
        await anext(stream)
        await stream.__aexit__(OSError if has_failed else None, None, None)
        await ended.wait()
    assert seen == [not has_failed]


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "grpc"])
async def test_an_oversized_opening_payload_is_refused_before_it_is_copied(backend, protocol):
    async with open_node(backend, protocols=("zt/1", "grpc")) as node:
        peer = await node.connect(node.address, protocol=protocol)
        with mmap.mmap(-1, 8 << 20) as buffer, pytest.raises(zt.LimitExceeded):
            peer.open_stream("a.B/C", buffer)


@every_backend
@pytest.mark.parametrize("is_async", [False, True])
async def test_closing_a_node_does_not_stall_the_handlers_of_another(backend, is_async):
    started, began, release = [], backend.Event(), backend.Event()

    def note(message):
        started.append(message)
        began.set()

    async def wait(message):
        note(message)
        await release.wait()

    async with pair(backend) as (server, peer):
        server.handle("work", wait if is_async else note)
        server.handle("echo", lambda _: b"")
        await peer.request("echo", b"")
        async with open_node(backend, None) as other:
            await other.drain()  # Its close now delivers the burst without yielding first.
            await steps(backend)
            await peer.send_many("work", [b""] * 8)
            server.engine.flush()
            server.engine.expire_slices(0, 1)
        await began.wait()
        # Loop iterations are counted, because any timer of the engine would end a stall.
        for _ in range(100):
            await backend.checkpoint()
        count = len(started)
        release.set()
    assert count == 8


@every_backend
@pytest.mark.parametrize("is_handler", [False, True])
@pytest.mark.parametrize("has_failed", [False, True])
def test_close_ignores_an_exception_from_before_the_stream(backend, is_handler, has_failed):
    were_reset, ended = [], backend.Event()

    async def read(stream):
        stream.finish()
        await anext(stream)
        with suppress(OSError), closing(stream):
            if has_failed:
                raise OSError

    async def write(stream):
        await stream.send(b"x")
        with suppress(zt.HandlerFailure):
            await stream.acknowledged(1)
        were_reset.append(stream._is_broken_off)
        stream.close()
        ended.set()

    async def main():
        async with pair(backend) as (server, peer):
            server.handle_stream("s", read if is_handler else write)
            await (write if is_handler else read)(await peer.open_stream("s"))
            await ended.wait()

    try:
        int("")
    except ValueError:
        backend.run(main)
    assert were_reset == [has_failed]
