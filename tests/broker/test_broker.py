"""The broker: acknowledgements, redelivery and queue limits."""

from __future__ import annotations

import asyncio
import math

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.names import named_stream
from tests.support.waiting import until
from ztransport._core.stream import Batches
from ztransport.broker import OFFSET, open_broker
from ztransport.pubsub import subscribe
from ztransport.topics import Topics

FIVE = [b"%d" % number for number in range(5)]


async def test_a_subscriber_gets_its_start_offset_and_then_the_published_messages_in_order() -> (
    None
):
    async with roles.served() as (_, peer):
        await roles.publish(peer, b"jobs", FIVE[:2])
        async with peer.open_stream("subscribe", b"jobs") as stream:
            assert await roles.offset_of(stream) == 0
            await roles.publish(peer, b"jobs", FIVE[2:])
            assert await roles.take(stream, 5) == FIVE


async def test_every_subscriber_gets_every_message() -> None:
    async with (
        roles.served() as (_, peer),
        peer.open_stream("subscribe", b"jobs") as first,
        named_stream(peer, b"jobs", "second") as second,
        peer.open_stream("subscribe", b"other") as other,
    ):
        for stream in (first, second, other):
            assert await roles.offset_of(stream) == 0
        await roles.publish(peer, b"jobs", FIVE)
        await roles.publish(peer, b"other", [b"o"])
        assert await roles.take(first, 5) == await roles.take(second, 5) == FIVE
        assert await roles.take(other, 1) == [b"o"]


async def test_lone_messages_and_bursts_arrive_in_order_while_other_subscribers_stall_or_leave():
    published: list[bytes] = []
    async with (
        roles.served() as (_, peer),
        named_stream(peer, b"jobs", "stalled") as stalled,
        named_stream(peer, b"jobs", "leaving") as leaving,
        peer.open_stream("subscribe", b"jobs") as reading,
    ):
        for stream in (stalled, leaving, reading):
            assert await roles.offset_of(stream) == 0
        for step, count in enumerate([1, 1, 1, 5, 1, 1, 2] * 8):
            batch = [b"%d" % (len(published) + one) * 50_000 for one in range(count)]
            await peer.request_many("publish", batch, metadata={"topic": b"jobs"})
            assert await roles.take(reading, count) == batch
            published += batch
            if step == 20:
                leaving.close()
        assert await roles.take(stalled, len(published)) == published


@pytest.mark.parametrize("partitions", [1, 3])
async def test_a_publish_request_is_routed_alike_to_a_new_and_to_an_existing_topic(
    partitions: int,
) -> None:
    topics, route = Topics(None, partitions=partitions), {"key": b"customer-7"}
    async with roles.served(topics) as (_, peer):
        for offset in range(2):
            with pytest.raises(zt.Rejected, match="a partition must be a number below"):
                await peer.request("publish", b"", metadata={"topic": b"t", "partition": b"3"})
            reply = await peer.request("publish", b"m", metadata={"topic": b"t", **route})
            assert reply == OFFSET.pack(offset)
        assert topics.partition(b"t", route).read(0, 9) == [b"m", b"m"]


async def test_a_message_is_released_once_every_subscriber_has_acknowledged_it() -> None:
    topics = Topics(None)
    partition = topics.partition(b"jobs", {})
    async with roles.served(topics) as (_, peer):
        async with (
            peer.open_stream("subscribe", b"jobs") as fast,
            named_stream(peer, b"jobs", "slow") as slow,
        ):
            for stream in (fast, slow):
                await roles.offset_of(stream)
            await roles.publish(peer, b"jobs", FIVE)
            fast.finish()
            assert await roles.drained(fast) == FIVE
            assert roles.committed(partition) == 0
            assert await roles.take(slow, 4) == FIVE[:4]
            slow.finish()
            assert await roles.drained(slow) == FIVE[4:]
        await until(lambda: roles.committed(partition) == 5)


