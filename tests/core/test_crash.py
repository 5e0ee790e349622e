"""To its peers, `testing.crash` looks like a killed process."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import ztransport as zt
import ztransport.sync
from tests.support.addresses import own_loopback
from tests.support.backends import CLUSTER, every_backend, open_node, pair
from tests.support.tls import config
from tests.support.waiting import HANG_SECONDS, block_until, until
from ztransport.testing import crash, loopback_cluster

PROTOCOLS = ("zt/1", "grpc", "zeebe")
QUICK = zt.ClusterSettings(probe_interval_ms=100, gossip_interval_ms=20, failure_timeout_ms=200)


def outcomes(errors):
    return {(type(error), error.retry_safe) for error in errors}


@every_backend
@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("has_tls", [False, True])
async def test_running_and_queued_calls_have_an_unknown_outcome(
    backend, protocol, has_tls, authority
):
    tls = config(authority.issue(["127.0.0.1"])) if has_tls else None
    began, ended = [], []

    async def handle(message):
        began.append(message.payload)
        try:
            if len(began) == 2:
                crash(server)
            await backend.sleep_forever()
        finally:
            ended.append(message.payload)

    async with loopback_cluster("ab", tls=tls, protocols=PROTOCOLS) as (server, client):
        server.handle("shop.Orders/Place", handle)
        peer = await client.connect(server.address, protocol=protocol)
        errors = await peer.request_many("shop.Orders/Place", [b"tea"] * 20)
        assert outcomes(errors) == {(zt.ConnectionLost, False)}
        await until(lambda: len(ended) == 2)
    assert len(began) == 2


@every_backend
async def test_a_stream_is_lost_for_the_peer_and_closed_for_the_crashed_node(backend):
    errors = []

    async def watch(stream):
        await stream.send(b"open")
        await backend.sleep_forever()

    async with loopback_cluster("ab") as (ada, bob):
        ada.handle_stream("watch", watch)
        bob.handle_stream("watch", watch)
        peers = [await ada.connect(bob.address), await bob.connect(ada.address)]
        streams = [await peer.open_stream("watch") for peer in peers]
        assert [await anext(stream) for stream in streams] == [b"open"] * 2
        crash(bob)
        for stream in streams:
            with pytest.raises(zt.Error) as raised:
                await anext(stream)
            errors.append(raised.type)
    assert errors == [zt.ConnectionLost, zt.Closed]


@every_backend
@pytest.mark.slow
@pytest.mark.parametrize("gossip", [{}, {"transport": "tcp"}, {"protocol": "zeebe"}], ids=str)
async def test_members_declare_it_failed_and_a_new_node_can_take_its_address(backend, gossip):
    def node(name, address):
        return open_node(backend, address, node_id=name, protocols=PROTOCOLS)

    def join(node, *seeds):
        return zt.open_cluster(node, seeds=seeds, sealing="none", settings=QUICK, **gossip)

    async with node("ada", f"{own_loopback()}:0") as ada, join(ada) as cluster:
        events = cluster.events()
        async with node("bob", f"{own_loopback()}:0") as bob, join(bob, ada.address):
            assert (await anext(events)).kind == "joined"
            crash(bob)
        async for event in events:
            if event.member.name == "bob" and event.kind in ("left", "failed"):
                break
        assert event.kind == "failed"
        async with node("bob", bob.address) as restarted, join(restarted, ada.address):
            assert (await anext(events)).kind == "joined"


def test_a_blocking_node_refuses_none_of_the_calls_that_wait_for_a_thread():
    settings = {"cluster": CLUSTER, "tls": None, "handler_threads": 1}
    may_end = threading.Event()
    with (
        ztransport.sync.open_node("127.0.0.1:0", node_id="server", **settings) as server,
        ztransport.sync.open_node(None, node_id="client", **settings) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        began = []
        server.handle("wait", lambda _: began.append(1) or bytes(may_end.wait(HANG_SECONDS)))
        calls = pool.submit(client.connect(server.address).request_many, "wait", [b""] * 5)
        block_until(lambda: began)
        crash(server)
        may_end.set()
        assert outcomes(calls.result()) == {(zt.ConnectionLost, False)}
    crash(server)


@every_backend
async def test_a_second_crash_has_no_effect_and_only_a_node_can_crash(backend):
    async with pair(backend) as (server, peer):
        crash(server)
        crash(server)
        with pytest.raises(zt.ConfigurationError, match="not Peer"):
            crash(peer)
