"""A stopping broker keeps to its timeout, and says truly what its subscribers lack."""

import math

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.waiting import until
from ztransport.topics import Topics
from ztransport.topics._topics import table_of

BILLING = {"orders": ["billing"]}


def in_virtual_time(main):
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.01))


def consume(topics, name, count, number=0):
    """Have a subscriber read a partition, to which ``count`` messages are published."""
    route = {"partition": b"%d" % number}
    with topics.using(b"orders", route) as queue, queue.subscribe(name) as subscription:
        assert queue.append([b""] * count) == count
        queue.acknowledge(subscription, queue.end)


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("metadata", [{}, {"subscriber_block": b"token 1 1"}])
@pytest.mark.parametrize(("count", "is_complete"), [(63, True), (64, False)])
async def test_a_stop_finishes_a_stream_only_if_it_has_sent_everything(
    is_direct, metadata, count, is_complete
):
    limits = zt.Limits(stream_window_count=64)
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address, limits=limits) as gateway,
        roles.client(
            (broker if is_direct else gateway).node.address, "billing", stream_window_count=64
        ) as peer,
        peer.open_stream("subscribe", b"orders", metadata=metadata) as stream,
    ):
        await anext(stream)
        broker.topics.partition(b"orders", {}).append([b""] * count)
        await broker.drain(0)
        await roles.take(stream, 63)
        if is_complete:
            assert await roles.drained(stream) == []
        else:
            with pytest.raises(zt.ShuttingDown):
                await anext(stream)
        assert broker._leftovers.subscribers()[0] == ([] if is_complete else ["billing"])


async def test_messages_that_were_sent_are_called_unacknowledged_and_not_lost(caplog):
    async with roles.served(drain_timeout=0) as (broker, peer):
        await anext(stream := await peer.open_stream("subscribe", b"orders"))
        await roles.publish(peer, b"orders", [b"tea", b"soup"])
        await broker.drain(0)
        await until(lambda: stream.is_peer_finished)
        assert broker._leftovers.subscribers() == ([], ["client"])
    assert caplog.messages == ["2 messages were sent, but are unacknowledged"]


@pytest.mark.parametrize("grace", [math.inf, 30])
@pytest.mark.parametrize(
    ("history", "is_lacking"),
    [
        ("never came", True),
        ("another has read", True),
        ("evicted", True),
        ("evicted, and told", False),
        ("has read all", False),
        ("nothing published", False),
    ],
)
def test_a_declared_subscriber_lacks_messages_also_after_its_place_has_expired(
    history, is_lacking, grace
):
    async def main():
        topics = Topics(subscribers=BILLING, queue_messages_max=3)
        async with roles.broker(topics, subscriber_grace=grace) as broker:
            if history == "never came":
                topics.partition(b"orders", {}).append([b""])
            else:
                reader = "billing" if history == "has read all" else None
                consume(topics, reader, 0 if history == "nothing published" else 3)
            await trio.sleep(90)
            if history.startswith("evicted"):
                consume(topics, None, 1)
            if history.endswith("told"):
                table_of(topics)._losses.forget("partition 0 of 'orders'", "billing")
                consume(topics, "billing", 0)
            await broker.drain(5)
        assert broker._leftovers.subscribers() == (["billing"] * is_lacking, [])

    in_virtual_time(main)


@pytest.mark.parametrize("is_read", [True, False])
def test_declared_replicas_that_share_the_partitions_lack_only_what_nobody_has_read(is_read):
    async def main():
        topics = Topics(partitions=2, subscribers={"orders": ["pod-0", "pod-1"]})
        async with roles.broker(topics) as broker:
            for number in range(2):
                consume(topics, f"pod-{number}", 3, number)
            if not is_read:
                topics.partition(b"orders", {}).append([b""])
            await trio.sleep(30)
            await broker.drain(5)
        assert bool(broker._leftovers.subscribers()[0]) != is_read

    in_virtual_time(main)


def test_one_drain_timeout_bounds_the_whole_stop():
    async def main():
        async with zt.open_node(None, cluster=roles.CLUSTER, node_id="slow", tls=None) as node:
            async with roles.broker(drain_timeout=10) as broker:
                peer = await node.connect(broker.node.address, pooled=False)
                await anext(stream := await peer.open_stream("subscribe", b"orders"))
                await roles.publish(peer, b"orders", [b"tea"])
                began, clock.autojump_threshold = trio.current_time(), 0.01
            assert trio.current_time() - began == pytest.approx(10, abs=0.1)
            stream.close()

    trio.run(main, clock=(clock := trio.testing.MockClock()))
