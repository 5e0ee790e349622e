"""Subscribers and gateways are deployed and restarted, alone and in groups."""

import subprocess
import sys
from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.addresses import own_loopback
from tests.support.waiting import until
from ztransport.broker import open_broker
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

FIVE = [b"%d" % number for number in range(5)]
SETTINGS = {"cluster": roles.CLUSTER, "tls": None, "drain_timeout": 0}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)


async def offsets(subscriber, count):
    return [delivery.offset for delivery in await roles.take(subscriber, count)]


def disagreeing(broker):
    return next(value for name, _, value in broker.node._server_samples() if "disagreeing" in name)


@pytest.mark.slow
@pytest.mark.parametrize("partition", [0, "all"])
async def test_a_subscriber_fails_over_within_a_group_until_that_is_closed(partition):
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as one,
        roles.gateway(broker.node.address) as two,
        roles.gateway("unix:/nowhere") as useless,
        zt.open_node(None, node_id="shop", **SETTINGS) as node,
        zt.open_group(node, [x.node.address for x in (one, two, useless)]) as group,
        subscribe(group, "jobs", partition=partition) as jobs,
    ):
        assert [await publish(group, "jobs", message) for message in FIVE] == [0, 1, 2, 3, 4]
        assert await offsets(jobs, 2) == [0, 1]
        (used := one if one.relays_count else two).stop_relays()
        await used.node.drain(30)
        await publish(group, "jobs", b"new")
        assert await offsets(jobs, 4) == [2, 3, 4, 5]
        jobs.acknowledge()
        await group.aclose()
        with pytest.raises(zt.Closed):
            await anext(jobs)
        with pytest.raises(zt.Closed):
            await publish(group, "jobs", b"", timeout=None)


@pytest.mark.parametrize(
    ("order", "partitions", "count"),
    [("01", 6, 0), ("10", 6, 2), ("012", 6, 2), ("02", 6, 2), ("01", 3, 2)],
)
async def test_gateways_that_disagree_are_logged_and_counted(order, partitions, count, caplog):
    async with AsyncExitStack() as stack:
        brokers = [
            await stack.enter_async_context(roles.broker(Topics(None, partitions=6))) for _ in "012"
        ]
        addresses, first = [broker.node.address for broker in brokers], brokers[0]
        async with roles.gateway(*addresses[:2], partitions=6):
            async with roles.gateway(*(addresses[int(x)] for x in order), partitions=partitions):
                await until(lambda: len(first._layouts._layouts) == 2)
                assert disagreeing(first) == count
                assert ("disagrees with" in caplog.text) == bool(count)
            await until(lambda: disagreeing(first) == 0)


@pytest.mark.slow
async def test_a_broker_that_returns_with_other_partitions_is_noticed(caplog):
    async with roles.broker() as first, roles.gateway(first.node.address):
        await first.node.drain(30)
        address, topics = first.node.address, Topics(None, partitions=2)
        async with open_broker(address, node_id="b", topics=topics, **SETTINGS) as second:
            await until(lambda: disagreeing(second) == 1)
    assert "it has 1 partitions, not 2" in caplog.text


@pytest.mark.slow
def test_the_client_does_not_import_trio():
    program = "import sys, ztransport.pubsub; sys.exit('trio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


async def test_a_stopping_gateway_answers_running_requests_before_it_ends_streams(monkeypatch):
    monkeypatch.setattr("ztransport.gateway._server._FINISH_SECONDS_MAX", 60)
    has_arrived, relays = trio.Event(), []

    async def answer_late(_):
        has_arrived.set()
        await until(lambda: gateway.node._is_draining)
        for _ in range(20):
            await direct.request("epoch", b"")
        relays.append(gateway.relays_count)
        return bytes(8)

    async with (
        roles.served() as (broker, direct),
        zt.open_node(None, node_id="shop", **SETTINGS) as node,
        trio.open_nursery() as nursery,
        roles.gateway(broker.node.address, drain_timeout=300) as gateway,
    ):
        broker.node.handle("publish", answer_late)
        peer = await node.connect(gateway.node.address)
        await anext(stream := await peer.open_stream("subscribe", b"jobs"))
        nursery.start_soon(publish, peer, "jobs", b"")
        await has_arrived.wait()
    assert (relays, stream.is_closed) == ([1], True)


@pytest.mark.slow
@pytest.mark.parametrize("partition", [0, "all"])
async def test_unsubscribing_from_another_task_outlasts_an_outage(partition):
    async def read():
        assert [job async for job in jobs] == []

    async def serve(task_status):
        async with roles.broker(topics, f"{own_loopback()}:0") as broker:
            task_status.started(broker.node.address)
            await stop.wait()

    topics, stop = Topics(None, partitions=2), trio.Event()
    async with (
        trio.open_nursery() as servers,
        roles.client(address := await servers.start(serve)) as peer,
        subscribe(peer, "jobs", partition=partition) as jobs,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(read)
        stop.set()
        await until(lambda: not servers.child_tasks)
        nursery.start_soon(jobs.unsubscribe)
        await trio.testing.wait_all_tasks_blocked()
        assert any(one.absent_count for one in topics)
        async with open_broker(address, node_id="b", topics=topics, **SETTINGS):
            await until(lambda: not nursery.child_tasks)
            assert not any(one.absent_count for one in topics)
