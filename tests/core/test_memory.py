"""Memory stays bounded, and is freed when calls fail or clients leave."""

from __future__ import annotations

import asyncio
import gc
import socket
import struct
import sys
import weakref
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import ztransport as zt
from tests.abuse import wire, zeebe_wire
from tests.support import h2
from tests.support.backends import CLUSTER, AsyncioFace, Face, every_face, open_node, pair
from ztransport._backends.safe_mode import is_safe_mode



REQUESTS = 500
CALLS = 1_000
LARGE_REPLY = bytes(60 << 10)
LIMITS = zt.Limits(message_bytes_max=64 << 10, connection_bytes_max=4 << 20)
SERVER: dict[str, Any] = {
    "node_id": "server",
    "limits": LIMITS,
    "protocols": ("zt/1", "zeebe", "grpc"),
    "drain_timeout": 0,
}
PAGE = "shop.Orders/Wait"
INITIAL_WINDOW_SIZE = 4
ITERATIONS = 50
# The most handlers that may start for a client that reads nothing. Requests are admitted in groups
# of 32: the last group may start when unread replies are just below their share of the limit, and
# one more group just before it. The remaining replies fit in the kernel's socket buffers. Without
# task reuse (safe mode), another group is read before the first replies are sent.
STARTED_MAX = 170 + 32 * is_safe_mode()


def _zt() -> bytes:
    requests = (wire.request(1, wire.request_id(i + 1, i)) for i in range(REQUESTS))
    return wire.PREFACE + wire.hello(CLUSTER) + wire.subject(1, PAGE) + b"".join(requests)


def _zeebe() -> bytes:
    requests = zeebe_wire.request(1, PAGE) * REQUESTS
    return zeebe_wire.handshake(CLUSTER) + zeebe_wire.ADDRESS + requests


def _grpc(window: int = 65_535) -> bytes:
    settings = h2.frame(h2.SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, window))
    credit = h2.frame(h2.WINDOW_UPDATE, 0, 0, struct.pack(">I", window))
    calls = (
        h2.frame(h2.HEADERS, h2.END_HEADERS, stream, h2.CALL)
        + h2.frame(h2.DATA, h2.END_STREAM, stream, h2.MESSAGE)
        for stream in range(1, 2 * REQUESTS, 2)
    )
    return h2.PREFACE + settings + credit + b"".join(calls)


REQUEST_BYTES = {"zt/1": _zt(), "zeebe": _zeebe(), "grpc": _grpc(), "grpc, wide windows": _grpc(1 << 30)}


def _request_without_reading(address: str, protocol: str) -> socket.socket:
    host, port = address.rsplit(":", 1)
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    client.connect((host, int(port)))
    client.sendall(REQUEST_BYTES[protocol])
    return client


@every_face
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("protocol", REQUEST_BYTES)
def test_a_server_stops_handling_requests_of_a_client_that_reads_no_replies(face: Face, protocol: str, is_async: bool) -> None:
    begun = 0

    def page(_: Any) -> bytes:
        nonlocal begun
        begun += 1
        return LARGE_REPLY

    async def page_in_a_task(message: Any) -> bytes:
        return page(message)

    async def main() -> None:
        async with (
            open_node(face, **SERVER) as server,
            open_node(face, node_id="other") as other,
        ):
            server.handle(PAGE, page_in_a_task if is_async else page)
            server.handle("echo", lambda message: message.payload)
            peer = await other.connect(server.address)
            with _request_without_reading(server.address, protocol):
                for _ in range(ITERATIONS):
                    await peer.request("echo", b"")
                assert 0 < begun <= STARTED_MAX

    face.run(main)


async def _request_concurrently(address: str, protocol: Any) -> Any:
    """Send CALLS concurrent requests, and return their replies or exceptions."""
    calls = range(CALLS)
    if protocol == "grpc":
        import grpc

        async with grpc.aio.insecure_channel(address) as channel:
            call: Any = channel.unary_unary(f"/{PAGE}")
            return await asyncio.gather(*(call(b"") for _ in calls), return_exceptions=True)
    async with open_node(AsyncioFace(), None) as client:
        peer = await client.connect(address, protocol=protocol)
        requests = (peer.request(PAGE, b"", timeout=None) for _ in calls)
        return await asyncio.gather(*requests, return_exceptions=True)


@pytest.mark.parametrize("protocol", SERVER["protocols"])
def test_requests_delayed_by_reply_backpressure_are_all_answered(protocol: str) -> None:
    async def main() -> None:
        async with open_node(AsyncioFace(), **SERVER) as server:
            server.handle(PAGE, lambda _: LARGE_REPLY)
            assert set(await _request_concurrently(server.address, protocol)) == {LARGE_REPLY}

    AsyncioFace().run(main)


