"""No subscriber skips a backlog unreported, and operators see the backlog that is real."""

import math
from contextlib import ExitStack

import pytest
from prometheus_client import CollectorRegistry

from tests.support import roles
from tests.support.waiting import until
from ztransport._broker.wire import ReaderId
from ztransport.metrics import Collector
from ztransport.pubsub import subscribe
from ztransport.topics import Topics
from ztransport.topics._partition import queue_of
from ztransport.topics._topics import table_of

FIVE = [b"%d" % number for number in range(5)]


def reading(partition, process, name="billing"):
    return queue_of(partition).subscribe(name, math.inf, None, process, ReaderId(process, 1, (1,)))


def gauges(broker):
    (registry := CollectorRegistry()).register(Collector(broker.node))
    names = (f"ztransport_broker_{kind}_messages" for kind in ("unacknowledged", "queued"))
    return [registry.get_sample_value(name, {"node": "broker"}) for name in names]


def test_a_new_name_starts_at_the_slowest_subscriber_even_if_that_has_reconnected():
    partition = Topics().partition(b"jobs", {})
    with partition.subscribe("quick") as quick:
        with partition.subscribe("old pod") as old:
            partition.acknowledge(quick, partition.append(FIVE))
            partition.acknowledge(old, 2)
        with partition.subscribe("old pod"), partition.subscribe("new pod") as new:
            assert new.offset == 2


@pytest.mark.parametrize("order", [1, -1])
async def test_unsubscribing_spares_another_reader_of_the_same_process(order, caplog):
    async with roles.served(Topics()) as (broker, peer):
        partition = broker.topics.partition(b"jobs", {})
        calls = [subscribe(peer, "jobs", name=name) for name in (None, "view")[::order]]
        subscribers = {call: await call.__aenter__() for call in calls}
        billing, view = calls[::order]
        await billing.__aexit__(None, None, None)
        await until(lambda: partition.absent_count)
        partition.append([*FIVE, b"last"])
        await roles.take(subscribers[view], 5)
        await subscribers[view].unsubscribe()
        await view.__aexit__(None, None, None)
        async with subscribe(peer, "jobs") as jobs:
            assert (await anext(jobs)).offset == 0
            jobs.acknowledge()
    assert caplog.messages == []


def test_unsubscribing_removes_the_places_of_all_processes_of_the_name():
    partition = Topics().partition(b"jobs", {})
    with reading(partition, b"old"), reading(partition, b"older"):
        partition.append(FIVE)
    with reading(partition, b"new") as cleaner:
        partition.acknowledge(cleaner, 5)
        cleaner.is_closed = True
    assert (partition.absent_count, len(partition)) == (0, 0)


def test_two_processes_that_keep_sharing_a_name_are_logged_once(caplog):
    topics, counts = Topics(), []
    with ExitStack() as stack:
        for topic in (b"a", b"b"):
            for process in (b"one", b"two"):
                stack.enter_context(reading(topics.partition(topic, {}), process))
        for _ in range(6):
            table_of(topics).tidy()
            counts.append(caplog.text.count("2 processes have been subscribed as 'billing'"))
    assert counts == [0, 0, 0, 1, 1, 1]


def test_short_overlaps_and_two_readers_of_one_process_are_no_shared_name(caplog):
    partition = (topics := Topics()).partition(b"jobs", {})
    with (
        reading(partition, b"one"),
        reading(partition, b"one", "billing#second"),
        reading(partition, b"two", "shipping"),
        reading(topics.partition(b"other", {}), b"three"),
    ):
        for process in (b"a", b"b", b"a"):
            with reading(partition, process):
                for _ in range(3):
                    table_of(topics).tidy()
    assert caplog.messages == []


async def test_the_backlog_gauge_follows_the_slowest_connected_subscriber_and_not_a_deploy():
    async with roles.broker() as broker:
        (partition := broker.topics.partition(b"jobs", {})).append(FIVE)
        assert gauges(broker) == [5, 5]
        with reading(partition, b"new") as new:
            with reading(partition, b"old") as old:
                partition.acknowledge(old, 2)
                partition.acknowledge(new, 5)
                assert gauges(broker) == [3, 3]
            assert gauges(broker) == [0, 3]
            with reading(partition, b"old"):
                assert gauges(broker) == [3, 3]


@pytest.mark.parametrize("grace", [math.inf, 0])
async def test_what_a_slow_subscriber_lacks_at_exit_is_logged(grace, caplog):
    async with (
        roles.served(subscriber_grace=grace, drain_timeout=0) as (broker, peer),
        subscribe(peer, "jobs") as jobs,
    ):
        with broker.topics.using(b"jobs", {}) as partition, partition.subscribe() as quick:
            partition.acknowledge(quick, partition.append(FIVE))
            await roles.take(jobs, 1)
            await broker.drain(0)
            await until(lambda: partition.subscribers_count == 1)
        await roles.take(jobs, 1)
        jobs.acknowledge()
        await peer.request("epoch", b"")
    assert caplog.messages == ["3 messages were sent, but are unacknowledged"]
