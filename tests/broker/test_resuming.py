"""Subscribers keep their places while the queue has space, and can say where to resume."""

import pytest
import trio
import trio.testing
from prometheus_client import CollectorRegistry

import ztransport as zt
from tests.support import roles
from tests.support.waiting import until
from ztransport.broker import OFFSET
from ztransport.metrics import Collector
from ztransport.topics import Partition, Topics
from ztransport.topics._partition import queue_of

FIVE = [b"%d" % number for number in range(5)]
OLD = OFFSET.pack(77) + b"previous"
PATIENT = {"liveness_timeout_ms": 10**7, "write_stall_ms": 10**7}


async def subscribed(peer, position=b"", topic=b"jobs"):
    stream = await peer.open_stream("subscribe", topic, metadata={"with_epoch": position})
    return stream, OFFSET.unpack((await anext(stream))[:8])[0]


async def consumed(peer, position=b"", topic=b"jobs"):
    """Subscribe, acknowledge what is queued, and unsubscribe. Return the offset and messages."""
    stream, offset = await subscribed(peer, position, topic)
    stream.finish()
    messages = await roles.drained(stream)
    await peer.request("epoch", b"")  # The acknowledgements arrive before its reply.
    await trio.testing.wait_all_tasks_blocked()
    return offset, messages


def counted(broker, name, reason):
    (registry := CollectorRegistry()).register(Collector(broker.node))
    labels = {"node": "broker", "reason": reason}
    return registry.get_sample_value(f"ztransport_broker_{name}_total", labels)


def with_clock(main):
    clock = trio.testing.MockClock()

    async def jump(seconds):
        await trio.testing.wait_all_tasks_blocked()
        clock.jump(seconds)
        await trio.testing.wait_all_tasks_blocked()

    trio.run(main, jump, clock=clock)


def test_by_default_a_place_outlasts_a_week():
    async def main(jump):
        async with roles.broker() as broker:
            partition = broker.topics.partition(b"jobs", {})
            async with roles.client(broker.node.address) as peer:
                await subscribed(peer)
            await until(lambda: partition.absent_count)
            await jump(8 * 86_400)
            assert partition.absent_count == 1

    with_clock(main)


def test_by_default_a_subscriber_with_a_full_window_may_take_any_time():
    async def main(jump):
        async with (
            roles.broker(limits=zt.Limits(**PATIENT)) as broker,
            roles.client(broker.node.address, stream_window_count=64, **PATIENT) as peer,
        ):
            stream, _ = await subscribed(peer)
            await roles.publish(peer, b"jobs", [b"m"] * 200)
            await jump(3_600)
            assert await roles.take(stream, 200) == [b"m"] * 200

    with_clock(main)


def test_a_stalled_subscriber_is_cut_off_only_while_the_queue_is_full_and_that_is_reported(caplog):
    async def main(jump):
        async with roles.served(Topics(queue_messages_max=5)) as (broker, peer):
            partition = broker.topics.partition(b"jobs", {})
            with partition.subscribe() as laggard:
                stream, _ = await subscribed(peer)
                partition.append(FIVE)
                await roles.take(stream, 2)
                stream.acknowledge(3)
                await peer.request("epoch", b"")
                await jump(0)
                assert partition.append([b"m"]) == 0
                await jump(1)
                partition.acknowledge(laggard, 5)
                await jump(5)
            assert (partition.subscribers_count, caplog.text) == (1, "")
            assert partition.append(FIVE) == 2
            await until(lambda: partition.absent_count)
            assert counted(broker, "subscribers_cut_off", "queue_full") == 1

    with_clock(main)
    assert "'client' of partition 0 of 'jobs' is cut off" in caplog.text


@pytest.mark.parametrize("limit", ["queue_full", "subscriptions_max", "topics_max"])
async def test_a_place_that_a_limit_takes_away_is_logged_and_counted(limit, caplog):
    topics = Topics(queue_messages_max=5, subscriptions_max=2, topics_max=1)
    async with roles.broker(topics, subscriber_hold=0) as broker:
        with topics.using(b"jobs", {}) as partition:
            with partition.subscribe("absent"):
                pass
            with partition.subscribe() as present:
                partition.append(FIVE)
                partition.acknowledge(present, 5)
                assert counted(broker, "places_lost", limit) == 0
                if limit == "queue_full":
                    assert partition.append(FIVE) == 5
                elif limit == "subscriptions_max":
                    with partition.subscribe():
                        pass
        if limit == "topics_max":
            topics.partition(b"other", {})
        assert counted(broker, "places_lost", limit) == 1
    assert "'absent' loses its committed offset" in caplog.text