@pytest.mark.parametrize("backlog", [FIVE, [bytes(1_000)] * 200], ids=["one read", "two reads"])
async def test_a_stream_that_finishes_at_once_gets_the_backlog_within_its_credit(
    backlog, monkeypatch
):
    async def pause_as_on_a_busy_machine(_):
        await trio.sleep(0.01)

    monkeypatch.setattr("ztransport._core.stream.pause_if_due", pause_as_on_a_busy_machine)
    async with roles.served() as (_, peer):
        for message in backlog:
            await peer.request("publish", message, metadata={"topic": b"jobs"})
        async with peer.open_stream("subscribe", b"jobs") as stream:
            stream.finish()
            assert await roles.drained(stream) == [OFFSET.pack(0), *backlog]


async def test_publishers_choose_a_partition_by_key_and_subscribers_by_number() -> None:
    async with roles.served(Topics(None, partitions=4)) as (_, peer):
        for key in (b"a", b"b", b"c", b"d", b"e", b"f"):
            await roles.publish(peer, b"jobs", [key], key=key)
        found = []
        for number in (b"0", b"1", b"2", b"3"):
            metadata = {"partition": number}
            async with peer.open_stream("subscribe", b"jobs", metadata=metadata) as stream:
                await roles.offset_of(stream)
                stream.finish()
                found.append(await roles.drained(stream))
        # Partitions are CRC-32 of the key modulo 4, which other implementations can reproduce.
        assert found == EXPECTED_BY_PARTITION


EXPECTED_BY_PARTITION = [[b"d", b"f"], [b"b"], [b"e"], [b"a", b"c"]]


@pytest.mark.parametrize(
    ("topic", "metadata"),
    [
        (b"", {}),
        (b"\xff", {}),
        (b"x" * 256, {}),
        (b"jobs", {"partition": b"4"}),
        (b"jobs", {"partition": b"-1"}),
        (b"jobs", {"partition": b""}),
        (b"jobs", {"partition": b"9" * 10}),
    ],
)
async def test_an_invalid_topic_or_partition_is_rejected(
    topic: bytes, metadata: dict[str, bytes]
) -> None:
    async with roles.served(Topics(None, partitions=4)) as (_, peer):
        for subject in ("publish", "subscribe"):
            async with peer.open_stream(subject, topic, metadata=metadata) as stream:
                with pytest.raises(zt.Rejected):
                    await stream.__anext__()
        with pytest.raises(zt.Rejected):
            await peer.request("publish", b"x", metadata={"topic": topic, **metadata})


async def test_topics_are_accepted_up_to_the_name_length_and_count_limits() -> None:
    async with roles.served(Topics(None, topics_max=2)) as (_, peer):
        first = await peer.open_stream("subscribe", b"x" * 255)
        second = await peer.open_stream("subscribe", b"y")
        async with first, second:
            assert [await roles.offset_of(stream) for stream in (first, second)] == [0, 0]
            await roles.publish(peer, b"y", [b"1"])
            with pytest.raises(zt.LimitExceeded, match="topics_max"):
                await roles.publish(peer, b"z", [b"1"])


@pytest.mark.parametrize("by_bytes", [False, True])
async def test_a_queue_accepts_messages_up_to_its_limit_and_then_reports_overloaded(
    by_bytes: bool,
) -> None:
    bound = {"queue_bytes_max": 10} if by_bytes else {"queue_messages_max": 5}
    messages = [b"%02d" % number for number in range(6)]
    for count in (4, 5):
        async with roles.served(Topics(None, **bound)) as (_, peer):
            await roles.publish(peer, b"jobs", messages[:count])
    topics = Topics(None, **bound)
    async with roles.served(topics) as (_, peer):
        async with peer.open_stream("publish", b"jobs") as stream:
            await stream.send_many(messages)
            with pytest.raises(zt.Overloaded, match="full"):
                await stream.acknowledged(6)
            assert stream.acknowledged_count == 5
        assert len(topics.partition(b"jobs", {})) == 5
        with pytest.raises(zt.Overloaded, match="full"):
            await peer.request("publish", messages[5], metadata={"topic": b"jobs"})
        async with peer.open_stream("subscribe", b"jobs") as stream:
            await roles.offset_of(stream)
            assert await roles.take(stream, 5) == messages[:5]
            stream.finish()
            assert await roles.drained(stream) == []
        await roles.publish(peer, b"jobs", messages[5:])


