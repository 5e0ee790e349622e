"""Zeebe's messaging protocol on every backend, with ztransport on both sides."""

from __future__ import annotations

import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

import ztransport
import ztransport as zt
from tests.abuse import zeebe_wire
from tests.support.backends import CLUSTER, FACES, Face, every_face, open_node, seeded_bytes
from ztransport.certs import Authority

BOTH = ("zt/1", "zeebe")
PREAMBLE = sum(ord(unit) * 31**place for place, unit in enumerate(reversed(CLUSTER))) % 2**32
HANDSHAKE = PREAMBLE.to_bytes(4, "big") + b"\x00\x02"
ADDRESS = b"\x00\x01a\x00\x00\x00\x01"


@asynccontextmanager
async def pair(face: Face, **settings: Any) -> AsyncIterator[tuple[Any, Any]]:
    """Yield a server node, and a client's peer handle connected with Zeebe's protocol."""
    compression = settings.get("zeebe_compression", "none")
    client_node = open_node(face, None, node_id="client", zeebe_compression=compression)
    async with open_node(face, protocols=BOTH, **settings) as server, client_node as client:
        yield server, await client.connect(server.address, protocol="zeebe")


@every_face
@pytest.mark.parametrize("compression", ["none", "gzip", "snappy"])
def test_zeebe_requests_work_up_to_the_size_limit_with_every_compression(face: Face, compression: str) -> None:
    async def main() -> None:
        async with pair(face, zeebe_compression=compression) as (server, peer):
            server.handle("echo", lambda message: message.payload)
            for size in (0, 1, 20_000, 4 << 20):
                payload = seeded_bytes(size)
                assert await peer.request("echo", payload) == payload
            replies = await peer.request_many("echo", [b"%d" % n for n in range(1_000)])
            assert replies == [b"%d" % n for n in range(1_000)]
            with pytest.raises(face.zt.LimitExceeded):
                await peer.request("echo", bytes((4 << 20) + 1))

    face.run(main)


@every_face
def test_one_listener_serves_both_zt1_and_zeebe(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer):
            seen = []

            def who(message: Any) -> bytes:
                seen.append((message.peer.protocol, message.peer.advertised_address))
                return b""

            server.handle("who", who)
            async with open_node(face, "127.0.0.1:0", node_id="third") as third:
                native = await third.connect(server.address)
                foreign = await third.connect(server.address, protocol="zeebe")
                assert foreign is await third.connect(server.address, protocol="zeebe")
                assert (native.protocol, foreign.protocol) == ("zt/1", "zeebe")
                await native.request("who", b"")
                await foreign.request("who", b"")
                assert seen == [("zt/1", third.address), ("zeebe", third.address)]
            await peer.request("who", b"")
            assert seen[2] == ("zeebe", None)

    face.run(main)


@every_face
def test_zeebe_request_failures_raise_typed_errors(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer):

            def reject(message: Any) -> bytes:
                raise face.zt.Reject(7, "not today")

            async def never(message: Any) -> bytes:
                await face.sleep_forever()
                return b""

            server.handle("reject", reject)
            server.handle("never", never)
            server.handle("echo", lambda message: message.payload)
            with pytest.raises(face.zt.NoHandler, match="no handler for nobody") as missing:
                await peer.request("nobody", b"")
            assert missing.value.retry_safe
            with pytest.raises(face.zt.HandlerFailure, match="0x1007: not today"):
                await peer.request("reject", b"")
            with pytest.raises(face.zt.DeadlineExceeded):
                await peer.request("never", b"", timeout=0.05)
            assert await peer.request("echo", b"goes on") == b"goes on"

    face.run(main)


@every_face
def test_metadata_streams_and_reverse_requests_are_not_supported_over_zeebe(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer):
            peers = []

            def keep(message: Any) -> bytes:
                peers.append(message.peer)
                return b""

            server.handle("keep", keep)
            await peer.request("keep", b"")
            with pytest.raises(face.zt.NotSupported, match="metadata"):
                await peer.request("keep", b"", metadata={"key": b"value"})
            with pytest.raises(face.zt.NotSupported, match="streams"):
                async with peer.open_stream("keep"):
                    pass
            with pytest.raises(face.zt.NotSupported, match="dial it"):
                await peers[0].request("keep", b"")

    face.run(main)


@every_face
def test_one_way_messages_reach_a_subscription_or_a_handler(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer):
            handled: list[bytes] = []
            server.handle("handled", lambda message: handled.append(message.payload))
            server.handle("echo", lambda message: message.payload)
            subscription = server.subscribe("log")
            await peer.send("handled", b"x")
            expected = [b"%d" % number for number in range(5_000)]
            await peer.send_many("log", expected)
            got: list[bytes] = []
            async for messages in subscription.batches():
                got += [message.payload for message in messages]
                if len(got) == len(expected):
                    break
            assert got == expected
            assert await peer.request("echo", b"behind") == b"behind"
            assert handled == [b"x"]

    face.run(main)


