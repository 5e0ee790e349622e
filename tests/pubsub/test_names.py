"""A subscriber is known by its node id and its name, and a name has one reader at a time."""

from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.broker_parts import backlog
from tests.support.waiting import until
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

both_routes = pytest.mark.parametrize("is_direct", [True, False])


@pytest.fixture
def impatience(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._names._CLOSING_SECONDS", 0)


@both_routes
async def test_each_name_of_a_node_has_its_own_place_and_can_be_declared(is_direct):
    topics = Topics(None, subscribers={"jobs": ["client", "client#mailer", "client#index"]})
    async with (
        roles.broker(topics) as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client((broker if is_direct else gateway).node.address) as peer,
    ):
        await roles.publish(peer, b"jobs", [b""] * 5)
        counts = {"index": 4, "mailer": 1, None: 2}
        for name, count in counts.items():
            async with subscribe(peer, "jobs", name=name) as jobs:
                await roles.take(jobs, count + 1)
        async with AsyncExitStack() as stack:
            for name, count in counts.items():
                jobs = await stack.enter_async_context(subscribe(peer, "jobs", name=name))
                assert (await anext(jobs)).offset == count


@pytest.mark.usefixtures("impatience")
@pytest.mark.parametrize(("first", "second"), [(None, None), ("all", 1), (1, None), (1, 1)])
@pytest.mark.parametrize("name", [None, "mailer"])
async def test_a_second_reader_of_a_name_is_refused_and_disturbs_nobody(first, second, name):
    async with (
        roles.served(Topics(None, partitions=2)) as (_, peer),
        subscribe(peer, "jobs", name=name, partition=first) as jobs,
    ):
        with pytest.raises(zt.ConfigurationError, match=r"already reads.*name=.*durable=False"):
            async with subscribe(peer, "jobs", name=name, partition=second):
                pass
        await publish(peer, "jobs", b"tea", partition=1)
        assert (await anext(jobs)).payload == b"tea"


@pytest.mark.usefixtures("impatience")
async def test_a_name_may_read_other_partitions_topics_and_brokers():
    async with (
        roles.broker(Topics(None, partitions=2)) as first,
        roles.broker() as second,
        zt.open_node(None, cluster=roles.CLUSTER, node_id="shop", tls=None) as node,
        subscribe(peer := await node.connect(first.node.address), "jobs", partition=0),
        subscribe(peer, "jobs", partition=1),
        subscribe(peer, "other"),
        subscribe(await node.connect(second.node.address), "jobs"),
    ):
        assert [queue.subscribers_count for queue in (*first.topics, *second.topics)] == [1] * 5


async def test_a_reader_waits_for_its_predecessor_to_close(monkeypatch):
    async def read(task_status):
        async with subscribe(peer, "jobs"):
            task_status.started()
            await trio.sleep(0.03)

    monkeypatch.setattr("ztransport.pubsub._names._CLOSING_SECONDS", 3_600)
    async with roles.served() as (_, peer), trio.open_nursery() as nursery:
        await nursery.start(read)
        await publish(peer, "jobs", b"tea")
        async with subscribe(peer, "jobs") as jobs:
            assert (await anext(jobs)).payload == b"tea"


@both_routes
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_subscribers_that_are_not_durable_need_no_name_and_leave_nothing(
    is_direct, is_cancelled, caplog
):
    async with (
        roles.broker(topics := Topics(None, partitions=2, live=["jobs"])) as broker,
        roles.gateway(broker.node.address, partitions=2) as gateway,
        roles.client((broker if is_direct else gateway).node.address) as peer,
    ):
        with trio.CancelScope() as scope:
            async with (
                subscribe(peer, "jobs", durable=False) as first,
                subscribe(peer, "jobs", durable=False) as second,
            ):
                await roles.publish(peer, b"jobs", [b""] * 3)
                for jobs in (first, second):
                    assert [(await anext(jobs)).offset for _ in range(3)] == [0, 1, 2]
                if is_cancelled:
                    scope.cancel()
                    await trio.sleep_forever()
        await until(lambda: not any(queue.subscribers_count for queue in topics))
        assert not any(queue.absent_count or backlog(queue) for queue in topics)
    assert caplog.messages == []


async def test_a_start_that_is_cancelled_leaves_no_place_unless_it_is_durable():
    async def cancel_once_subscribed():
        while not queue.subscribers_count:
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()

    async with roles.served(topics := Topics(None)) as (_, peer):
        queue = topics.partition(b"jobs", {})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_once_subscribed)
            async with subscribe(peer, "jobs", durable=False):
                await trio.sleep_forever()
        await until(lambda: not queue.subscribers_count)
        assert not queue.absent_count


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"name": b"mailer"}, "must be a str"),
        ({"name": "mailer", "durable": False}, "not both"),
        ({"name": "x" * (256 - len("client#"))}, "fewer than 255 bytes"),
    ],
)
async def test_an_invalid_name_is_explained(options, text):
    async with roles.served() as (_, peer), subscribe(peer, "jobs", name="x" * 248):
        with pytest.raises(zt.ConfigurationError, match=text):
            async with subscribe(peer, "jobs", **options):
                pass
