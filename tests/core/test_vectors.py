"""Replays the golden transcripts of tests/vectors against a real node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Literal

import pytest
import trio

import ztransport as zt
from tests.abuse import wire
from tests.abuse.raw import Raw, Target, dial

VECTORS = sorted((Path(__file__).parents[1] / "vectors").glob("*.txt"))
STEPS = {"role", "in", "claim", "end", "time", "do", "done", "event", "error", "out", "next"}


def transcript(name: str) -> list[tuple[str, str]]:
    """Return a transcript's lines as (keyword, rest), without comments."""
    text = (Path(__file__).parents[1] / "vectors" / f"{name}.txt").read_text(encoding="utf-8")
    lines = (line.partition(" ") for line in text.splitlines() if not line.startswith("#"))
    return [(word, rest) for word, _, rest in lines]


def unpack(text: str) -> bytes:
    """Decode a line's bytes: hexadecimal pieces, `-` for none, `00*3` for a repeated byte."""
    pieces = (piece.partition("*") for piece in text.split() if piece != "-")
    return b"".join(bytes.fromhex(digits) * int(count or 1) for digits, _, count in pieces)


@pytest.mark.parametrize("path", VECTORS, ids=lambda path: path.stem)
def test_every_golden_protocol_transcript_is_well_formed(path: Path) -> None:
    lines = transcript(path.stem)
    assert lines[0][0] == "role"
    assert {word for word, _ in lines} <= STEPS
    for word, rest in lines:
        if word in ("in", "claim", "out"):
            assert unpack(rest)


@pytest.mark.parametrize("name", ["acceptor", "wrong_cluster", "bad_preface"])
async def test_a_nodes_handshake_bytes_match_the_transcript(name: str) -> None:
    lines = transcript(name)
    outgoing = b"".join(unpack(rest) for word, rest in lines if word == "in")
    reply = b"".join(unpack(rest) for word, rest in lines if word == "out")
    if name == "acceptor":  # A node's HELLO ends with its instance number, which is random.
        reply = bytes([reply[0] + 12]) + reply[1:] + bytes([14, 0, 8, 0])
    async with zt.open_node(
        "127.0.0.1:0", cluster="orders", node_id="node-b", advertise="127.0.0.1:7000", tls=None
    ) as node:
        host, _, port = node.address.rpartition(":")
        stream = await trio.open_tcp_stream(host, int(port))
        async with stream:
            await stream.send_all(outgoing)
            got = b""
            while len(got) < len(reply):
                chunk = await stream.receive_some(len(reply) - len(got))
                assert chunk, f"the node ended after {got.hex()}"
                got += chunk
            assert got == reply


ZEEBE = "zeebe-cluster"
BOTH: tuple[Literal["zt/1", "zeebe"], ...] = ("zt/1", "zeebe")


async def receive(stream: trio.SocketStream, length: int) -> bytes:
    """Receive exactly ``length`` bytes."""
    got = b""
    while len(got) < length:
        chunk = await stream.receive_some(length - len(got))
        assert chunk, f"the other side ended after {got.hex()}"
        got += chunk
    return got


async def replay(stream: trio.SocketStream, lines: list[tuple[str, str]], outgoing: str) -> None:
    """Send the bytes of the lines whose keyword is ``outgoing`` ("in" or "out").

    The lines with the other keyword are the bytes that the stream must receive.
    """
    incoming = "out" if outgoing == "in" else "in"
    for word, rest in lines:
        if word == outgoing:
            await stream.send_all(unpack(rest))
        elif word == incoming:
            expected = unpack(rest)
            assert await receive(stream, len(expected)) == expected, rest


def first_replies(lines: list[tuple[str, str]]) -> list[bytes]:
    """Return the transcript's first reply payload for each request, ignoring duplicates."""
    outgoing = [rest.split() for word, rest in lines if word == "do" and rest.startswith("reply")]
    found: dict[str, bytes] = {}
    for _, id_, payload in outgoing:
        found.setdefault(id_, unpack(payload))
    return list(found.values())


