"""Publishers and subscribers use a group of gateways."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.relay import relayed
from tests.support.waiting import until
from ztransport._broker import layouts, wire
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

SETTINGS = {"cluster": roles.CLUSTER, "node_id": "shop", "tls": None, "drain_timeout": 0}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    monkeypatch.setattr("ztransport._group.calls.PAUSE_SECONDS", 0)


@asynccontextmanager
async def grouped(*addresses):
    async with zt.open_node(None, **SETTINGS) as node, zt.open_group(node, addresses) as group:
        await until(lambda: len(group.peers) == len(addresses))
        yield group


@asynccontextmanager
async def served(topics, **settings):
    async with (
        roles.broker(topics, drain_timeout=0) as broker,
        roles.gateway(broker.node.address, partitions=topics.partitions, **settings) as one,
        roles.gateway(broker.node.address, partitions=topics.partitions, **settings) as two,
        grouped(one.node.address, two.node.address) as group,
    ):
        yield broker, (one, two), group


def total(group, counter):
    return sum(getattr(peer, counter) for peer in group.statistics().values())


@pytest.mark.parametrize("state", ["down", "stopping", "full"])
async def test_a_broker_that_refuses_messages_ejects_no_gateway(state):
    async with served(Topics(None, queue_messages_max=1)) as (broker, gateways, group):
        await publish(group, "jobs", b"")
        if state == "stopping":
            await broker.drain(0)
        elif state == "down":
            await broker.node.aclose()
            await until(lambda: all(one.brokers.away for one in gateways))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish, group, "jobs", b"")
            await until(lambda: total(group, "errors") >= 12)
            nursery.cancel_scope.cancel()
        assert total(group, "ejections") == 0


async def test_a_broker_that_does_not_reply_ejects_no_gateway(monkeypatch):
    monkeypatch.setattr("ztransport._group.pool.PROBE_SECONDS", 3_600)
    async with served(Topics(None)) as (broker, _, group):
        for _ in range(2):  # The short timeout must not pass while the lane opens.
            await publish(group, "jobs", b"")
        replies = []
        broker.node.handle("publish", lambda message: replies.append(message.defer()))
        with pytest.raises(zt.DeadlineExceeded):
            await publish(group, "jobs", b"", timeout=0.01)
        await until(lambda: not any(one.is_probed for one in group._pool.replicas.values()))
        assert (total(group, "timeouts"), total(group, "ejections")) == (1, 0)


@pytest.mark.parametrize(("stalls", "ejections"), [("x.x", 1), ("xxxx", 0), ("xx..x", 0)])
async def test_a_gateway_is_ejected_if_its_calls_alone_time_out(monkeypatch, stalls, ejections):
    """The calls alternate between two gateways, and each "x" gets no reply."""
    monkeypatch.setattr("ztransport._group.pool.PROBE_SECONDS", 3_600)
    async with served(Topics(None)) as (broker, _, group):
        replies = []
        broker.node.handle(
            "publish", lambda one: replies.append(one.defer()) if one.payload else b""
        )
        for mark in stalls:
            if mark == "x":
                with pytest.raises(zt.DeadlineExceeded):
                    await publish(group, "jobs", b"stall", timeout=0.01)
            else:
                await publish(group, "jobs", b"")
        assert total(group, "ejections") == ejections


async def test_without_a_retry_budget_a_call_tries_each_gateway_once(monkeypatch):
    monkeypatch.setattr("ztransport._group.calls.Call.withdraw_retry", lambda *_: False)
    async with served(Topics(None)) as (broker, _, group):
        await publish(group, "jobs", b"")
        await broker.drain(0)
        with pytest.raises(zt.ShuttingDown):
            await group.request("publish", b"", metadata={"topic": b"jobs"})
        assert [peer.errors for peer in group.statistics().values()] == [1, 1]


async def test_a_gateway_that_does_not_reply_is_ejected(monkeypatch):
    monkeypatch.setattr("ztransport._group.pool.PROBE_SECONDS", 0.01)
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        with relayed(gateway.node.address) as one, relayed(gateway.node.address) as two:
            async with grouped(one.address, two.address) as group:
                one.up = two.up = 0
                with pytest.raises(zt.DeadlineExceeded):
                    await publish(group, "jobs", b"", timeout=0.01)
                await until(lambda: total(group, "ejections"))
                assert total(group, "ejections") == 1


async def test_every_call_moves_on_from_a_gateway_that_alone_cannot_reach_the_broker():
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as good,
        roles.gateway("unix:/nowhere") as useless,
        grouped(good.node.address, useless.node.address) as group,
    ):
        assert [await publish(group, "jobs", b"") for _ in range(100)] == list(range(100))
        assert total(group, "retries_denied") == 0
        for number in range(20):
            async with subscribe(group, f"topic {number}"):
                pass


async def test_partitions_are_spread_over_the_gateways_and_return_to_the_same_ones():
    async with served(Topics(None, partitions=32)) as (_, gateways, group):
        spreads = []
        for _ in range(2):
            async with subscribe(group, "jobs", partition="all"):
                await until(lambda: sum(one.relays_count for one in gateways) == 32)
                spreads.append([one.relays_count for one in gateways])
            await until(lambda: not any(one.relays_count for one in gateways))
    assert spreads[0] == spreads[1]
    assert all(spreads[0])


async def test_a_subscription_through_a_group_identifies_its_process():
    async with served(Topics(None)) as (broker, _, group), subscribe(group, "jobs"):
        (stream,) = broker_parts.streams(broker)
        assert wire.reader_of(stream.metadata).process == group._pool.node._node_token


@pytest.mark.parametrize("partition", [0, "all"])
async def test_a_failover_waits_for_streams_although_a_new_subscription_does_not(partition, caplog):
    async def read():
        assert (await anext(jobs)).payload == b"new"

    async with (
        served(Topics(None), limits=zt.Limits(streams_max=16)) as (_, gateways, group),
        subscribe(group, "jobs", partition=partition) as jobs,
        trio.open_nursery() as nursery,
    ):
        spare, used = sorted(gateways, key=lambda one: one.relays_count)
        peer = group.peers[spare.node.address]
        await until(lambda: not peer.statistics().streams_open)
        async with AsyncExitStack() as others:
            for _ in range(16):
                await others.enter_async_context(subscribe(peer, "other", durable=False))
            used.stop_relays()
            await used.node.drain(30)
            await until(lambda: len(group.peers) == 1)
            with pytest.raises(zt.LimitExceeded):
                await others.enter_async_context(subscribe(group, "new", partition=partition))
            nursery.start_soon(read)
            await until(lambda: "cannot subscribe" in caplog.text)
        await publish(group, "jobs", b"new")


async def test_a_drained_node_stops_retrying():
    async with served(Topics(None)) as (_, _, group):
        await group._pool.node.drain(30)
        with pytest.raises(zt.ShuttingDown):
            await publish(group, "jobs", b"", timeout=None)


async def test_a_gateway_that_begins_to_disagree_is_logged_once(caplog):
    async with roles.served() as (broker, first), roles.client(broker.node.address) as other:
        await layouts._announce(first, layouts.Layout(1, 0, ("a", "b", "")), b"token", print)
        counts = []
        for second in ("", "c", "c"):
            await layouts._announce(other, layouts.Layout(1, 0, ("a", second, "")), b"token", print)
            counts.append(caplog.text.count("['a', 'c', 'unreachable']"))
    assert counts == [0, 1, 1]


async def test_a_broker_forgets_the_layouts_of_gateways_that_have_stopped():
    async with roles.broker() as broker:
        for _ in range(2):
            async with roles.gateway(broker.node.address):
                await until(lambda: any(peer.is_up for peer in broker._layouts._layouts))
            await until(lambda: not any(peer.is_up for peer in broker._layouts._layouts))
        assert len(broker._layouts._layouts) == 1
