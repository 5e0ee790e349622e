"""A full partition holds its publishers for absent subscribers, and a drain waits for them."""

import math
import signal
import subprocess
from types import SimpleNamespace

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.names import named_stream
from tests.support.servers import PLAINTEXT, running_server
from tests.support.waiting import until
from ztransport._broker.wire import ReaderId
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics
from ztransport.topics._backpressure import HoldTime
from ztransport.topics._partition import queue_of
from ztransport.topics._topics import table_of

BILLING = {"orders": ["billing"]}


@pytest.fixture
def clock():
    return SimpleNamespace(now=0.0)


def held(clock, seconds=20, **settings):
    topics = Topics(**{"queue_messages_max": 3, **settings})
    table_of(topics).set_hold(HoldTime(seconds, lambda: clock.now))
    return topics


def visit(topics, name, number=0):
    with topics.using(b"orders", {"partition": b"%d" % number}) as queue, queue.subscribe(name):
        pass


def flows(topics, count=4, number=0, topic=b"orders"):
    """Whether a subscriber that keeps up gets this many messages, one after another."""
    with topics.using(topic, {"partition": b"%d" % number}) as queue, queue.subscribe() as other:
        for _ in range(count):
            if not queue.append([b""]):
                return False
            queue.acknowledge(other, queue.end)
    return True


@pytest.mark.parametrize("limit", ["queue", "memory", "topics"])
def test_no_limit_takes_a_place_before_it_expires(limit, clock, caplog, monkeypatch):
    def press():
        try:
            return flows(topics, 1, topic=b"other" if limit == "topics" else b"orders")
        except zt.Overloaded as error:
            return not error.retry_safe

    if limit == "memory":
        monkeypatch.setattr("ztransport.topics._memory.queues_limit", lambda: 200)
        monkeypatch.setattr("ztransport.topics._memory.PARTITION_BYTES", 0)
    topics = held(clock, queue_messages_max=3 if limit == "queue" else 9, topics_max=1)
    visit(topics, "billing")
    assert flows(topics, 3)
    for clock.now, is_accepted in ((0, False), (19.9, False), (20, True)):
        assert press() == is_accepted
    assert caplog.text.count("publishers wait for the absent subscriber 'billing'") == 1


def test_held_places_neither_make_way_for_subscribers_nor_grow_without_bound(clock):
    queue = (topics := held(clock, subscriptions_max=2)).partition(b"orders", {})
    for name in "abc":
        visit(topics, name)
    with queue.subscribe(), queue.subscribe():
        assert set(queue_of(queue).cursors.awaited()) == {"b", "c"}


@pytest.mark.parametrize("subscribers", [None, BILLING])
def test_a_hold_of_0_drops_at_once(subscribers, clock):
    visit(topics := held(clock, 0, subscribers=subscribers), "billing")
    assert flows(topics)


def test_after_a_hold_in_vain_no_undeclared_subscriber_holds_for_ten_minutes(clock):
    visit(topics := held(clock), "pod-0")
    topics.partition(b"orders", {})
    clock.now = 10
    visit(topics, "pod-1")
    assert not flows(topics)
    for clock.now, is_flowing in ((20, True), (619.9, True), (620, False)):
        visit(topics, f"pod at {clock.now}")
        assert flows(topics, 8) == is_flowing


def test_a_grace_period_that_ends_a_hold_counts_as_in_vain(clock):
    visit(topics := held(clock), "pod-0")
    assert not flows(topics)
    topics.partition(b"orders", {}).release_places("subscriber_grace")
    visit(topics, "pod-1")
    assert flows(topics)


@pytest.mark.parametrize("has_returned", [True, False])
def test_a_return_in_time_or_an_expiry_that_held_up_nobody_leaves_the_next_hold(
    has_returned, clock
):
    visit(topics := held(clock), "first")
    if has_returned:
        assert not flows(topics)
        with (queue := topics.partition(b"orders", {})).subscribe("first") as first:
            queue.acknowledge(first, queue.end)
    clock.now = 30
    assert flows(topics)
    visit(topics, "second")
    assert not flows(topics)


@pytest.mark.parametrize(
    ("acknowledged", "expires_at"), [(3, 14 + 20), (2, 14 + 10), (0, 20)], ids=str
)
def test_a_subscriber_gets_a_new_hold_only_after_it_has_caught_up(acknowledged, expires_at, clock):
    queue = (topics := held(clock)).partition(b"orders", {})
    visit(topics, "dashboard")
    assert not flows(topics)
    clock.now = 10
    with queue.subscribe("dashboard") as dashboard:
        queue.acknowledge(dashboard, acknowledged)
        clock.now = 14
    for clock.now, is_flowing in ((expires_at - 0.1, False), (expires_at, True)):
        assert flows(topics) == is_flowing


def test_a_sampler_costs_publishers_one_hold_in_all(clock):
    queue = (topics := held(clock, queue_messages_max=100)).partition(b"orders", {})
    refused = []
    for clock.now in range(0, 100, 5):
        with queue.subscribe("dashboard") as dashboard:
            queue.acknowledge(dashboard, min(queue.end, dashboard.offset + 1))
        if not flows(topics, 200):
            refused.append(clock.now)
    assert refused == [0, 5, 10, 15]


