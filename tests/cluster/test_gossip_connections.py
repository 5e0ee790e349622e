"""Connections that exist only for gossip: what `peers` lists, and what happens to calls on them."""

import logging
import time
from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support.balancer import balancer
from tests.support.members import join, member, names, open_node, warnings
from tests.support.waiting import HANG_SECONDS, until

pytestmark = pytest.mark.slow


def listed(node):
    assert node.peer_count == len(node.peers)
    return sorted(peer.node_id for peer in node.peers)


@asynccontextmanager
async def stand_in():
    """Yield a worker, and its connection for gossip as a seed lists it before it has joined."""
    async with open_node("seed") as seed, member("worker", seed.address, transport="tcp") as worker:
        while seed.peer_count < 1:
            await seed.peers_changed()
        (peer,) = seed.peers
        yield seed, worker.node, peer


async def test_w_98_over_udp_gossip_is_neither_a_peer_nor_a_lost_message(caplog):
    caplog.set_level(logging.INFO)
    async with open_node("seed") as seed, member("worker", seed.address) as worker:
        await until(lambda: "is dropped: this node is not a member" in caplog.text)
        assert seed.statistics().connections > 0
        assert seed.statistics().unroutable == 0
        assert listed(seed) == listed(worker.node) == []
        assert "connected with" not in caplog.text


async def test_w_98_a_seed_over_tcp_lists_a_member_over_udp_that_has_dialled_it_earlier():
    async with open_node("seed") as seed, member("worker", seed.address):
        await until(lambda: seed.statistics().received.sends.messages)
        async with join(seed, transport="tcp"):
            await until(lambda: listed(seed) == ["worker"])


async def test_w_98_requests_and_streams_to_a_stand_in_are_refused_as_retry_safe():
    async with stand_in() as (_, worker, peer):
        worker.handle("job", pytest.fail)
        with pytest.raises(zt.Error, match="carries only gossip") as request:
            await peer.request("job", b"")
        with pytest.raises(zt.Error, match="carries only gossip") as stream:
            async with peer.open_stream("job") as opened:
                await anext(opened)
        assert request.value.retry_safe
        assert stream.value.retry_safe


async def test_w_98_messages_to_a_stand_in_are_counted_as_lost_and_block_nobody(caplog):
    async with stand_in() as (_, worker, peer):
        worker.handle("price", pytest.fail)
        await peer.send_many("price", [bytes(10_000)] * 100)
        await until(lambda: worker.statistics().unroutable == 100)
        assert "one-way messages on 'price'" in warnings(caplog)[0]


async def test_w_98_a_stand_in_is_listed_only_while_its_member_has_no_other_peer():
    async with stand_in() as (seed, worker, _):
        worker.handle("job", lambda _: b"done")
        async with await worker.connect(seed.address):
            own = await seed.connect(worker.address)
            assert listed(seed) == ["worker", "worker"]
            for peer in seed.peers:
                assert await peer.request("job", b"") == b"done"
        await own.aclose()
        await until(lambda: listed(seed) == ["worker"] and seed.peers[0].is_up)


@pytest.mark.parametrize("who", [0, 1], ids=["seed", "worker"])
async def test_w_98_a_stand_in_is_not_listed_after_a_drain(who):
    async with (
        member("seed", transport="tcp") as seed,
        member("worker", seed.node.address, transport="tcp") as worker,
    ):
        await until(lambda: listed(seed.node) == ["worker"])
        assert await (seed, worker)[who].node.drain(HANG_SECONDS)
        await until(lambda: listed(seed.node) == [])


async def test_a_programs_connection_stays_a_peer_when_gossip_uses_it():
    async with member("seed", transport="tcp") as seed, open_node("worker") as worker:
        worker.handle("job", lambda _: b"done")
        await worker.connect(seed.node.address)
        async with join(worker, seed.node.address, transport="tcp") as view:
            await until(lambda: names(seed) == names(view) == ["seed", "worker"])
            assert view.statistics().streams == 0
            (peer,) = seed.node.peers
            assert await peer.request("job", b"") == b"done"


async def test_a_member_whose_seed_leads_back_does_not_list_itself():
    async with (
        open_node("ada") as ada,
        balancer(lambda: ada.address) as seed,
        join(ada, seed, transport="tcp") as view,
    ):
        await until(lambda: "reflected" in view.statistics().dropped)
        assert listed(ada) == []


async def test_g_66_a_redial_replaces_its_predecessor():
    async with stand_in() as (seed, worker, first):
        await first.wait_closed()
        await until(lambda: worker.statistics().connections == 1)
        await until(lambda: seed.statistics().connections == 1)
        assert listed(seed) == ["worker"]


async def test_a_member_that_waits_for_its_seed_sleeps():
    async with open_node("seed") as seed, member("worker", seed.address):
        began = time.process_time()
        await trio.sleep(1)
        assert time.process_time() - began < 0.2