async def test_a_message_larger_than_the_queue_is_refused_and_the_queue_stays_usable() -> None:
    async with roles.served(Topics(None, queue_bytes_max=8)) as (_, peer):
        with pytest.raises(zt.Overloaded):
            await roles.publish(peer, b"jobs", [b"x" * 9])
        await roles.publish(peer, b"jobs", [b"x" * 8])


async def test_a_publish_request_returns_the_messages_offset() -> None:
    async with roles.served() as (broker, peer):
        broker.node.handle("double", lambda message: message.payload * 2)
        assert await peer.request("double", b"ab") == b"abab"
        for expected in (0, 1, 2):
            reply = await peer.request("publish", b"m", metadata={"topic": b"jobs"})
            assert OFFSET.unpack(reply) == (expected,)


async def test_acknowledged_messages_survive_the_publishers_disconnect() -> None:
    async with roles.broker() as broker:
        async with roles.client(broker.node.address) as publisher:
            stream = publisher.open_stream("publish", b"jobs")
            await stream.__aenter__()
            await stream.send_many(FIVE[:3])
            await stream.acknowledged(3)
            await stream.send_many(FIVE[3:])
        acknowledged = stream.acknowledged_count
        async with (
            roles.client(broker.node.address) as peer,
            peer.open_stream("subscribe", b"jobs") as subscription,
        ):
            assert await roles.offset_of(subscription) == 0
            subscription.finish()
            kept = await roles.drained(subscription)
    assert 3 <= acknowledged <= len(kept)
    assert kept == FIVE[: len(kept)]


async def test_messages_that_a_lost_subscriber_had_not_acknowledged_are_redelivered() -> None:
    topics = Topics(None)
    partition = topics.partition(b"jobs", {})
    async with roles.served(topics) as (broker, peer):
        async with roles.client(broker.node.address) as lost:
            stream = lost.open_stream("subscribe", b"jobs")
            await stream.__aenter__()
            await roles.offset_of(stream)
            await roles.publish(peer, b"jobs", FIVE)
            received: list[bytes] = []
            async for batch in stream.batches(hold=True):
                received += batch
                if received == FIVE:
                    break
            stream.acknowledge(1 + 2)
            await until(lambda: roles.committed(partition) == 2)
        async with peer.open_stream("subscribe", b"jobs") as again:
            assert await roles.offset_of(again) == 2
            assert await roles.take(again, 3) == FIVE[2:]


async def test_broker_shutdown_delivers_queued_messages_and_ends_streams() -> None:
    stop = trio.Event()

    async def serve(task_status: trio.TaskStatus[str | None]) -> None:
        async with roles.broker() as broker:
            task_status.started(broker.node.address)
            await stop.wait()

    async with trio.open_nursery() as nursery:
        address = await nursery.start(serve)
        async with (
            roles.client(address) as peer,
            peer.open_stream("subscribe", b"jobs") as subscription,
        ):
            await roles.offset_of(subscription)
            async with peer.open_stream("publish", b"jobs") as stream:
                await stream.send_many(FIVE)
                await stream.acknowledged(5)
                stop.set()
                with pytest.raises(zt.ShuttingDown):
                    await stream.__anext__()
            assert await roles.drained(subscription) == FIVE


async def test_undelivered_messages_reach_a_new_broker_given_the_same_topics_object() -> None:
    topics = Topics(None)
    async with roles.served(topics) as (_, peer):
        await roles.publish(peer, b"jobs", FIVE)
    async with (
        roles.served(topics) as (_, peer),
        peer.open_stream("subscribe", b"jobs") as stream,
    ):
        assert await roles.offset_of(stream) == 0
        assert await roles.take(stream, 5) == FIVE


async def test_a_draining_broker_refuses_publishes_and_subscriptions() -> None:
    async with roles.served() as (broker, peer):
        await broker.drain(0)
        with pytest.raises(zt.ShuttingDown):
            await peer.request("publish", b"x", metadata={"topic": b"jobs"})
        for subject in ("publish", "subscribe"):
            async with peer.open_stream(subject, b"jobs") as stream:
                with pytest.raises(zt.ShuttingDown):
                    await stream.__anext__()