@pytest.mark.parametrize("protocol", SERVER["protocols"])
def test_a_burst_of_deferred_replies_all_reach_the_caller(protocol: str) -> None:
    replies: list[zt.Reply] = []

    def reply_to_all_at_last_request(message: zt.Message) -> None:
        replies.append(message.defer())
        if len(replies) == CALLS:
            for reply in replies:
                reply.send(LARGE_REPLY)

    async def main() -> None:
        async with open_node(AsyncioFace(), **SERVER) as server:
            server.handle(PAGE, reply_to_all_at_last_request)
            ends = await _request_concurrently(server.address, protocol)
        assert set(ends) == {LARGE_REPLY}

    AsyncioFace().run(main)


def test_a_caller_that_reads_nothing_is_disconnected_after_write_stall_ms() -> None:
    limits = zt.Limits(write_stall_ms=50)

    async def main() -> None:
        async with open_node(AsyncioFace(), limits=limits) as server, asyncio.timeout(8):
            server.handle(PAGE, lambda _: LARGE_REPLY)
            with _request_without_reading(server.address, "zt/1"):
                while not server.statistics().closed:
                    await server.peers_changed()
            assert server.statistics().closed == {"slow_consumer": 1}

    AsyncioFace().run(main)




async def leave(stream: Any) -> None:
    """Do nothing, so that leaving the ``async with`` block resets the stream."""


async def finish(stream: Any) -> None:
    """Half-close the stream, then close its connection."""
    stream.finish()
    await stream.peer.aclose()


@every_face
@pytest.mark.parametrize("go", [leave, finish])
def test_an_idle_stream_handler_is_cancelled_when_its_client_disconnects(
    face: Face, go: Any
) -> None:
    async def main() -> None:
        begun, ended = face.Event(), face.Event()

        async def feed(_: Any) -> None:
            begun.set()
            try:
                await face.sleep_forever()
            finally:
                ended.set()

        async with open_node(face) as server, open_node(face, None) as client:
            server.handle_stream("feed", feed)
            peer = await client.connect(server.address, pooled=False)
            async with peer.open_stream("feed") as stream:
                await begun.wait()
                await go(stream)
            await ended.wait()

    face.run(main)


async def clean_up(face: Face, stream: Any) -> None:
    """Read until the client's disconnect raises an error."""
    with pytest.raises(face.zt.Error):
        async for _ in stream:
            pass


async def store(_: Face, stream: Any) -> None:
    """Read the client's complete input."""
    assert [chunk async for chunk in stream] == [b"order"]


@every_face
@pytest.mark.parametrize("begin", [clean_up, store])
def test_a_stream_handler_that_has_read_to_the_end_outlives_its_client(
    face: Face, begin: Any
) -> None:
    async def main() -> None:
        working, resume, done = face.Event(), face.Event(), face.Event()

        async def take(stream: Any) -> None:
            await begin(face, stream)
            working.set()
            await resume.wait()
            done.set()

        async with pair(face) as (server, other), open_node(face, None) as client:
            server.handle_stream("orders", take)
            server.handle("echo", lambda message: message.payload)
            peer = await client.connect(server.address, pooled=False)
            async with peer.open_stream("orders") as stream:
                await stream.send(b"order")
                if begin is store:
                    stream.finish()
                    await working.wait()
                await peer.aclose()
            await working.wait()
            while len(server.peers) > 1:
                await server.peers_changed()
            for _ in range(10):
                await other.request("echo", b"")
            resume.set()
            await done.wait()

    face.run(main)


@every_face
@pytest.mark.parametrize("is_async", [False, True])
def test_cancelling_a_request_frees_its_slot_despite_a_deferred_reply(
    face: Face, is_async: bool
) -> None:
    async def main() -> None:
        kept: list[Any] = []

        async def defer_and_wait(message: Any) -> None:
            kept.append(message.defer())
            await face.sleep_forever()

        async with pair(face) as (server, peer):
            plain = lambda message: kept.append(message.defer())  # noqa: E731
            server.handle("poll", defer_and_wait if is_async else plain)
            server.handle("echo", lambda message: message.payload)

            async def poll() -> None:
                await peer.request("poll", b"")

            async with face.tasks() as tasks:
                cancel = tasks.start(poll)
                while not kept:
                    await face.checkpoint()
                cancel()
            while peer.statistics().requests_in_flight:
                await peer.request("echo", b"")
            kept.pop().send(b"late")

    face.run(main)




DESCRIPTORS = Path("/proc/self/fd")


class Marker:
    """An object whose weak reference shows whether the frame that created it was freed."""


