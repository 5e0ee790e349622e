"""`subscribe` reads every partition of a topic, unless it names one."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.addresses import own_loopback
from tests.support.broker_parts import backlog
from tests.support.waiting import until
from ztransport.broker import open_broker
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

NINE = [b"%d.%d" % (partition, number) for partition in range(3) for number in range(3)]
both_routes = pytest.mark.parametrize("is_direct", [True, False])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    monkeypatch.setattr("ztransport.gateway._server.REDIAL_SECONDS", 0.02)


@asynccontextmanager
async def filled(is_direct=True):
    async with (
        roles.broker(Topics(None, partitions=3)) as broker,
        roles.gateway(broker.node.address, partitions=3) as gateway,
        roles.client((broker if is_direct else gateway).node.address) as peer,
    ):
        for message in NINE:
            await publish(peer, "jobs", message, partition=int(message[:1]))
        yield broker.topics, peer


async def take(subscriber, count):
    return [delivery.payload for delivery in await roles.take(subscriber, count)]


def by_partition(messages):
    return sorted(messages, key=lambda message: message[:1])


@both_routes
@pytest.mark.parametrize("has_failed", [True, False])
async def test_each_partition_keeps_its_order_and_its_place(is_direct, has_failed):
    async with filled(is_direct) as (topics, peer):
        with suppress(KeyError):
            async with subscribe(peer, "jobs", partition="all") as jobs:
                got = await take(jobs, 5)
                if has_failed:
                    raise KeyError(got.pop())
                jobs.acknowledge()
        async with subscribe(peer, "jobs", partition="all") as jobs:
            assert by_partition(got + await take(jobs, 9 - len(got))) == NINE
            jobs.acknowledge()
        await until(lambda: not backlog(*topics))


@pytest.mark.parametrize("count", [1, 5])
async def test_a_stored_position_resumes_all_partitions(count):
    async with filled() as (_, peer):
        async with subscribe(peer, "jobs", partition="all") as jobs:
            deliveries = await roles.take(jobs, 9)
        got, _, positions = zip(*deliveries[:count], strict=True)
        async with subscribe(peer, "jobs", partition="all", position=positions[-1]) as jobs:
            assert by_partition([*got, *await take(jobs, 9 - count)]) == NINE


async def test_a_position_or_topic_that_does_not_fit_is_refused():
    async with filled() as (_, peer):
        for kind, topic, options in (
            (zt.ConfigurationError, "jobs", {"partition": "all", "position": b"*" * 16}),
            (zt.ConfigurationError, "jobs", {"partition": 0, "position": b"*" * 49}),
            (zt.Rejected, "jobs", {"partition": "all", "position": b"*" * 65}),
            (zt.Rejected, "", {"partition": "all"}),
        ):
            with pytest.raises(kind):
                async with subscribe(peer, topic, **options):
                    pass


async def test_gaps_are_reported_in_the_subscribers_task_and_a_restart_is_logged_once(caplog):
    gaps, options = [], {"partition": "all", "position": b"*" + bytes(48)}

    def on_gap(missed):
        gaps.append((missed, trio.lowlevel.current_task()))

    async with filled() as (_, peer):
        for topic in ("jobs", "other"):
            async with subscribe(peer, topic, on_gap=on_gap, **options):
                pass
    assert gaps == [(None, trio.lowlevel.current_task())] * 6
    assert [one.name for one in caplog.records].count("ztransport.pubsub") == 1


@pytest.mark.slow
async def test_an_unreachable_broker_holds_up_no_other_and_is_read_once_it_is_up(caplog):
    async with roles.broker(address=f"{own_loopback()}:0") as gone:
        address, settings = gone.node.address, {"cluster": roles.CLUSTER, "tls": None}
    async with (
        roles.broker(Topics(None, partitions=6)) as second,
        roles.gateway(address, second.node.address, partitions=6) as gateway,
        roles.client(gateway.node.address) as peer,
        subscribe(peer, "jobs", partition="all") as jobs,
    ):
        await publish(peer, "jobs", b"odd", partition=1)
        assert await take(jobs, 1) == [b"odd"]
        topics = Topics(None, partitions=6)
        async with open_broker(address, node_id="b", topics=topics, drain_timeout=0, **settings):
            await publish(peer, "jobs", b"even", partition=4)
            assert await take(jobs, 1) == [b"even"]
            assert caplog.text.count("cannot subscribe") == 1


@pytest.mark.parametrize(("has_place", "expected"), [(False, b"first"), (True, b"second")])
async def test_a_partition_that_is_reached_late_delivers_what_others_have_read(has_place, expected):
    async with (
        roles.broker(Topics(None, partitions=2)) as even,
        roles.served(topics := Topics(None, partitions=2, retention=3_600)) as (odd, direct),
        roles.gateway(even.node.address, odd.node.address, partitions=2) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        queue = topics.partition(b"jobs", {"partition": b"1"})
        if has_place:
            queue.append([b"first"])
            async with subscribe(direct, "jobs", partition=1) as jobs:
                await anext(jobs)
                jobs.acknowledge()
            await until(lambda: queue.absent_count)
        connection = gateway.brokers.peers.pop(1)
        async with subscribe(peer, "jobs", partition="all") as jobs:
            with queue.subscribe() as quicker:
                queue.append([expected])
                queue.acknowledge(quicker, queue.end)
            queue.append([b"last"])
            # An attempt from before the block began may still be on its way.
            await publish(peer, "other", b"")
            gateway.brokers.peers[1] = connection
            assert await take(jobs, 1) == [expected]


@both_routes
async def test_by_default_a_subscription_reads_every_partition(is_direct):
    async with filled(is_direct) as (_, peer), subscribe(peer, "jobs") as jobs:
        assert by_partition(await take(jobs, 9)) == NINE


async def test_a_topic_of_one_partition_takes_one_stream(monkeypatch):
    async def record(stream):
        asked.append(stream.metadata["partition"])
        await broker_parts.serve_subscriber(broker, stream)

    monkeypatch.setattr("ztransport.pubsub._merge._QUERY_SECONDS", 3_600)
    asked = []
    async with roles.served() as (broker, peer):
        broker.node.handle_stream("subscribe", record)
        async with subscribe(peer, "jobs"):
            assert asked == [b"0"]


async def test_a_silent_partition_0_holds_up_no_other(monkeypatch):
    async def ignore_the_first(stream):
        if stream.metadata["partition"] == b"0":
            await trio.sleep_forever()
        await broker_parts.serve_subscriber(broker, stream)

    monkeypatch.setattr("ztransport.pubsub._merge._SILENCE_SECONDS", 0.01)
    async with roles.served(Topics(None, partitions=2), drain_timeout=0) as (broker, peer):
        broker.node.handle_stream("subscribe", ignore_the_first)
        await publish(peer, "jobs", b"odd", partition=1)
        async with subscribe(peer, "jobs") as jobs:
            assert await take(jobs, 1) == [b"odd"]


@both_routes
@pytest.mark.parametrize(("partition", "count"), [(0, 3), ("all", 9)])
async def test_unsubscribing_from_other_tasks_ends_the_loop_and_leaves_no_place(
    is_direct, partition, count
):
    async def unsubscribe():
        await until(lambda: len(got) == count)
        await jobs.unsubscribe()

    async with filled(is_direct) as (topics, peer):
        async with (
            trio.open_nursery() as nursery,
            subscribe(peer, "jobs", partition=partition) as jobs,
        ):
            got = []
            for _ in range(2):
                nursery.start_soon(unsubscribe)
            async for job in jobs:
                got += [job]
                jobs.acknowledge()
        assert sum(one.absent_count + one.subscribers_count for one in topics) == 0
        assert backlog(*topics) == 9 - count


@pytest.mark.slow
async def test_under_asyncio_a_read_can_be_cancelled_and_closing_the_node_ends_the_loop():
    async def main(address):
        node = await zt.open_node(
            None, cluster=roles.CLUSTER, node_id="c", tls=None, drain_timeout=0
        )
        async with subscribe(peer := await node.connect(address), "jobs", partition="all") as jobs:
            assert by_partition(await take(jobs, 9)) == NINE
            jobs.acknowledge()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(jobs), 0.01)
            await publish(peer, "jobs", b"new", partition=2)
            assert await take(jobs, 1) == [b"new"]
            jobs.acknowledge()
            await node.aclose()
            assert await anext(jobs, None) is None

    async with filled() as (_, peer):
        await trio.to_thread.run_sync(asyncio.run, main(peer.address))
