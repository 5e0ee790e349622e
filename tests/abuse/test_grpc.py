"""A gRPC client that floods the server loses its connection, while another's calls succeed."""

from __future__ import annotations

import gzip
import itertools
import socket
import struct
import threading
from collections.abc import Callable, Iterator

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support.grpc_client import BOTH, TIMEOUT_S, Client
from tests.support.h2 import (
    CALL,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    MESSAGE,
    PING,
    PREFACE,
    PRIORITY,
    RST_STREAM,
    SETTINGS,
    frame,
    literal,
)
from tests.support.waiting import HANG_SECONDS

CANCEL = struct.pack(">I", 8)
FLOOD_BYTES = 64 << 20
"""An attacker that gets this many bytes through has not been stopped."""

Flood = Iterator[bytes]


def rapid_reset() -> Flood:
    """CVE-2023-44487: calls that are cancelled as soon as they have begun."""
    for stream in itertools.count(1, 2):
        yield (
            frame(HEADERS, END_HEADERS, stream, CALL)
            + frame(DATA, END_STREAM, stream, MESSAGE)
            + frame(RST_STREAM, 0, stream, CANCEL)
        )


def continuations() -> Flood:
    """CVE-2024-27316: a header block that never ends."""
    yield frame(HEADERS, 0, 1, CALL)
    yield from itertools.repeat(frame(CONTINUATION, 0, 1, literal(b"x", b"y" * 100)) * 100)


def settings() -> Flood:
    """CVE-2019-9515: SETTINGS frames, each of which demands an acknowledgement."""
    return itertools.repeat(frame(SETTINGS, 0, 0) * 100)


def pings() -> Flood:
    """CVE-2019-9512: PING frames, each of which demands an acknowledgement."""
    return itertools.repeat(frame(PING, 0, 0, bytes(8)) * 100)


def empty_frames() -> Flood:
    """CVE-2019-9518: empty DATA frames on a stream that never ends."""
    yield frame(HEADERS, END_HEADERS, 1, CALL)
    yield from itertools.repeat(frame(DATA, 0, 1) * 100)


def header_bomb() -> Flood:
    """An HPACK bomb: one long header, and thousands of one-byte references to it."""
    block = CALL + literal(b"x", b"y" * 3_900, keep=True) + b"\xbe" * 12_000
    for stream in itertools.count(1, 2):
        yield frame(HEADERS, END_HEADERS | END_STREAM, stream, block)


def gzip_bombs() -> Flood:
    """Messages that grow a thousandfold when they are decompressed."""
    packed = gzip.compress(bytes(4 << 20))
    message = b"\x01" + struct.pack(">I", len(packed)) + packed
    call = CALL + literal(b"grpc-encoding", b"gzip")
    for stream in itertools.count(1, 2):
        yield frame(HEADERS, END_HEADERS, stream, call) + frame(DATA, END_STREAM, stream, message)


def priorities() -> Flood:
    """CVE-2019-9513: PRIORITY frames, which the server has to parse but ignores."""
    return itertools.repeat(frame(PRIORITY, 0, 1, bytes([0, 0, 0, 3, 7])) * 100)


def attack(address: str, flood: Flood, *, reads: bool) -> int:
    """Send the flood until the server closes the connection, and return the bytes sent."""
    host, port = address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), TIMEOUT_S) as attacker:
        attacker.sendall(PREFACE + frame(SETTINGS, 0, 0))
        if reads:
            threading.Thread(target=drain, args=[attacker], daemon=True).start()
        sent = 0
        try:
            while sent < FLOOD_BYTES:
                sent += attacker.send(next(flood))
        except OSError:
            pass
        return sent


def drain(attacker: socket.socket) -> None:
    try:
        while attacker.recv(65_536):
            pass
    except OSError:
        pass


@pytest.mark.slow
@pytest.mark.parametrize("reads", [True, False], ids=["reads", "never_reads"])
@pytest.mark.parametrize(
    "flood",
    [
        rapid_reset,
        continuations,
        settings,
        pings,
        empty_frames,
        header_bomb,
        gzip_bombs,
        priorities,
    ],
)
async def test_an_http2_flood_closes_only_the_attackers_connection(
    flood: Callable[[], Flood], reads: bool
) -> None:
    # The other client connects during the flood, which a busy machine can take long to work off.
    limits = zt.Limits(hello_timeout_ms=1_000 * HANG_SECONDS)
    async with zt.open_node(
        "127.0.0.1:0", cluster="c", node_id="n", tls=None, protocols=BOTH, limits=limits
    ) as node:
        running = 0

        async def wait(message: zt.Message) -> bytes:
            nonlocal running
            running += 1
            try:
                await trio.sleep_forever()
            finally:
                running -= 1

        node.handle("shop.Orders/Wait", wait)
        node.handle("shop.Orders/Echo", lambda message: message.payload)
        assert node.address is not None
        client = Client(node.address)

        def others(over: threading.Event) -> None:
            calls = 0
            while not over.is_set() or calls < 10:
                assert client.call("shop.Orders/Echo", b"%d" % calls) == b"%d" % calls
                calls += 1

        over = threading.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, others, over)
            attacking = lambda: attack(node.address or "", flood(), reads=reads)  # noqa: E731
            try:
                sent = await trio.to_thread.run_sync(attacking)
            finally:
                over.set()
        client.channel.close()
        assert sent < FLOOD_BYTES
        await trio.testing.wait_all_tasks_blocked()
        assert running == 0
