"""A confirmed message stays, also over a restart, until every name has acknowledged it."""

from contextlib import asynccontextmanager, closing

import pytest
import trio
import trio.testing
from prometheus_client import CollectorRegistry

import ztransport as zt
from tests.support import roles
from tests.support.waiting import until
from ztransport._broker import wire
from ztransport.metrics import Collector
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

FIVE = [b"%d" % number for number in range(5)]
LARGE = bytes(100_000)


@pytest.fixture
def served(tmp_path):
    """A function that starts a broker on the test's directory, and yields it with a publisher."""

    @asynccontextmanager
    async def start(timers=None, **limits):
        with closing(Topics(tmp_path / "store", **limits)) as topics:
            async with roles.served(topics, drain_timeout=0, **timers or {}) as both:
                yield both

    return start


async def read(broker, name, count, /, *, unsubscribes=False, **options):
    """Acknowledge ``count`` orders as a new process, and return their offsets."""
    async with (
        roles.client(broker.node.address, name) as peer,
        subscribe(peer, "orders", **options) as orders,
    ):
        offsets = [order.offset for order in await roles.take(orders, count)]
        orders.acknowledge()
        if unsubscribes:
            await orders.unsubscribe()
    await until(lambda: not any(partition.subscribers_count for partition in broker.topics))
    return offsets


async def fill(peer):
    """Publish until the broker refuses. Return the number of messages, and the refusal."""
    for count in range(100):
        try:
            await peer.request("publish", LARGE, metadata={"topic": b"orders"})
        except zt.Overloaded as error:
            return count, error
    pytest.fail("the broker refuses nothing")


def metric(broker, name, **labels):
    (registry := CollectorRegistry()).register(Collector(broker.node))
    return registry.get_sample_value(f"ztransport_broker_{name}", {"node": "broker", **labels})


async def test_messages_offsets_and_the_epoch_outlast_a_restart(served):
    async with served() as (broker, shop):
        await roles.publish(shop, b"orders", FIVE)
        assert await read(broker, "billing", 2) == [0, 1]
        epoch = broker.topics.epoch
    async with served() as (broker, shop):
        assert (broker.topics.epoch, await publish(shop, "orders", b"")) == (epoch, 5)
        assert await read(broker, "billing", 4) == [2, 3, 4, 5]


@pytest.mark.parametrize(
    ("limits", "first"),
    [
        ({}, 0),
        ({"retention": 0}, 3),
        ({"subscribers": {"orders": ["billing"]}}, 0),
    ],
    ids=["default", "no retention", "declarations"],
)
async def test_a_new_name_gets_the_unread_messages_and_the_last_hour(served, limits, first):
    async with served(**limits) as (broker, shop):
        await roles.publish(shop, b"orders", FIVE)
        await read(broker, "billing", 3)
        assert await read(broker, "mailer", 1) == [first]


async def test_a_name_that_has_unsubscribed_gets_nothing_twice(served):
    async with served() as (broker, shop):
        await roles.publish(shop, b"orders", FIVE)
        await read(broker, "report", 3, unsubscribes=True)
    async with served() as (broker, shop):
        assert await roles.lags(broker) == {}
        assert await read(broker, "report", 1) == [3]


async def test_a_full_topic_names_its_slowest_subscriber_and_drops_nothing(served):
    async with served(bytes_max=2 << 20) as (broker, shop):
        await read(broker, "mailer", 0)
        count, refusal = await fill(shop)
        assert await read(broker, "billing", count) == [*range(count)]
        assert refusal.retry_safe
        assert "orders --forget mailer" in refusal.text
        assert await publish(shop, "results", LARGE) == 0
    async with served(bytes_max=2 << 20) as (broker, shop):
        assert (await fill(shop))[0] == 0
        assert await read(broker, "mailer", count) == [*range(count)]
        assert await publish(shop, "orders", LARGE) == count


async def test_a_topic_that_nobody_has_read_refuses_publishers_whatever_the_timers(served):
    async with served({"subscriber_hold": 0}, queue_messages_max=3) as (broker, shop):
        count, refusal = await fill(shop)
        assert (count, "--drop-unread" in refusal.text) == (3, True)
        assert await read(broker, "billing", 3) == [0, 1, 2]


async def test_a_view_that_reads_nothing_delays_no_publisher_of_a_live_topic(served):
    async with (
        served(bytes_max=2 << 20, live=["ord*"]) as (_, shop),
        subscribe(shop, "orders", durable=False),
    ):
        for _ in range(40):
            await shop.request("publish", LARGE, metadata={"topic": b"orders"})