Failing = Callable[[Face, Any, Any, list[weakref.ref[Marker]]], Awaitable[None]]


def _mark(marks: list[weakref.ref[Marker]]) -> Marker:
    marker = Marker()
    marks.append(weakref.ref(marker))
    return marker


async def refused(face: Face, server: Any, peer: Any, marks: list[weakref.ref[Marker]]) -> None:
    async def send_request() -> None:
        _marker = _mark(marks)
        await peer.request("nobody handles it", b"")

    with pytest.raises(face.zt.NoHandler):
        await send_request()


async def timed_out(face: Face, server: Any, peer: Any, marks: list[weakref.ref[Marker]]) -> None:
    started, ended = face.Event(), face.Event()

    async def work(_: Any) -> None:
        _marker = _mark(marks)
        started.set()
        try:
            await face.sleep_forever()
        finally:
            ended.set()

    server.handle("work", work)

    async def send_request() -> None:
        _marker = _mark(marks)
        await peer.request("work", b"", timeout=0.001)

    while not started.is_set():  # The deadline may pass before the handler starts.
        with pytest.raises(face.zt.DeadlineExceeded):
            await send_request()
    await ended.wait()


async def given_up(face: Face, server: Any, peer: Any, marks: list[weakref.ref[Marker]]) -> None:
    started, ended = face.Event(), face.Event()

    async def work(_: Any) -> None:
        _marker = _mark(marks)
        started.set()
        try:
            await face.sleep_forever()
        finally:
            ended.set()

    server.handle("work", work)

    async def send_request() -> None:
        _marker = _mark(marks)
        await peer.request("work", b"")

    async with face.tasks() as tasks:
        cancel = tasks.start(send_request)
        await started.wait()
        cancel()
    await ended.wait()


async def left_early(face: Face, server: Any, peer: Any, marks: list[weakref.ref[Marker]]) -> None:
    ended = face.Event()

    async def tail(stream: Any) -> None:
        _marker = _mark(marks)
        try:
            async for line in stream:
                await stream.send(line)
        finally:
            ended.set()

    server.handle_stream("tail", tail)

    async def read() -> None:
        _marker = _mark(marks)
        async with peer.open_stream("tail") as stream:
            await stream.send(b"line")
            await anext(stream)
        await anext(stream)

    with pytest.raises(face.zt.Closed):
        await read()
    await ended.wait()


async def unreachable(face: Face, server: Any, peer: Any, marks: list[weakref.ref[Marker]]) -> None:
    async def dial() -> None:
        _marker = _mark(marks)
        await server.connect("127.0.0.1:1", pooled=False)

    with pytest.raises(face.zt.ConnectFailed):
        await dial()


@every_face
@pytest.mark.parametrize("fail", [refused, timed_out, given_up, left_early, unreachable])
def test_the_frames_of_a_failed_call_are_freed_on_both_sides(face: Face, fail: Failing) -> None:
    async def main() -> None:
        marks: list[weakref.ref[Marker]] = []
        async with pair(face) as (server, peer):
            server.handle("done", lambda _: None)
            await fail(face, server, peer, marks)
            while [mark for mark in marks if mark() is not None]:
                # A cancelled handler unwinds in its own task, so let the loop run.
                await peer.request("done", b"")
                gc.collect()
        assert marks

    face.run(main)


@every_face
@pytest.mark.parametrize("fail", [refused, timed_out, given_up, left_early, unreachable])
def test_a_loop_in_which_something_failed_closes_its_descriptors(face: Face, fail: Failing) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer):
            await fail(face, server, peer, [])

    def left_open() -> int:
        face.run(main)
        gc.collect()
        return len(list(DESCRIPTORS.iterdir()))

    assert left_open() == left_open()


@every_face
def test_a_failed_request_releases_its_payload(face: Face) -> None:
    async def main() -> None:
        payload = bytes(100_000)
        async with pair(face) as (_, peer):

            async def send_request(sent: bytes) -> None:
                with pytest.raises(face.zt.NoHandler):
                    await peer.request("nobody handles it", sent)

            before = sys.getrefcount(payload)
            await send_request(payload)
            gc.collect()
            assert sys.getrefcount(payload) == before

    face.run(main)


@every_face
def test_a_cancelled_handler_is_freed_without_the_garbage_collector(face: Face) -> None:
    async def main() -> None:
        marks: list[weakref.ref[Marker]] = []
        async with pair(face) as (server, peer):
            await given_up(face, server, peer, marks)
            _, of_the_handler = marks
            while of_the_handler() is not None:
                await face.checkpoint()

    gc.disable()
    try:
        face.run(main)
    finally:
        gc.enable()
