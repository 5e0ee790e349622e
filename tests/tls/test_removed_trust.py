"""A connection ends gracefully when its peer's pin or CA has been removed for ten seconds."""

import itertools
from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.tls import LOOPBACK
from tests.support.waiting import until
from ztransport.certs import create_authority

ECHO, SLOW = "a.B/Echo", "a.B/Slow"
DELAY_SECONDS = 10

pytestmark = pytest.mark.slow


class Side:
    """A node whose certificate and trust a test can replace."""

    def __init__(self, ca):
        self.leaf, self.trusted = ca.issue(LOOPBACK), [ca]

    def tls(self, **settings):
        trust = [lambda: b"".join(ca.certificate_pem for ca in self.trusted)]
        return zt.TLSConfig(
            certificate_chain=lambda: self.leaf.chain_pem,
            private_key=lambda: self.leaf.key_pem,
            **{"trust": trust, "client_auth": "required"} | settings,
        )

    async def trust(self, *cas):
        self.trusted = cas
        await self.node.reload_tls()

    async def renew(self, ca):
        self.leaf = ca.issue(LOOPBACK)
        await self.node.reload_tls()

    def closed(self):
        return self.node.statistics().closed


@asynccontextmanager
async def sides(ca, limits=None, **settings):
    server, client = Side(ca), Side(ca)
    common = {"protocols": ("zt/1", "grpc", "zeebe"), "drain_timeout": 0, "limits": limits}
    async with (
        open_node(TrioBackend(), tls=server.tls(**settings), **common) as server.node,
        open_node(TrioBackend(), tls=client.tls(**settings), node_id="c", **common) as client.node,
    ):
        server.node.handle(ECHO, lambda message: message.payload)
        yield server, client


async def keep_calling(peer, seconds=DELAY_SECONDS + 1):
    end = trio.current_time() + seconds
    while trio.current_time() < end:
        assert await peer.request(ECHO, b"x") == b"x"
        await trio.sleep(0.02)


async def together(check, *choices):
    """Run ``check`` with all combinations at once, because each waits in real time."""
    async with trio.open_nursery() as nursery:
        for arguments in itertools.product(*choices):
            nursery.start_soon(check, *arguments)


@asynccontextmanager
async def running_call(server, peer):
    """Keep a request running, which must succeed when the block ends."""
    started, released = trio.Event(), trio.Event()

    async def slow(_):
        started.set()
        await released.wait()
        return b"late"

    async def call():
        assert await peer.request(SLOW, b"", timeout=50) == b"late"

    server.node.handle(SLOW, slow)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await started.wait()
        yield
        released.set()


async def test_a_removed_peer_finishes_its_running_call_and_is_then_disconnected(authority, caplog):
    caplog.set_level("INFO", "ztransport.connections")

    async def check(protocol, remover):
        async with sides(authority) as both:
            server, client = both
            peer = await client.node.connect(server.node.address, protocol=protocol, pooled=False)
            async with running_call(server, peer):
                await both[remover].trust(create_authority("other"))
                await keep_calling(peer, DELAY_SECONDS / 2)
                await trio.sleep(DELAY_SECONDS / 2 + 1)
            await peer.wait_closed()
            await until(both[remover].closed)
            assert both[remover].closed() == {"trust_removed": 1}

    await together(check, ["zt/1", "grpc", "zeebe"], [0, 1])
    assert caplog.text.count("pin or CA was removed (trust_removed)") == 6


async def test_a_removed_peers_stream_ends_although_reloads_go_on(authority, caplog):
    caplog.set_level("INFO", "ztransport.connections")

    async def watch(stream):
        await stream.send(b"open")
        await trio.sleep_forever()

    async with sides(authority, zt.Limits(retire_timeout_ms=500)) as (server, client):
        server.node.handle_stream("watch", watch)
        peer = await client.node.connect(server.node.address)
        stream = await peer.open_stream("watch", timeout=None)
        await anext(stream)
        began = trio.current_time()
        while "trust_removed" not in server.closed():
            await server.trust(create_authority("other"))
            await trio.sleep(0.25)
        assert trio.current_time() - began >= DELAY_SECONDS
        with pytest.raises(zt.ShuttingDown):
            await anext(stream)
        await until(lambda: "(trust_removed)" in caplog.text)


async def test_many_connections_are_retired_in_turn(authority):
    count = 250
    async with sides(authority) as (server, client):
        for number in range(count):
            await client.node.connect(server.node.address, pool=str(number))
        await until(lambda: len(server.node.peers) == count)
        began = trio.current_time()
        await server.trust(create_authority("other"))
        await trio.sleep(DELAY_SECONDS)
        await until(lambda: server.closed().get("trust_removed") == count)
        assert trio.current_time() - began >= DELAY_SECONDS + (count - 1) * 0.002


async def test_changes_that_shut_nobody_out_end_no_connection(authority):
    other = create_authority("other")

    async def restore_in_time(server):
        await server.trust(other)
        await trio.sleep(1)
        await server.trust(other, authority)

    async def check(case):
        settings, change = case
        async with sides(authority, **settings) as (server, client):
            peer = await client.node.connect(server.node.address, pooled=False)
            await change(server)
            await keep_calling(peer)
            assert server.closed() == client.closed() == {}

    cases = [
        ({}, restore_in_time),
        ({"trust": ["chain"]}, lambda server: server.renew(other)),
        ({"client_auth": "none"}, lambda server: server.trust(other)),
    ]
    await together(check, cases)


async def test_replacing_a_ca_in_three_steps_fails_no_call(authority):
    new = create_authority("new")
    steps = (Side.trust, [authority, new]), (Side.renew, [new]), (Side.trust, [new])

    async def check(protocol):
        async with sides(authority) as both:
            server, client = both
            peer = await client.node.connect(server.node.address, protocol=protocol)
            before = peer.tls.certificate
            async with running_call(server, peer):
                for (step, cas), side in itertools.product(steps, both):
                    await step(side, *cas)
                    await keep_calling(peer, 0.05)
                await keep_calling(peer)
            assert peer.tls.certificate != before

    await together(check, ["zt/1", "grpc"])