@pytest.mark.parametrize("name", ["zeebe_acceptor", "zeebe_acceptor_v1"])
async def test_zeebe_listener_bytes_match_the_recorded_zeebe_transcript(name: str) -> None:
    lines = transcript(name)
    replies = iter(first_replies(lines))
    async with zt.open_node(
        "127.0.0.1:0",
        cluster=ZEEBE,
        node_id="b",
        advertise=lines[0][1].split()[2],
        tls=None,
        protocols=BOTH,
    ) as node:
        for subject in ("who", "echo"):
            node.handle(subject, lambda _: next(replies))
        host, _, port = node.address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await replay(stream, lines, "in")
    assert not list(replies)


def until_a_deadline(lines: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return the transcript up to its first request with a deadline.

    Such a request can be replayed only with a virtual clock.
    """
    for number, (word, rest) in enumerate(lines):
        if word == "do" and rest.startswith("request") and rest.split()[3] != "-":
            return lines[:number]
    return lines


FAULTS: dict[str, Callable[[], type[zt.Error]]] = {
    "1": lambda: zt.HandlerFailure,
    "2": lambda: zt.NoHandler,
}


async def send_requests(peer: zt.Peer, lines: list[tuple[str, str]]) -> int:
    """Send the transcript's requests, check their results, and return their count."""
    done = {
        rest.split()[1]: rest.split() for word, rest in lines if word == "event" and " " in rest
    }
    subjects = [rest.split()[1] for _, rest in lines if rest.startswith("subject ")]
    requests = [rest.split() for word, rest in lines if word == "do" and rest.startswith("request")]
    for _, subject, token, _, payload in requests:
        kind, _, detail = done[token][:3]
        if kind == "reply":
            reply = await peer.request(subjects[int(subject) - 1], unpack(payload))
            assert reply == unpack(detail)
        else:
            with pytest.raises(FAULTS[detail]()):
                await peer.request(subjects[int(subject) - 1], unpack(payload))
    return len(requests)


@pytest.mark.parametrize(("name", "requests"), [("zeebe_dialer", 4), ("zeebe_dialer_v1", 1)])
async def test_zeebe_dialer_bytes_match_the_recorded_zeebe_transcript(
    name: str, requests: int
) -> None:
    lines = until_a_deadline(transcript(name))
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    host, port = listener.socket.getsockname()[:2]
    advertise = lines[0][1].split()[2]

    async def serve() -> None:
        async with await listener.accept() as stream:
            await replay(stream, lines, "in")
            over.set()
            await trio.sleep_forever()

    over = trio.Event()
    async with (
        listener,
        zt.open_node(
            "127.0.0.1:0",
            cluster=ZEEBE,
            node_id="a",
            advertise=advertise,
            tls=None,
            limits=zt.Limits(zeebe_heartbeat_interval_ms=0),  # Zeebe 8.5 has no heartbeats.
            drain_timeout=0,
        ) as node,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(serve)
        peer = await node.connect(f"{host}:{port}", pooled=False, protocol="zeebe")
        assert await send_requests(peer, lines) == requests
        await over.wait()
        nursery.cancel_scope.cancel()


CLUSTER = "tests"


def _request_with_hello(target: Target) -> bytes:
    with Raw(dial(target), None) as raw:
        opening = wire.PREFACE + wire.hello(CLUSTER) + wire.subject(1, "echo")
        raw.send(opening + wire.request(1, wire.request_id(1, 0), b"first"))
        reply = raw.expect(wire.REPLY).body
        raw.close_gracefully()
        raw.end()
        return reply


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_request_in_the_same_write_as_hello_is_answered(is_async: bool) -> None:
    async def echo(message: zt.Message) -> bytes:
        return message.payload

    async with zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="server", tls=None) as node:
        node.handle("echo", echo if is_async else lambda message: message.payload)
        target = Target(node.address, CLUSTER)
        assert await trio.to_thread.run_sync(_request_with_hello, target) == b"first"