@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_replaced_connection_leaves_no_stale_place(is_direct):
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        partition = broker.topics.partition(b"jobs", {})
        address = (broker if is_direct else gateway).node.address
        async with roles.client(address) as unnoticed:
            await subscribed(unnoticed)
            for start in (0, 5):  # The second return comes before the loss is noticed.
                async with roles.client(address) as peer:
                    stream, offset = await subscribed(peer)
                    assert offset == start
                    partition.append(FIVE)
                    await roles.take(stream, 5)
                    stream.acknowledge(6)
                    await peer.request("epoch", b"")
                await until(lambda: partition.absent_count)
        await until(lambda: not partition.subscribers_count)
        assert (partition.absent_count, len(partition)) == (1, 0)


def test_a_replaced_stream_that_goes_on_acknowledging_keeps_its_place():
    partition = Partition(9, 99, 9)
    partition.append(FIVE)
    with (
        queue_of(partition).subscribe("same", float("inf"), None, "one connection") as first,
        queue_of(partition).subscribe("same", float("inf"), None, "another"),
    ):
        partition.acknowledge(first, 1)
    assert partition.absent_count == 2


@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_subscriber_resumes_at_its_position(is_direct):
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client((broker if is_direct else gateway).node.address) as peer,
    ):
        partition, epoch = broker.topics.partition(b"jobs", {}), broker.topics.epoch
        partition.append(FIVE)
        with partition.subscribe("client"):
            pass
        with pytest.raises(zt.Rejected, match="ends at offset 5"):
            await subscribed(peer, OFFSET.pack(6) + epoch)
        assert await consumed(peer, OFFSET.pack(3) + epoch) == (3, FIVE[3:])
        assert await consumed(peer, OFFSET.pack(5) + epoch) == (5, [])
        assert partition.absent_count == 0


def test_for_a_minute_a_new_broker_keeps_consumed_messages_for_older_epochs_only():
    async def main(jump):
        async with (
            roles.broker(limits=zt.Limits(**PATIENT)) as broker,
            roles.client(broker.node.address, **PATIENT) as peer,
        ):
            await roles.publish(peer, b"jobs", FIVE)
            assert await consumed(peer, OLD) == (0, FIVE)
            await jump(59.9)
            for no_position in (b"", b"yes"):
                assert await consumed(peer, no_position) == (5, [])
            assert await consumed(peer, OLD) == (0, FIVE)
            await jump(0.2)
            assert list(broker.topics) == []
            assert await consumed(peer, OLD) == (5, [])

    with_clock(main)


@pytest.mark.parametrize("limit", [{"queue_messages_max": 5}, {"queue_bytes_max": 5}])
async def test_consumed_messages_yield_to_publishers_and_to_new_topics(limit):
    async with roles.served(Topics(topics_max=1, **limit)) as (_, peer):
        await roles.publish(peer, b"jobs", FIVE)
        await consumed(peer)
        await roles.publish(peer, b"jobs", [b"a", b"b"])
        assert await consumed(peer, OLD) == (2, [*FIVE[2:], b"a", b"b"])
        await roles.publish(peer, b"other", FIVE)


async def test_a_gateway_starts_unless_every_broker_is_refused(caplog):
    async with roles.broker(Topics(partitions=2)) as good, roles.broker(cluster="another") as bad:
        addresses = good.node.address, bad.node.address
        async with roles.gateway(*addresses, partitions=2) as gateway:
            assert isinstance(gateway.brokers.away[1], zt.WrongCluster)
            async with roles.client(gateway.node.address) as peer:
                await roles.publish(peer, b"jobs", FIVE)
        assert f"cannot reach broker {bad.node.address}" in caplog.text
        async with roles.gateway(bad.node.address, "unix:/nowhere") as gateway:
            assert len(gateway.brokers.away) == 2
        with pytest.raises(zt.WrongCluster):
            async with roles.gateway(*addresses, cluster="third"):
                pass