@every_face
def test_a_slow_subscription_blocks_a_zeebe_sender(face: Face) -> None:
    async def main() -> None:
        limits = face.zt.Limits(
            message_bytes_max=65_536, zeebe_message_bytes_max=65_536, connection_bytes_max=4 << 20
        )
        async with pair(face, limits=limits) as (server, peer):
            subscription = server.subscribe("log")
            sent = 0
            try:
                while True:
                    peer.send_nowait("log", bytes(60_000))
                    sent += 1
                    await face.checkpoint()
            except face.zt.WouldBlock:
                pass
            assert subscription.buffered_bytes <= limits.connection_bytes_max / 4
            taken = 0
            async for messages in subscription.batches():
                taken += len(messages)
                if taken == sent:
                    break
            await peer.wait_room("log")
            peer.send_nowait("log", b"again")

    face.run(main)


@every_face
def test_zeebe_works_over_tls_without_alpn(face: Face, authority: Authority) -> None:
    async def main() -> None:
        leaf = authority.issue(["127.0.0.1"])
        server_tls = ztransport.TLSConfig(
            certificate_chain=leaf.chain_pem, private_key=leaf.key_pem
        )
        client_tls = ztransport.TLSConfig(trust=(authority.certificate_pem,))
        client_node = open_node(face, None, tls=client_tls)
        async with open_node(face, tls=server_tls, protocols=BOTH) as server, client_node as client:
            server.handle("echo", lambda message: message.payload)
            for protocol, alpn in (("zeebe", None), ("zt/1", "zt/1")):
                peer = await client.connect(server.address, protocol=protocol)
                assert await peer.request("echo", b"x") == b"x"
                assert peer.tls.alpn == alpn
        async with (
            open_node(face, tls=server_tls) as server,
            client_node_again(client_tls) as client,
        ):
            with pytest.raises(face.zt.ALPNRefused):
                await client.connect(server.address, protocol="zeebe")

    def client_node_again(tls: ztransport.TLSConfig) -> Any:
        return open_node(face, None, tls=tls)

    face.run(main)


@every_face
def test_a_zeebe_dialer_detects_tls_protocol_and_cluster_mismatches(face: Face, authority: Authority) -> None:

    async def main() -> None:
        leaf = authority.issue(["127.0.0.1"])
        tls = ztransport.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
        async with (
            open_node(face, protocols=BOTH) as plain,
            open_node(face, protocols=BOTH, tls=tls) as secure,
            open_node(face) as native,
            open_node(face, protocols=BOTH, cluster="other") as other,
            open_node(face, None) as client,
            open_node(face, None, tls=tls) as secure_client,
        ):
            with pytest.raises(face.zt.TLSPeer):
                await client.connect(secure.address, protocol="zeebe")
            with pytest.raises(face.zt.TLSError):
                await secure_client.connect(plain.address, protocol="zeebe")
            for node in (native, other):
                with pytest.raises(face.zt.WrongCluster):
                    await client.connect(node.address, protocol="zeebe")
                assert node.statistics().closed["bad_preface"] == 1

    face.run(main)


@pytest.mark.parametrize("face", FACES[:1], ids=["trio"])
def test_invalid_protocol_and_compression_names_are_rejected(face: Face) -> None:
    async def main() -> None:
        for wrong in ({"protocols": ("zeebe",)}, {"protocols": ("zt/1", "amqp")}):
            with pytest.raises(face.zt.ConfigurationError, match="zt/1"):
                async with open_node(face, **wrong):
                    pass
        with pytest.raises(face.zt.ConfigurationError, match="snappy"):
            async with open_node(face, zeebe_compression="zstd"):
                pass
        async with open_node(face, None) as node:
            with pytest.raises(face.zt.ConfigurationError, match="zeebe"):
                await node.connect("127.0.0.1:1", protocol="amqp")

    face.run(main)


@pytest.mark.parametrize("pieces", [1, 2, 3, 5])
async def test_a_fragmented_zeebe_handshake_followed_by_a_request_is_accepted(pieces: int) -> None:
    async with open_node(FACES[0], protocols=BOTH, advertise="b:2") as node:
        node.handle("echo", lambda message: message.payload)
        host, _, port = node.address.rpartition(":")
        data = HANDSHAKE + ADDRESS + b"\x01\x01\x01x\x00\x04echo"
        expected = HANDSHAKE + b"\x00\x01b\x00\x00\x00\x02" + b"\x02\x01\x01x\x00"
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            for start in range(0, len(data), pieces):
                await stream.send_all(data[start : start + pieces])
            got = b""
            while len(got) < len(expected):
                chunk = await stream.receive_some()
                assert chunk, f"the node ended after {got.hex()}"
                got += chunk
            assert got == expected


