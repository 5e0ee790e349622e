"""A client that does not read its replies cannot make a server buffer them without limit."""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

import ztransport as zt
from tests.abuse import wire, zeebe_wire
from tests.support import h2
from tests.support.backends import CLUSTER, AsyncioBackend, Backend, every_backend, open_node
from tests.support.waiting import HANG_SECONDS, until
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
SLICE_SECONDS = 0.011
# The maximum number of handlers that may start for a client that reads no replies. The server
# admits requests in groups of 32 until its unsent replies reach their share of
# `connection_bytes_max`. The last group may start just below that bound, and one more group just
# before it. The remaining replies fit in the kernel's socket buffers. Safe mode does not reuse
# tasks, so it admits another group before the first replies are sent.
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


REQUEST_BYTES = {
    "zt/1": _zt(),
    "zeebe": _zeebe(),
    "grpc": _grpc(),
    "grpc, wide windows": _grpc(1 << 30),
}


def _request_without_reading(address: str, protocol: str) -> socket.socket:
    host, port = address.rsplit(":", 1)
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    client.connect((host, int(port)))
    client.sendall(REQUEST_BYTES[protocol])
    return client


@every_backend
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("protocol", REQUEST_BYTES)
async def test_a_server_stops_handling_requests_of_a_client_that_reads_no_replies(
    backend: Backend, protocol: str, is_async: bool
) -> None:
    begun = 0

    def page(_: Any) -> bytes:
        nonlocal begun
        begun += 1
        return LARGE_REPLY

    async def page_in_a_task(message: Any) -> bytes:
        return page(message)

    async with (
        open_node(backend, **SERVER) as server,
        open_node(backend, node_id="other") as other,
    ):
        server.handle(PAGE, page_in_a_task if is_async else page)
        server.handle("echo", lambda message: message.payload)
        peer = await other.connect(server.address)
        with _request_without_reading(server.address, protocol):
            for _ in range(ITERATIONS):
                await peer.request("echo", b"")
            assert 0 < begun <= STARTED_MAX


@asynccontextmanager
async def _slow_server(kind: str, begun: list[bytes]) -> AsyncIterator[Any]:
    """Yield a server whose handlers fall behind, so that hundreds of requests are queued."""

    def page(message: Any) -> bytes:
        if len(begun) < REQUESTS // 32:
            time.sleep(SLICE_SECONDS)  # Each turn then admits a batch, and starts one request.
        begun.append(message.payload)
        return LARGE_REPLY

    async def page_in_a_task(message: Any) -> bytes:
        return page(message)

    async with AsyncExitStack() as stack:
        if kind == "thread":
            settings = SERVER | {"cluster": CLUSTER, "tls": None, "handler_threads": 2}
            server = stack.enter_context(zt.sync.open_node("127.0.0.1:0", **settings))
        else:
            server = await stack.enter_async_context(open_node(AsyncioBackend(), **SERVER))
        server.handle(PAGE, page_in_a_task if kind == "async" else page)
        server.handle("echo", lambda message: message.payload)
        yield server


@pytest.mark.parametrize("caller", ["reads", "leaves"])
@pytest.mark.parametrize("kind", ["synchronous", "async", "thread"])
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe", "grpc, wide windows"])
@pytest.mark.slow
@pytest.mark.asyncio
async def test_w_59_requests_queued_behind_slow_handlers_wait_while_their_replies_are_unread(
    protocol: str, kind: str, caller: str
) -> None:
    begun: list[bytes] = []
    async with _slow_server(kind, begun) as server, open_node(AsyncioBackend(), None) as other:
        peer = await other.connect(server.address)
        with _request_without_reading(server.address, protocol) as client:
            await until(lambda: begun)
            count = 0
            while count < (count := len(begun)):
                for _ in range(ITERATIONS):
                    await peer.request("echo", b"")
            assert count <= STARTED_MAX
            client.setblocking(False)
            while caller == "reads" and len(begun) < REQUESTS:
                assert await asyncio.get_running_loop().sock_recv(client, 1 << 20)
        await peer.aclose()
        drained = server.drain(HANG_SECONDS)
        assert drained if kind == "thread" else await drained


async def _request_concurrently(address: str, protocol: Any) -> Any:
    """Send CALLS concurrent requests, and return their replies or exceptions."""
    calls = range(CALLS)
    if protocol == "grpc":
        import grpc

        async with grpc.aio.insecure_channel(address) as channel:
            call: Any = channel.unary_unary(f"/{PAGE}")
            return await asyncio.gather(*(call(b"") for _ in calls), return_exceptions=True)
    async with open_node(AsyncioBackend(), None) as client:
        peer = await client.connect(address, protocol=protocol)
        requests = (peer.request(PAGE, b"", timeout=None) for _ in calls)
        return await asyncio.gather(*requests, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", SERVER["protocols"])
@pytest.mark.asyncio
async def test_requests_delayed_by_reply_backpressure_are_all_answered(protocol: str) -> None:
    async with open_node(AsyncioBackend(), **SERVER) as server:
        server.handle(PAGE, lambda _: LARGE_REPLY)
        assert set(await _request_concurrently(server.address, protocol)) == {LARGE_REPLY}


@pytest.mark.slow
@pytest.mark.parametrize("protocol", SERVER["protocols"])
@pytest.mark.asyncio
async def test_a_burst_of_deferred_replies_all_reach_the_caller(protocol: str) -> None:
    replies: list[zt.Reply] = []

    def reply_to_all_at_last_request(message: zt.Message) -> None:
        replies.append(message.defer())
        if len(replies) == CALLS:
            for reply in replies:
                reply.send(LARGE_REPLY)

    async with open_node(AsyncioBackend(), **SERVER) as server:
        server.handle(PAGE, reply_to_all_at_last_request)
        ends = await _request_concurrently(server.address, protocol)
    assert set(ends) == {LARGE_REPLY}


@pytest.mark.asyncio
async def test_a_caller_that_reads_nothing_is_disconnected_after_write_stall_ms() -> None:
    limits = zt.Limits(write_stall_ms=50)
    async with open_node(AsyncioBackend(), limits=limits) as server:
        server.handle(PAGE, lambda _: LARGE_REPLY)
        with _request_without_reading(server.address, "zt/1"):
            while not server.statistics().closed:
                await server.peers_changed()
        assert server.statistics().closed == {"slow_consumer": 1}