async def test_a_drain_refuses_the_message_that_has_already_woken_its_publishers_task(monkeypatch):
    async def drain_before_returning(batches):
        batch = await next_batch(batches)
        await broker.drain(0)
        return batch

    next_batch = Batches.__anext__
    monkeypatch.setattr(Batches, "__anext__", drain_before_returning)
    async with roles.served() as (broker, peer):
        with pytest.raises(zt.ShuttingDown):
            await roles.publish(peer, b"jobs", [b"late"])
        assert broker.topics.partition(b"jobs", {}).end == 0


async def test_subscribers_beyond_subscriptions_max_are_refused_until_one_leaves() -> None:
    async with (
        roles.served(Topics(None, subscriptions_max=2)) as (_, peer),
        peer.open_stream("subscribe", b"jobs") as first,
    ):
        await roles.offset_of(first)
        async with named_stream(peer, b"jobs", "second") as second:
            await roles.offset_of(second)
            async with named_stream(peer, b"jobs", "third") as third:
                with pytest.raises(zt.Overloaded, match="2 subscribers"):
                    await roles.offset_of(third)
            second.finish()
            await roles.drained(second)
        async with named_stream(peer, b"jobs", "third") as third:
            assert await roles.offset_of(third) == 0


async def test_idle_topics_do_not_count_towards_topics_max() -> None:
    topics = Topics(None, topics_max=2)
    async with roles.served(topics) as (_, peer):
        for number in range(4):
            async with peer.open_stream("subscribe", b"typo-%d" % number) as stream:
                assert await roles.offset_of(stream) == 0
            await until(lambda: not any(one.subscribers_count for one in topics))
        for name in (b"orders", b"bills", b"third"):
            await peer.request("publish", b"1", metadata={"topic": name})
        assert len([*topics]) == 2
        assert topics.partition(b"orders", {}).read(0, 9) == [b"1"]


def test_a_broker_under_asyncio_is_refused_before_it_serves():
    opening = open_broker(None, cluster="c", node_id="b", tls=None, topics=Topics(None))
    with pytest.raises(zt.NotSupported, match="need Trio"):
        asyncio.run(opening.__aenter__())


@pytest.mark.parametrize("topic", ["orders.*", "*.eu", "orders.>", "a/+/b", "a/#", "cache:*", "*"])
async def test_a_wildcard_is_refused_for_publishers_subscribers_and_declarations(topic) -> None:
    async with roles.served() as (_, peer):
        with pytest.raises(zt.Rejected, match="no wildcards"):
            await peer.request("publish", b"", metadata={"topic": topic.encode()})
        with pytest.raises(zt.Rejected, match="no wildcards"):
            await anext(await peer.open_stream("subscribe", topic.encode()))
    with pytest.raises(zt.ConfigurationError, match="no wildcards"):
        Topics(None, subscribers={topic: ["billing"]})


@pytest.mark.parametrize("topic", [b"c++", b"tags.c#", b"a*b", b"a->b", b"#general"])
def test_a_name_may_contain_the_characters_of_wildcards(topic) -> None:
    assert Topics(None).partition(topic, {}).append([b""]) == 1


@pytest.mark.parametrize("metadata", [{"partition": b"0"}, {"key": b"tea"}])
async def test_a_stream_must_select_one_of_several_partitions(metadata) -> None:
    async with roles.served(Topics(None, partitions=2)) as (_, peer):
        with pytest.raises(zt.Rejected, match="only one of the topic's 2 partitions"):
            await anext(await peer.open_stream("subscribe", b"jobs"))
        stream = await peer.open_stream("subscribe", b"jobs", metadata=metadata)
        assert await roles.offset_of(stream) == 0


async def test_a_subscriber_that_a_full_partition_refuses_may_retry():
    async with (
        roles.served(Topics(None, subscriptions_max=1)) as (_, peer),
        subscribe(peer, "orders"),
    ):
        with pytest.raises(zt.Overloaded) as caught:
            await anext(await named_stream(peer, b"orders", "second"))
    assert caught.value.retry_safe


@pytest.mark.parametrize("seconds", [-1, math.nan])
async def test_a_hold_must_be_a_time(seconds):
    with pytest.raises(zt.ConfigurationError, match="subscriber_hold"):
        async with roles.broker(subscriber_hold=seconds):
            pass
