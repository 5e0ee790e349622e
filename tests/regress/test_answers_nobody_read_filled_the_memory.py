"""A client that asked for much and read nothing made a server hold all of its answers."""

from __future__ import annotations

import asyncio
import socket
import struct
from typing import Any

import grpc
import pytest

import ztransport as zt
from tests import test_abuse_grpc as h2
from tests.abuse import wire, zeebe_wire
from tests.test_api_faces import CLUSTER, AsyncioFace, Face, every_face, open_node

REQUESTS = 500
CALLS = 1_000
ANSWER = bytes(60 << 10)
LIMITS = zt.Limits(message_bytes_max=64 << 10, connection_bytes_max=4 << 20)
SERVER: dict[str, Any] = {
    "node_id": "server",
    "limits": LIMITS,
    "protocols": ("zt/1", "zeebe", "grpc"),
    "drain_timeout": 0,
}
PAGE = "shop.Orders/Wait"
INITIAL_WINDOW_SIZE = 4
TURNS = 50
# Of each 32 the last may begin when its share of the limit is almost unread; 32 more may have begun
# just before. The rest is in the buffers of the system.
BEGUN_MAX = 170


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


ASKED = {"zt/1": _zt(), "zeebe": _zeebe(), "grpc": _grpc(), "grpc, wide windows": _grpc(1 << 30)}


def _ask_without_reading(address: str, protocol: str) -> socket.socket:
    host, port = address.rsplit(":", 1)
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    client.connect((host, int(port)))
    client.sendall(ASKED[protocol])
    return client


@every_face
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("protocol", ASKED)
def test_who_does_not_read_gets_no_more_answers(face: Face, protocol: str, is_async: bool) -> None:
    begun = 0

    def page(_: Any) -> bytes:
        nonlocal begun
        begun += 1
        return ANSWER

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
            with _ask_without_reading(server.address, protocol):
                for _ in range(TURNS):
                    await peer.request("echo", b"")
                assert 0 < begun <= BEGUN_MAX

    face.run(main)


async def _ask_at_once(address: str, protocol: Any) -> Any:
    """How many calls end, for a client that reads."""
    calls = range(CALLS)
    if protocol == "grpc":
        async with grpc.aio.insecure_channel(address) as channel:
            call: Any = channel.unary_unary(f"/{PAGE}")
            return await asyncio.gather(*(call(b"") for _ in calls), return_exceptions=True)
    async with open_node(AsyncioFace(), None) as client:
        peer = await client.connect(address, protocol=protocol)
        asked = (peer.request(PAGE, b"", timeout=None) for _ in calls)
        return await asyncio.gather(*asked, return_exceptions=True)


@pytest.mark.parametrize("protocol", SERVER["protocols"])
def test_requests_that_waited_for_a_reader_are_all_answered(protocol: str) -> None:
    async def main() -> None:
        async with open_node(AsyncioFace(), **SERVER) as server:
            server.handle(PAGE, lambda _: ANSWER)
            assert set(await _ask_at_once(server.address, protocol)) == {ANSWER}

    AsyncioFace().run(main)


@pytest.mark.parametrize("protocol", SERVER["protocols"])
def test_answers_that_come_together_all_reach_a_reader(protocol: str) -> None:
    replies: list[zt.Reply] = []

    def answer_all_with_the_last(message: zt.Message) -> None:
        replies.append(message.defer())
        if len(replies) == CALLS:
            for reply in replies:
                reply.send(ANSWER)

    async def main() -> None:
        async with open_node(AsyncioFace(), **SERVER) as server:
            server.handle(PAGE, answer_all_with_the_last)
            ends = await _ask_at_once(server.address, protocol)
        assert set(ends) == {ANSWER}

    AsyncioFace().run(main)


def test_a_caller_that_reads_nothing_is_disconnected_after_write_stall_ms() -> None:
    limits = zt.Limits(write_stall_ms=50)

    async def main() -> None:
        async with open_node(AsyncioFace(), limits=limits) as server, asyncio.timeout(8):
            server.handle(PAGE, lambda _: ANSWER)
            with _ask_without_reading(server.address, "zt/1"):
                while not server.statistics().closed:
                    await server.peers_changed()
            assert server.statistics().closed == {"slow_consumer": 1}

    AsyncioFace().run(main)