@pytest.mark.parametrize(
    "data",
    [b"GET / HTTP/1.1\r\n\r\n", b"SSH-2.0-x\r\n", b"\x00" * 16],
    ids=["http", "ssh", "zeros"],
)
async def test_unknown_protocols_are_closed_as_bad_preface(data: bytes) -> None:
    async with open_node(FACES[0], protocols=BOTH) as node:
        host, _, port = node.address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(data)
            while await stream.receive_some():
                pass
        assert node.statistics().closed["bad_preface"] == 1


@pytest.mark.parametrize("data", [b"", HANDSHAKE[:1], HANDSHAKE[:5]], ids=["none", "one", "five"])
async def test_a_missing_or_partial_zeebe_handshake_times_out(data: bytes) -> None:
    limits = ztransport.Limits(hello_timeout_ms=50)
    async with open_node(FACES[0], protocols=BOTH, limits=limits) as node:
        host, _, port = node.address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            if data:
                await stream.send_all(data)
            while await stream.receive_some():
                pass
        statistics = node.statistics()
        assert statistics.closed == {"handshake_timeout": 1}
        assert statistics.handshaking == 0


# Zeebe's protocol has no credit, so backpressure leaves messages in the socket. The next tests
# check that those messages survive their sender's disconnect.


WINDOW = 256
SENT = [b"%d" % number for number in range(1_500)]
RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def _server(face: Face, **limits: int) -> Any:
    narrow = zt.Limits(request_window_count=WINDOW, subject_window_count=WINDOW, **limits)
    return open_node(face, protocols=("zt/1", "zeebe"), limits=narrow, drain_timeout=0)


def _send(address: str) -> socket.socket:
    host, port = address.rsplit(":", 1)
    client = socket.create_connection((host, int(port)))
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    messages = b"".join(zeebe_wire.request(1, "events", payload) for payload in SENT)
    client.sendall(zeebe_wire.handshake(CLUSTER) + zeebe_wire.ADDRESS + messages)
    return client


@every_face
@pytest.mark.parametrize("taken_before", [0, 1])
def test_a_subscription_gets_every_message_received_before_a_connection_reset(face: Face, taken_before: int) -> None:
    async def main() -> None:
        async with _server(face) as server, server.subscribe("events") as events:
            with _send(server.address):
                got = [await anext(events) for _ in range(taken_before)]
            got += [await anext(events) for _ in SENT[taken_before:]]
            assert [message.payload for message in got] == SENT

    face.run(main)


@every_face
def test_a_handler_gets_every_message_although_its_replies_cannot_be_written(face: Face) -> None:
    got: list[bytes] = []

    async def main() -> None:
        async with _server(face) as server:
            server.handle("events", lambda message: got.append(message.payload))
            _send(server.address).close()
            while not got or server.peers:
                await face.checkpoint()
            assert got == SENT

    face.run(main)


@every_face
def test_stuck_handlers_are_cancelled_when_their_backpressured_zeebe_sender_is_gone(face: Face) -> None:
    async def main() -> None:
        cancelled = face.Event()

        async def stuck(_: zt.Message) -> None:
            try:
                await face.sleep_forever()
            finally:
                cancelled.set()

        async with _server(face, ping_interval_ms=50, liveness_timeout_ms=200) as server:
            server.handle("events", stuck)
            with _send(server.address):
                while not server.peers:
                    await face.checkpoint()
            await cancelled.wait()

    face.run(main)


@every_face
def test_a_drain_timeout_logs_zeebe_messages_that_may_be_lost(
    face: Face, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with (
            _server(face) as server,
            server.subscribe("events"),
            open_node(face, None, drain_timeout=0.01) as client,
        ):
            peer = await client.connect(server.address, protocol="zeebe")
            await peer.send_many("events", SENT)

    face.run(main)
    assert f"{len(SENT)} one-way messages may be lost" in caplog.text


@every_face
def test_async_handlers_finish_after_their_zeebe_sender_shuts_down_gracefully(face: Face) -> None:
    got: list[bytes] = []

    async def main() -> None:
        has_left = face.Event()

        async def store(message: zt.Message) -> None:
            await has_left.wait()
            for _ in range(10 + 10 * int(message.payload)):
                await face.checkpoint()
            got.append(message.payload)

        async with _server(face) as server:
            server.handle("events", store)
            async with open_node(face, None) as client:
                peer = await client.connect(server.address, protocol="zeebe")
                await peer.send_many("events", SENT[:20])
            has_left.set()
            while server.peers:
                await face.checkpoint()
        assert sorted(got) == sorted(SENT[:20])

    face.run(main)


@every_face
def test_a_stuck_handler_keeps_a_closed_zeebe_connection_only_until_retire_timeout(face: Face) -> None:
    async def stuck(_: zt.Message) -> None:
        await face.sleep_forever()

    async def main() -> None:
        async with _server(face, retire_timeout_ms=100) as server:
            server.handle("events", stuck)
            async with open_node(face, None) as client:
                peer = await client.connect(server.address, protocol="zeebe")
                await peer.send("events", b"")
            while server.peers:
                await server.peers_changed()

    face.run(main)
