"""Zeebe's messaging protocol on every backend, with ztransport on both sides."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

import ztransport
from tests.support.backends import (
    BACKENDS,
    CLUSTER,
    Backend,
    every_backend,
    open_node,
    seeded_bytes,
    trio_only,
)
from ztransport.certs import Authority

BOTH = ("zt/1", "zeebe")
PREAMBLE = sum(ord(unit) * 31**place for place, unit in enumerate(reversed(CLUSTER))) % 2**32
HANDSHAKE = PREAMBLE.to_bytes(4, "big") + b"\x00\x02"
ADDRESS = b"\x00\x01a\x00\x00\x00\x01"


@asynccontextmanager
async def pair(backend: Backend, **settings: Any) -> AsyncIterator[tuple[Any, Any]]:
    """Yield a server node, and a client's peer handle connected with Zeebe's protocol."""
    compression = settings.get("zeebe_compression", "none")
    client_node = open_node(backend, None, node_id="client", zeebe_compression=compression)
    async with open_node(backend, protocols=BOTH, **settings) as server, client_node as client:
        yield server, await client.connect(server.address, protocol="zeebe")


@pytest.mark.slow
@every_backend
@pytest.mark.parametrize("compression", ["none", "gzip", "snappy"])
async def test_zeebe_requests_work_up_to_the_size_limit_with_every_compression(
    backend: Backend, compression: str
) -> None:
    async with pair(backend, zeebe_compression=compression) as (server, peer):
        server.handle("echo", lambda message: message.payload)
        for size in (0, 1, 20_000, 4 << 20):
            payload = seeded_bytes(size)
            assert await peer.request("echo", payload) == payload
        replies = await peer.request_many("echo", [b"%d" % n for n in range(1_000)])
        assert replies == [b"%d" % n for n in range(1_000)]
        with pytest.raises(backend.zt.LimitExceeded):
            await peer.request("echo", bytes((4 << 20) + 1))


@every_backend
async def test_one_listener_serves_both_zt1_and_zeebe(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        seen = []

        def who(message: Any) -> bytes:
            seen.append((message.peer.protocol, message.peer.advertised_address))
            return b""

        server.handle("who", who)
        async with open_node(backend, "127.0.0.1:0", node_id="third") as third:
            native = await third.connect(server.address)
            foreign = await third.connect(server.address, protocol="zeebe")
            assert foreign is await third.connect(server.address, protocol="zeebe")
            assert (native.protocol, foreign.protocol) == ("zt/1", "zeebe")
            await native.request("who", b"")
            await foreign.request("who", b"")
            assert seen == [("zt/1", third.address), ("zeebe", third.address)]
        await peer.request("who", b"")
        assert seen[2] == ("zeebe", None)


@every_backend
async def test_zeebe_request_failures_raise_typed_errors(backend: Backend) -> None:
    async with pair(backend, drain_timeout=0) as (server, peer):

        def reject(message: Any) -> bytes:
            raise backend.zt.Rejected(7, "not today")

        async def never(message: Any) -> bytes:
            await backend.sleep_forever()
            return b""

        server.handle("reject", reject)
        server.handle("never", never)
        server.handle("echo", lambda message: message.payload)
        with pytest.raises(backend.zt.NoHandler, match="no handler for nobody") as missing:
            await peer.request("nobody", b"")
        assert missing.value.retry_safe
        with pytest.raises(backend.zt.HandlerFailure, match="0x1007: not today"):
            await peer.request("reject", b"")
        with pytest.raises(backend.zt.DeadlineExceeded):
            await peer.request("never", b"", timeout=0.05)
        assert await peer.request("echo", b"goes on") == b"goes on"


@every_backend
async def test_metadata_streams_and_reverse_requests_are_not_supported_over_zeebe(
    backend: Backend,
) -> None:
    async with pair(backend) as (server, peer):
        peers = []

        def keep(message: Any) -> bytes:
            peers.append(message.peer)
            return b""

        server.handle("keep", keep)
        await peer.request("keep", b"")
        with pytest.raises(backend.zt.NotSupported, match="metadata"):
            await peer.request("keep", b"", metadata={"key": b"value"})
        with pytest.raises(backend.zt.NotSupported, match="streams"):
            async with peer.open_stream("keep"):
                pass
        with pytest.raises(backend.zt.NotSupported, match="dial it"):
            await peers[0].request("keep", b"")


@every_backend
async def test_one_way_messages_reach_a_subscription_or_a_handler(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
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


@every_backend
async def test_a_slow_subscription_blocks_a_zeebe_sender(backend: Backend) -> None:
    limits = backend.zt.Limits(
        message_bytes_max=65_536, zeebe_message_bytes_max=65_536, connection_bytes_max=4 << 20
    )
    async with pair(backend, limits=limits) as (server, peer):
        subscription = server.subscribe("log")
        sent = 0
        try:
            while True:
                peer.send_nowait("log", bytes(60_000))
                sent += 1
                await backend.checkpoint()
        except backend.zt.WouldBlock:
            pass
        assert subscription.buffered_bytes <= limits.connection_bytes_max / 4
        taken = 0
        async for messages in subscription.batches():
            taken += len(messages)
            if taken == sent:
                break
        await peer.wait_room("log")
        peer.send_nowait("log", b"again")


@every_backend
def test_zeebe_works_over_tls_without_alpn(backend: Backend, authority: Authority) -> None:
    async def main() -> None:
        leaf = authority.issue(["127.0.0.1"])
        server_tls = ztransport.TLSConfig(
            certificate_chain=leaf.chain_pem, private_key=leaf.key_pem
        )
        client_tls = ztransport.TLSConfig(trust=(authority.certificate_pem,))
        client_node = open_node(backend, None, tls=client_tls)
        async with (
            open_node(backend, tls=server_tls, protocols=BOTH) as server,
            client_node as client,
        ):
            server.handle("echo", lambda message: message.payload)
            for protocol, alpn in (("zeebe", None), ("zt/1", "zt/1")):
                peer = await client.connect(server.address, protocol=protocol)
                assert await peer.request("echo", b"x") == b"x"
                assert peer.tls.alpn == alpn
        async with (
            open_node(backend, tls=server_tls) as server,
            client_node_again(client_tls) as client,
        ):
            with pytest.raises(backend.zt.ALPNRefused):
                await client.connect(server.address, protocol="zeebe")

    def client_node_again(tls: ztransport.TLSConfig) -> Any:
        return open_node(backend, None, tls=tls)

    backend.run(main)


@every_backend
async def test_a_zeebe_dialer_detects_tls_protocol_and_cluster_mismatches(
    backend: Backend, authority: Authority
) -> None:

    leaf = authority.issue(["127.0.0.1"])
    tls = ztransport.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    async with (
        open_node(backend, protocols=BOTH) as plain,
        open_node(backend, protocols=BOTH, tls=tls) as secure,
        open_node(backend) as native,
        open_node(backend, protocols=BOTH, cluster="other") as other,
        open_node(backend, None) as client,
        open_node(backend, None, tls=tls) as secure_client,
    ):
        with pytest.raises(backend.zt.TLSPeer):
            await client.connect(secure.address, protocol="zeebe")
        with pytest.raises(backend.zt.TLSError):
            await secure_client.connect(plain.address, protocol="zeebe")
        for node in (native, other):
            with pytest.raises(backend.zt.WrongCluster):
                await client.connect(node.address, protocol="zeebe")
            assert node.statistics().closed["bad_preface"] == 1


@trio_only
async def test_invalid_protocol_and_compression_names_are_rejected(backend: Backend) -> None:
    for wrong in ({"protocols": ("zeebe",)}, {"protocols": ("zt/1", "amqp")}):
        with pytest.raises(backend.zt.ConfigurationError, match="zt/1"):
            async with open_node(backend, **wrong):
                pass
    with pytest.raises(backend.zt.ConfigurationError, match="snappy"):
        async with open_node(backend, zeebe_compression="zstd"):
            pass
    async with open_node(backend, None) as node:
        with pytest.raises(backend.zt.ConfigurationError, match="zeebe"):
            await node.connect("127.0.0.1:1", protocol="amqp")


@pytest.mark.parametrize("pieces", [1, 2, 3, 5])
async def test_a_fragmented_zeebe_handshake_followed_by_a_request_is_accepted(pieces: int) -> None:
    async with open_node(BACKENDS[0], protocols=BOTH, advertise="b:2") as node:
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
async def test_a_connection_that_speaks_an_unknown_protocol_is_closed_as_bad_preface(
    data: bytes,
) -> None:
    async with open_node(BACKENDS[0], protocols=BOTH) as node:
        host, _, port = node.address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(data)
            while await stream.receive_some():
                pass
        assert node.statistics().closed["bad_preface"] == 1


@pytest.mark.parametrize("data", [b"", HANDSHAKE[:1], HANDSHAKE[:5]], ids=["none", "one", "five"])
async def test_a_missing_or_partial_zeebe_handshake_times_out(data: bytes) -> None:
    limits = ztransport.Limits(hello_timeout_ms=50)
    async with open_node(BACKENDS[0], protocols=BOTH, limits=limits) as node:
        host, _, port = node.address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            if data:
                await stream.send_all(data)
            while await stream.receive_some():
                pass
        statistics = node.statistics()
        assert statistics.closed == {"handshake_timeout": 1}
        assert statistics.handshaking == 0


async def test_one_way_messages_that_a_zeebe_listener_fails_are_counted_and_logged(caplog):
    backend = BACKENDS[0]
    async with open_node(backend, protocols=BOTH) as server, open_node(backend, None) as client:
        server.handle("event", lambda _: None)
        server.handle("echo", lambda _: b"")
        peer = await client.connect(server.address, protocol="zeebe")
        await peer.send_many("event", [b""] * 5)
        await peer.send_many("evnet", [b""] * 3)
        while not caplog.records or client.statistics().unconfirmed != 3:
            await peer.request("echo", b"")
        assert "one-way messages may be lost" in caplog.text
        assert "no handler for evnet" in caplog.text
        assert not await client.drain()
        assert client.statistics().unconfirmed == 3


async def test_a_drain_counts_the_last_one_way_messages_that_a_zeebe_listener_refuses():
    backend = BACKENDS[0]
    async with open_node(backend, protocols=BOTH) as server, open_node(backend, None) as client:
        server.handle("event", lambda _: None)
        peer = await client.connect(server.address, protocol="zeebe")
        # A new node holds such calls for a while, in case their handler comes.
        with pytest.raises(ztransport.NoHandler):
            await peer.request("evnet", b"")
        await peer.send_many("event", [b""] * 5)
        await peer.send_many("evnet", [b""] * 3)
        is_drained, lost = await client.drain(), client.statistics().unconfirmed
        await server.drain()
        # A listener that has fallen behind refuses them too late, and counts them itself.
        assert lost + server.statistics().unroutable >= 3
        assert is_drained == (not lost)


async def test_a_zeebe_listener_counts_the_messages_that_it_refuses_after_their_sender_left():
    has_left = trio.Event()

    async def refuse(_):
        await has_left.wait()
        raise ztransport.Overloaded("try later")

    backend = BACKENDS[0]
    async with open_node(backend, protocols=BOTH) as server, open_node(backend, None) as client:
        server.handle("event", refuse)
        peer = await client.connect(server.address, protocol="zeebe")
        await peer.send_many("event", [b""] * 3)
        await client.drain()
        has_left.set()
        await server.drain()
        assert server.statistics().unroutable == 3


async def test_unread_one_way_messages_of_a_broken_zeebe_connection_are_counted(caplog):
    listener = trio.socket.socket()
    await listener.bind(("127.0.0.1", 0))
    listener.listen()

    async def reset_unread():
        accepted, _ = await listener.accept()
        with accepted:
            await accepted.send(HANDSHAKE)
            await has_sent.wait()

    has_sent = trio.Event()
    with listener:
        async with open_node(BACKENDS[0], None) as client, trio.open_nursery() as nursery:
            nursery.start_soon(reset_unread)
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            peer = await client.connect(address, protocol="zeebe", pooled=False)
            await peer.send_many("event", [b""] * 5)
            while client.statistics().unconfirmed:
                await trio.lowlevel.checkpoint()
            has_sent.set()
            while "5 one-way messages may be lost" not in caplog.text:
                await trio.lowlevel.checkpoint()
            assert client.statistics().unconfirmed == 5


async def test_closing_a_zeebe_peer_lets_the_handlers_of_its_messages_finish():
    began, may_end, stored = trio.Event(), trio.Event(), trio.Event()

    async def store(_):
        began.set()
        await may_end.wait()
        stored.set()

    async with pair(BACKENDS[0]) as (server, peer):
        server.handle("store", store)
        await peer.send("store", b"")
        await began.wait()
        await peer.aclose()
        may_end.set()
        await stored.wait()
