"""A busy or full server: its timeouts blame no peer that was in time, and clients learn why."""

import socket
import ssl
import time
from contextlib import asynccontextmanager, suppress

import pytest
import trio

import ztransport as zt
from tests.abuse import wire
from tests.support.addresses import endpoint
from tests.support.backends import CLUSTER, TrioBackend, open_node
from tests.support.tls import LOOPBACK, close_reasons, config
from tests.support.waiting import HANG_SECONDS, until

pytestmark = pytest.mark.slow

TRIO = TrioBackend()
HELLO = wire.PREFACE + wire.hello(CLUSTER)
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
TIMEOUT_SECONDS = 2


@asynccontextmanager
async def accepted(timeout, tls=None):
    """Yield a server, a socket that it has accepted, and a function that keeps the server busy.

    That blocks the event loop until the timeout has just passed, so its timer is hardly late.
    """
    limits = zt.Limits(**{timeout: 1_000 * TIMEOUT_SECONDS})
    settings = {"protocols": ("zt/1", "grpc"), "limits": limits, "drain_timeout": 0}
    async with open_node(TRIO, tls=tls, **settings) as server:
        with socket.create_connection(endpoint(server.address), HANG_SECONDS) as client:
            await spin_until(lambda: server.statistics().accepted)
            end = time.monotonic() + TIMEOUT_SECONDS + 0.005
            yield server, client, lambda: time.sleep(max(0, end - time.monotonic()))


async def spin_until(condition):
    while not condition():
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("hello", [HELLO, HTTP2], ids=["zt/1", "grpc"])
@pytest.mark.parametrize("read_bytes", [0, 4])
async def test_a_hello_that_is_unread_at_its_timeout_is_in_time(hello, read_bytes):
    async with accepted("hello_timeout_ms") as (server, client, be_busy):
        client.sendall(hello[:read_bytes])
        await spin_until(lambda: server.statistics().bytes_received == read_bytes)
        client.sendall(hello[read_bytes:])
        be_busy()
        await until(lambda: server.peers or server.statistics().closed)
        assert not server.statistics().closed


async def test_a_client_hello_that_is_unread_at_its_timeout_leaves_time_to_finish(authority):
    context = ssl.create_default_context(cadata=authority.certificate_pem.decode())
    context.set_alpn_protocols(["h2"])
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    session = context.wrap_bio(incoming, outgoing, server_hostname="localhost")
    tls = config(authority.issue(LOOPBACK))
    async with accepted("handshake_timeout_ms", tls) as (server, client, be_busy):
        with suppress(ssl.SSLWantReadError):
            session.do_handshake()
        client.sendall(outgoing.read())
        be_busy()
        while session.version() is None:
            client.sendall(outgoing.read())
            await trio.lowlevel.wait_readable(client)
            assert incoming.write(client.recv(1 << 16))
            with suppress(ssl.SSLWantReadError):
                session.do_handshake()
        session.write(HTTP2)
        client.sendall(outgoing.read())
        time.sleep(0.5 * TIMEOUT_SECONDS)  # noqa: ASYNC251 the next timeout finds this unread too
        await until(lambda: server.peers or server.statistics().closed)
        assert not server.statistics().closed


@pytest.mark.parametrize("timeout", ["hello_timeout_ms", "handshake_timeout_ms"])
async def test_a_peer_that_always_has_one_more_byte_still_times_out(timeout, authority):
    tls = config(authority.issue(LOOPBACK)) if timeout == "handshake_timeout_ms" else None
    start = b"\x16\x03\x01\x3f\xff" if tls else wire.PREFACE + wire.hello(CLUSTER, "n" * 255)[:-200]
    async with accepted(timeout, tls) as (server, client, be_busy):
        client.sendall(start)
        be_busy()
        for _ in range(150):
            with suppress(ConnectionError):
                client.sendall(b"n")
            await trio.lowlevel.checkpoint()
        assert server.statistics().closed == {"handshake_timeout": 1}


async def test_a_peer_that_has_left_is_not_blamed_for_a_timeout(authority):
    async with accepted("handshake_timeout_ms", config(authority.issue(LOOPBACK))) as opened:
        server, client, be_busy = opened
        client.close()
        be_busy()
        assert "handshake_timeout" not in await close_reasons(server)


@pytest.mark.parametrize("protocol", ["zt/1", "grpc"])
@pytest.mark.parametrize("has_tls", [False, True])
async def test_the_client_of_a_full_server_is_told_of_connections_max(protocol, has_tls, authority):
    tls = config(authority.issue(LOOPBACK), trust=(authority.certificate_pem,)) if has_tls else None
    limits = zt.Limits(connections_max=1)
    async with (
        open_node(TRIO, tls=tls, limits=limits, protocols=("zt/1", "grpc")) as server,
        open_node(TRIO, None, node_id="client", tls=tls) as client,
    ):
        first = await client.connect(server.address)
        with pytest.raises((zt.ConnectionLost, zt.HandshakeTimeout), match="connections_max"):
            await client.connect(server.address, pooled=False, protocol=protocol)
        await first.aclose()
