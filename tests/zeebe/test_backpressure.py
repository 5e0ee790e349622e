"""One-way messages over Zeebe's protocol survive their sender's disconnect.

The protocol has no flow-control credit, so backpressure leaves messages in the socket.
"""

from __future__ import annotations

import socket
import struct
from typing import Any

import pytest

import ztransport as zt
from tests.abuse import zeebe_wire
from tests.support.backends import CLUSTER, Backend, every_backend, open_node
from tests.support.waiting import until
from ztransport._backends.base import running

WINDOW = 256
SENT = [b"%d" % number for number in range(1_500)]
RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def _server(backend: Backend, **limits: int) -> Any:
    narrow = zt.Limits(request_window_count=WINDOW, subject_window_count=WINDOW, **limits)
    return open_node(backend, protocols=("zt/1", "zeebe"), limits=narrow, drain_timeout=0)


def _send(address: str) -> socket.socket:
    host, port = address.rsplit(":", 1)
    client = socket.create_connection((host, int(port)))
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    messages = b"".join(zeebe_wire.request(1, "events", payload) for payload in SENT)
    client.sendall(zeebe_wire.handshake(CLUSTER) + zeebe_wire.ADDRESS + messages)
    return client


@every_backend
@pytest.mark.parametrize("taken_before", [0, 1])
async def test_a_subscription_gets_every_message_received_before_a_connection_reset(
    backend: Backend, taken_before: int
) -> None:
    async with _server(backend) as server, server.subscribe("events") as events:
        with _send(server.address):
            got = [await anext(events) for _ in range(taken_before)]
        got += [await anext(events) for _ in SENT[taken_before:]]
        assert [message.payload for message in got] == SENT


@every_backend
async def test_a_handler_gets_every_message_although_its_replies_cannot_be_written(
    backend: Backend,
) -> None:
    got: list[bytes] = []
    async with _server(backend) as server:
        server.handle("events", lambda message: got.append(message.payload))
        _send(server.address).close()
        while not got or server.peers:
            await backend.checkpoint()
        assert got == SENT


@every_backend
async def test_stuck_handlers_are_cancelled_when_their_backpressured_zeebe_sender_is_gone(
    backend: Backend,
) -> None:
    cancelled = backend.Event()

    async def stuck(_: zt.Message) -> None:
        try:
            await backend.sleep_forever()
        finally:
            cancelled.set()

    async with _server(backend, ping_interval_ms=50, liveness_timeout_ms=200) as server:
        server.handle("events", stuck)
        with _send(server.address):
            while not server.peers:
                await backend.checkpoint()
        await cancelled.wait()
        assert server.statistics().unfinished > 0


@every_backend
def test_a_drain_timeout_logs_zeebe_messages_that_may_be_lost(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with (
            _server(backend) as server,
            server.subscribe("events"),
            open_node(backend, None, drain_timeout=0.01) as client,
        ):
            peer = await client.connect(server.address, protocol="zeebe")
            await peer.send_many("events", SENT)

    backend.run(main)
    assert f"{len(SENT)} one-way messages may be lost" in caplog.text


@every_backend
async def test_async_handlers_finish_after_their_zeebe_sender_shuts_down_gracefully(
    backend: Backend,
) -> None:
    got: list[bytes] = []
    has_left = backend.Event()

    async def store(message: zt.Message) -> None:
        await has_left.wait()
        for _ in range(10 + 10 * int(message.payload)):
            await backend.checkpoint()
        got.append(message.payload)

    async with _server(backend) as server:
        server.handle("events", store)
        async with open_node(backend, None) as client:
            peer = await client.connect(server.address, protocol="zeebe")
            await peer.send_many("events", SENT[:20])
        has_left.set()
        while server.peers:
            await backend.checkpoint()
    assert sorted(got) == sorted(SENT[:20])


@every_backend
async def test_a_stuck_handler_keeps_a_closed_zeebe_connection_only_until_retire_timeout(
    backend: Backend,
) -> None:
    async def stuck(_: zt.Message) -> None:
        await backend.sleep_forever()

    async with _server(backend, retire_timeout_ms=100) as server:
        server.handle("events", stuck)
        async with open_node(backend, None) as client:
            peer = await client.connect(server.address, protocol="zeebe")
            await peer.send("events", b"")
        while server.peers:
            await server.peers_changed()
        await until(lambda: server.statistics().unfinished == 1)


def _send_and_close(address: str, count: int) -> socket.socket:
    """Send messages as another implementation does: without a final heartbeat."""
    host, port = address.rsplit(":", 1)
    client = socket.create_connection((host, int(port)))
    messages = b"".join(zeebe_wire.request(1, "events", payload) for payload in SENT[:count])
    client.sendall(zeebe_wire.handshake(CLUSTER) + zeebe_wire.ADDRESS + messages)
    client.shutdown(socket.SHUT_WR)
    return client


@every_backend
@pytest.mark.parametrize("reads_replies", [True, False])
async def test_handlers_finish_after_any_zeebe_dialer_has_closed_its_connection(
    backend, reads_replies
):
    async def store(message):
        await running().sleep(0.02 * (1 + SENT.index(message.payload)))
        got.append(message.payload)

    got = []
    async with _server(backend) as server:
        server.handle("events", store)
        with _send_and_close(server.address, 3) as client:
            if not reads_replies:  # The first reply then causes a TCP reset.
                client.close()
            await until(lambda: len(got) == 3 and not server.peers)
        assert (sorted(got), server.statistics().unfinished) == (sorted(SENT[:3]), 0)


@every_backend
@pytest.mark.parametrize("cause", ["retire_timeout_ms", "drain"])
async def test_cancelled_handlers_of_zeebe_messages_are_counted_and_logged(backend, cause, caplog):
    async def stuck(_):
        begun.append(True)
        await backend.sleep_forever()

    begun, limits = [], {cause: 50} if cause == "retire_timeout_ms" else {}
    async with _server(backend, **limits) as server:
        server.handle("events", stuck)
        with _send_and_close(server.address, 3):
            await until(lambda: len(begun) == 3)
            if cause == "drain":
                assert not await server.drain(0.01)
            await until(lambda: server.statistics().unfinished == 3 and not server.peers)
        assert server.statistics().unfinished == 3
    assert "unfinished" in caplog.text