def test_a_declared_name_holds_without_limit_only_where_it_has_read(clock):
    visit(topics := held(clock, subscribers=BILLING, partitions=2), "billing")
    assert not flows(topics, number=1)
    clock.now = 1e6
    assert [flows(topics, number=number) for number in range(2)] == [False, True]


def test_a_declared_name_holds_although_another_hold_was_in_vain(clock):
    visit(topics := held(clock, subscribers=BILLING), "pod")
    with (queue := topics.partition(b"orders", {})).subscribe("billing") as billing:
        assert not flows(topics)
        queue.acknowledge(billing, queue.end)
    clock.now = 20
    assert (flows(topics, 3), flows(topics, 1)) == (True, False)


def test_a_declared_name_that_has_unsubscribed_holds_only_like_one_that_never_came(clock):
    topics = held(clock, subscribers=BILLING)
    with topics.using(b"orders", {}) as queue, queue.subscribe("billing") as billing:
        billing.is_closed = True
    assert not flows(topics)
    clock.now = 20
    assert flows(topics)


def test_the_old_process_of_a_deploy_holds_up_nobody(clock):
    def reading(process):
        return queue_of(queue).subscribe(
            "billing", math.inf, None, process, ReaderId(process, 1, (1,))
        )

    visit(topics := held(clock, subscribers=BILLING), "billing")
    queue = topics.partition(b"orders", {})
    with reading(b"new") as new:
        with reading(b"old"):
            queue.append([b""] * 3)
        queue.acknowledge(new, 3)
        assert queue.append([b""]) == 1


async def test_a_publisher_waits_until_the_subscriber_has_returned(caplog):
    async def produce():
        for number in range(6):
            await publish(peer, "orders", b"%d" % number)

    async def follow(task_status):
        async with subscribe(peer, "orders") as orders:
            task_status.started()
            await roles.take(orders, 6)

    async with (
        roles.served(Topics(queue_messages_max=3)) as (broker, peer),
        roles.client(broker.node.address, "billing") as billing,
        trio.open_nursery() as nursery,
    ):
        async with subscribe(billing, "orders"):
            await nursery.start(follow)
        await until(lambda: broker.topics.partition(b"orders", {}).absent_count)
        nursery.start_soon(produce)
        await until(lambda: "publishers wait for the absent subscriber 'billing'" in caplog.text)
        async with subscribe(billing, "orders") as orders:
            assert [int(one.payload) for one in await roles.take(orders, 6)] == [*range(6)]


async def test_a_subscriber_that_a_full_partition_refuses_may_retry():
    async with roles.served(Topics(subscriptions_max=1)) as (_, peer), subscribe(peer, "orders"):
        with pytest.raises(zt.Overloaded) as caught:
            await anext(await named_stream(peer, b"orders", "second"))
    assert caught.value.retry_safe


@pytest.mark.parametrize("seconds", [-1, math.nan])
async def test_a_hold_must_be_a_time(seconds):
    with pytest.raises(zt.ConfigurationError, match="subscriber_hold"):
        async with roles.broker(subscriber_hold=seconds):
            pass


@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_drain_waits_for_an_absent_subscriber_and_admits_it(is_direct):
    async with (
        roles.broker(Topics(partitions=2, subscribers=BILLING)) as broker,
        roles.gateway(broker.node.address, partitions=2) as gateway,
        roles.client((broker if is_direct else gateway).node.address, "billing") as peer,
    ):
        await publish(peer, "orders", b"tea", partition=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(broker.drain, 3_600)
            await trio.testing.wait_all_tasks_blocked()
            with pytest.raises(zt.ShuttingDown):
                await anext(await peer.open_stream("subscribe", b"new topic"))
            async with subscribe(peer, "orders") as orders:
                assert (await anext(orders)).payload == b"tea"
                orders.acknowledge()
    assert broker._leftovers.subscribers() == ([], [])


@pytest.mark.parametrize(
    ("absent", "waited", "abandoned"), [(0, 5, ["billing"]), (18, 2, []), (20, 0, [])]
)
def test_a_drain_waits_only_until_a_place_expires(absent, waited, abandoned):
    async def main():
        async with roles.broker(topics := Topics()) as broker:
            visit(topics, "billing")
            assert flows(topics, 1)
            await trio.sleep(absent)
            began = trio.current_time()
            await broker.drain(5)
            lost, _ = broker._leftovers.subscribers()
            assert (trio.current_time() - began, lost) == (waited, abandoned)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.001))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subscriber", "hold", "code"),
    [("absent", "20s", 1), ("stalled", "20s", 1), ("absent", "0", 0), ("none", "20s", 0)],
)
async def test_the_command_fails_if_it_loses_a_subscribers_messages(subscriber, hold, code):
    options = (*PLAINTEXT, "--drain-timeout", "100ms", "--subscriber-hold", hold)
    async with (
        running_server("broker", *options, stderr=subprocess.PIPE) as (process, announced),
        roles.client(announced["address"], "billing") as peer,
    ):
        if subscriber != "none":
            await anext(stream := await peer.open_stream("subscribe", b"orders"))
        if subscriber == "absent":
            stream.close()
        await publish(peer, "orders", b"tea")
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == code
        log = b"".join([part async for part in process.stderr])
    state = b"are lost for" if subscriber == "absent" else b"were sent, but are unacknowledged by"
    assert (b"confirmed messages %s 'billing'" % state in log) == bool(code)
    assert b"Traceback" not in log
