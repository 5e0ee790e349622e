"""Positions and gaps, through restarts of the broker and changes of its partitions."""

import pytest

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.addresses import own_loopback
from tests.support.broker_parts import backlog
from tests.support.positions import without_stamps
from tests.support.waiting import until
from ztransport.broker import OFFSET, open_broker
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

SETTINGS = {"cluster": roles.CLUSTER, "node_id": "broker", "tls": None, "drain_timeout": 0}
both_kinds = pytest.mark.parametrize("partition", [0, "all"])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)


def queue(topics, number=0):
    return topics.partition(b"jobs", {"partition": b"%d" % number})


def read_by_another(partition, *messages):
    with partition.subscribe() as other:
        partition.append(messages)
        partition.acknowledge(other, partition.end)


async def first_position(peer, partition="all"):
    await publish(peer, "jobs", b"first")
    async with subscribe(peer, "jobs", partition=partition) as jobs:
        position = (await anext(jobs)).position
        jobs.acknowledge()
        await jobs.unsubscribe()
    return position


async def payloads(subscriber, count):
    return sorted(one.payload for one in await roles.take(subscriber, count))


async def test_a_position_has_the_next_offset_and_the_epoch_even_of_idle_partitions(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._merge._SILENCE_SECONDS", 3_600)
    async with roles.served(topics := Topics(None, partitions=3)) as (_, peer):
        read_by_another(queue(topics, 2), b"", b"")
        parts = (OFFSET.pack(offset) + topics.epoch for offset in (1, 0, 2))
        assert without_stamps(await first_position(peer)) == b"*" + b"".join(parts)


@both_kinds
@pytest.mark.parametrize("dropped", [0, 1, 2])
async def test_a_position_resumes_under_any_name_and_counts_what_was_dropped(partition, dropped):
    gaps = []
    async with roles.served(topics := Topics(None, partitions=2)) as (broker, peer):
        messages = queue(topics)
        options = {"partition": partition, "position": await first_position(peer, partition)}
        read_by_another(messages, *[b"dropped"] * dropped)
        async with subscribe(peer, "jobs") as jobs:
            await jobs.unsubscribe()
        await broker_parts.expire(broker)
        messages.append([b"next"])
        async with (
            roles.client(broker.node.address, "another pod") as other,
            subscribe(other, "jobs", on_gap=gaps.append, **options) as jobs,
        ):
            assert (await anext(jobs))[:2] == (b"next", 1 + dropped)
    assert gaps == ([dropped] if dropped else [])


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(("topic", "partition"), [("others", 0), ("jobs", 1)])
async def test_a_position_of_another_topic_or_partition_is_refused(topic, partition, is_batch):
    async with roles.served(Topics(None, partitions=2)) as (_, peer):
        await roles.publish(peer, topic.encode(), [b"unread"] * 5, partition=b"%d" % partition)
        await roles.publish(peer, b"jobs", [b"read"] * 3)
        async with subscribe(peer, "jobs", partition=0, hold=True) as jobs:
            last = (await anext(jobs.batches()))[-1] if is_batch else await anext(jobs)
        with pytest.raises(zt.Rejected, match="position"):
            async with subscribe(peer, topic, partition=partition, position=last.position):
                pass


@both_kinds
async def test_a_position_of_an_older_release_resumes(partition):
    async with roles.served(Topics(None, partitions=2)) as (_, peer):
        position = without_stamps(await first_position(peer, partition))
        await publish(peer, "jobs", b"next")
        async with subscribe(peer, "jobs", partition=partition, position=position) as jobs:
            assert (await anext(jobs))[:2] == (b"next", 1)


@pytest.mark.parametrize("partitions", [1, 3])
async def test_the_position_of_partition_0_resumes_the_whole_topic(partitions):
    async with roles.served(topics := Topics(None, partitions=partitions)) as (_, peer):
        position = await first_position(peer, 0)
        for number in range(partitions):
            queue(topics, number).append([b"next"])
        async with subscribe(peer, "jobs", position=position) as jobs:
            got = await roles.take(jobs, partitions)
    assert [one.payload for one in got] == [b"next"] * partitions
    assert len(got[-1].position) == {1: 16, 3: 49}[partitions]


async def test_the_default_position_of_an_only_partition_resumes_all_partitions():
    async with roles.served() as (_, peer):
        position = await first_position(peer, None)
        await publish(peer, "jobs", b"next")
        async with subscribe(peer, "jobs", partition="all", position=position) as jobs:
            got = await anext(jobs)
    assert (len(position), got.payload, len(got.position)) == (16, b"next", 17)


async def test_a_position_reads_added_partitions_from_their_start_and_reports_a_gap():
    gaps = []
    async with roles.served() as (_, peer):
        options = {"partition": "all", "position": await first_position(peer)}
    async with roles.served(topics := Topics(None, partitions=3)) as (_, peer):
        for number in range(3):
            read_by_another(queue(topics, number), b"%d" % number)
        async with subscribe(peer, "jobs", on_gap=gaps.append, **options) as jobs:
            assert (await payloads(jobs, 3), gaps) == ([b"0", b"1", b"2"], [None] * 3)


@pytest.mark.parametrize("partition", [None, "all"])
@pytest.mark.parametrize(("before", "after"), [(2, 2), (2, 3), (1, 3)])
async def test_a_whole_topic_outlasts_a_restart_and_reads_added_partitions(
    before, after, partition, caplog
):
    gaps, topics, address = [], Topics(None, partitions=after), f"{own_loopback()}:0"
    async with (
        roles.served(Topics(None, partitions=before), address=address, drain_timeout=0) as (
            old,
            peer,
        ),
        subscribe(peer, "jobs", partition=partition, on_gap=gaps.append) as jobs,
    ):
        for number in range(before):
            queue(old.topics, number).append([b"old"] * 2)
        assert (await payloads(jobs, 2 * before), gaps) == ([b"old"] * 2 * before, [])
        await old.node.aclose()
        async with open_broker(old.node.address, topics=topics, **SETTINGS):
            for number in range(after):
                read_by_another(queue(topics, number), b"%d" % number)
            got = await roles.take(jobs, after)
    assert (sorted(int(one.payload) for one in got), gaps) == ([*range(after)], [None] * after)
    assert without_stamps(got[-1].position) == b"*" + (OFFSET.pack(1) + topics.epoch) * after
    assert caplog.text.count("its broker has restarted") == 1


@both_kinds
async def test_messages_that_arrived_before_a_restart_precede_its_gap(partition, monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._source.Source.jittered_pause", lambda _: 0)
    seen = []
    async with (
        roles.served(address=f"{own_loopback()}:0", drain_timeout=0) as (old, peer),
        subscribe(peer, "jobs", partition=partition, on_gap=seen.append) as jobs,
    ):
        await roles.publish(peer, b"jobs", [b"old"] * 2)
        await peer.request("epoch", b"")
        await old.node.aclose()
        await until(lambda: not peer.is_up)
        async with open_broker(old.node.address, topics=Topics(None), **SETTINGS):
            await publish(peer, "jobs", b"new")
            while b"new" not in seen:
                seen.append((await anext(jobs)).payload)
                jobs.acknowledge()
    assert seen == [b"old", b"old", None, b"new"]


async def test_a_position_keeps_the_partitions_of_an_unreachable_broker():
    async def next_position(server, position):
        await publish(peer, "jobs", b"")
        options = {"partition": "all", "position": position, "on_gap": pytest.fail}
        async with subscribe(server, "jobs", **options) as jobs:
            return (await anext(jobs)).position

    async with (
        roles.served(topics := Topics(None, partitions=2)) as (broker, peer),
        roles.gateway(broker.node.address, "unix:/nowhere", partitions=2) as gateway,
        roles.client(gateway.node.address) as degraded,
    ):
        complete = await next_position(peer, await next_position(degraded, None))
        kept = await next_position(degraded, complete)
        assert kept[17:] == complete[17:]
        assert without_stamps(kept[17:]) == OFFSET.pack(0) + topics.epoch


@both_kinds
async def test_an_exception_of_on_gap_ends_the_subscription_and_consumes_nothing(partition):
    def refuse(_):
        raise KeyError

    position = b"*" * (partition == "all") + bytes(16)
    async with roles.served(topics := Topics(None)) as (_, peer):
        await publish(peer, "jobs", b"")
        with pytest.raises(KeyError):
            async with subscribe(
                peer, "jobs", partition=partition, position=position, on_gap=refuse
            ):
                pass
        await until(lambda: queue(topics).absent_count)
        assert backlog(queue(topics)) == 1


@both_kinds
async def test_a_topic_that_a_restarted_broker_refuses_ends_the_subscription(partition):
    (topics := Topics(None, topics_max=1)).partition(b"other", {})
    async with (
        roles.served(address=f"{own_loopback()}:0", drain_timeout=0) as (old, peer),
        subscribe(peer, "jobs", partition=partition) as jobs,
    ):
        await old.node.aclose()
        async with open_broker(old.node.address, topics=topics, **SETTINGS):
            with pytest.raises(zt.LimitExceeded, match="topics_max"):
                await anext(jobs)