async def test_a_view_releases_no_message_that_waits_for_a_first_name(served):
    async with served(bytes_max=2 << 20) as (broker, shop):
        async with subscribe(shop, "orders", durable=False):
            count, refusal = await fill(shop)
        assert "--live" in refusal.text
        assert await read(broker, "repair", count) == [*range(count)]


@pytest.mark.parametrize("timers", [{"subscriber_hold": 30}, {"subscriber_grace": 30}])
def test_a_timer_gives_up_on_a_name_which_learns_its_loss_after_a_restart(served, timers):
    limits, gaps = {"queue_messages_max": 5, "retention": 0}, []

    async def main():
        async with served(timers, **limits) as (broker, shop):
            await read(broker, "mailer", 0)
            await roles.publish(shop, b"orders", FIVE)
            await read(broker, "billing", 5)
            assert (await fill(shop))[0] == 0
            for _ in range(32):
                clock.jump(1)
                await trio.testing.wait_all_tasks_blocked()
            await roles.publish(shop, b"orders", FIVE)
            clock.jump(1)
            await until(lambda: broker.topics.partition(b"orders", {}).begin == 5)
        async with served(**limits) as (broker, shop):
            assert await read(broker, "mailer", 1, on_gap=gaps.append) == [5]

    trio.run(main, clock=(clock := trio.testing.MockClock()))
    assert gaps == [5]


def test_by_default_a_name_outlasts_a_week(served):
    async def main():
        async with served(queue_messages_max=5) as (broker, _):
            await read(broker, "mailer", 0)
            for _ in range(8):
                async with roles.client(broker.node.address, "shop") as shop:
                    await fill(shop)
                clock.jump(86_400)
                await trio.testing.wait_all_tasks_blocked()
            assert await read(broker, "mailer", 5) == [0, 1, 2, 3, 4]

    trio.run(main, clock=(clock := trio.testing.MockClock()))


async def test_partitions_shrink_only_without_unread_messages(served):
    async with served(partitions=4) as (_, shop):
        await publish(shop, "orders", b"tea", partition=3)
    with pytest.raises(zt.ConfigurationError, match="partitions"):
        async with served(partitions=2):
            pass
    async with served(partitions=8) as (broker, _):
        assert await read(broker, "billing", 1) == [0]
    async with served(partitions=2) as (_, shop):
        assert await publish(shop, "orders", b"", partition=1) == 0


async def test_the_gauges_count_only_what_is_unacknowledged(served):
    async with served() as (broker, shop):
        await roles.publish(shop, b"orders", FIVE)
        await read(broker, "mailer", 2)
        await read(broker, "billing", 5)
        lags = [
            metric(broker, "subscriber_lag", topic="orders", subscriber=name)
            for name in ("mailer", "billing")
        ]
        assert lags == [3, 0]
        assert (metric(broker, "queued_messages"), metric(broker, "absent_subscribers")) == (3, 2)
        assert metric(broker, "unacknowledged_messages") == 3
        await read(broker, "mailer", 3)
        assert (metric(broker, "queued_messages"), metric(broker, "queued_bytes")) == (0, 0)
        assert metric(broker, "stored_bytes") >= 5
        assert metric(broker, "commit_seconds_total") > 0


async def test_only_the_hundred_largest_lags_have_a_time_series():
    names = [f"service-{number}" for number in range(101)]
    async with roles.served(Topics(None, subscribers={"orders": names})) as (broker, shop):
        await roles.publish(shop, b"orders", FIVE)
        await read(broker, names[7], 1)
        families = {family.name: family for family in Collector(broker.node).collect()}
    samples = families["ztransport_broker_subscriber_lag"].samples
    assert {sample.labels["subscriber"] for sample in samples} == set(names) - {names[7]}


@pytest.mark.parametrize(("is_restored", "first"), [(True, 2), (False, 0)])
async def test_a_position_of_another_epoch_counts_only_after_a_restore(
    served, tmp_path, is_restored, first
):
    async with served() as (broker, shop):
        await roles.publish(shop, b"orders", FIVE)
        await read(broker, "billing", 4)
    if is_restored:
        (tmp_path / "store" / "checkpoint").unlink()
    async with served() as (broker, shop):
        position = wire.POSITION.pack(2, b"former!!")
        assert await read(broker, "billing", 1, position=position, on_gap=repr) == [first]
