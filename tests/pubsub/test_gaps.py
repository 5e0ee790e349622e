"""A subscriber without `on_gap` gets one error for dropped messages, and none for anything else."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.broker_parts import backlog
from tests.support.waiting import until
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

any_partitions = pytest.mark.parametrize("partitions", [1, 3])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)


@asynccontextmanager
async def served(partitions=1, **settings):
    topics = Topics(None, partitions=partitions, queue_messages_max=2)
    async with roles.served(topics, subscriber_hold=0, drain_timeout=0, **settings) as opened:
        yield opened


async def others_read(broker, count, topic=b"jobs"):
    topics = broker.topics
    for number in range(topics.partitions):
        with topics.using(topic, {"partition": b"%d" % number}) as queue, queue.subscribe() as one:
            for _ in range(count):
                assert queue.append([b"missed"])
                queue.acknowledge(one, queue.end)
    await broker_parts.expire(broker)


async def run(broker, peer, **options):
    """Subscribe and leave. Return the text of the error for a gap, if there is one."""
    try:
        async with subscribe(peer, "jobs", **options):
            return None
    except zt.Rejected as error:
        return error.text if error.code == 2 else error
    finally:
        await until(lambda: not any(one.subscribers_count for one in broker.topics))


@any_partitions
@pytest.mark.parametrize("grace", [float("inf"), 0])
async def test_dropped_messages_raise_once_for_all_partitions(partitions, grace):
    async with served(partitions, subscriber_grace=grace) as (broker, peer):
        assert await run(broker, peer) is None
        await others_read(broker, 5)
        assert f"{5 * partitions} messages of 'jobs' were dropped" in await run(broker, peer)
        assert await run(broker, peer) is None


@pytest.mark.parametrize("has_position", [False, True])
async def test_each_loss_fails_only_one_start(has_position):
    async with served() as (broker, peer):
        options = {"position": bytes(8) + broker.topics.epoch} if has_position else {}
        has_failed = []
        for count in (5, 0, 5, 0, 0):
            has_failed.append(await run(broker, peer, **options) is not None)
            await others_read(broker, count)
    assert has_failed == [False, True, False, True, False]


async def test_on_gap_gets_every_loss_instead():
    gaps = []
    async with served() as (broker, peer):
        for count in (5, 4, 0, 0):
            assert await run(broker, peer, on_gap=gaps.append) is None
            await others_read(broker, count)
    assert gaps == [5, 4]


@pytest.mark.parametrize(
    ("name", "is_old_running", "is_raised"),
    [("client", False, True), ("client", True, False), ("another pod", True, True)],
)
async def test_a_stored_position_before_the_oldest_message_raises_once_except_in_a_deploy(
    name, is_old_running, is_raised
):
    async with (
        served() as (broker, peer),
        roles.client(broker.node.address, name) as successor,
        AsyncExitStack() as old,
    ):
        jobs = await old.enter_async_context(subscribe(peer, "jobs"))
        positions = []
        for _ in range(2):
            await publish(peer, "jobs", b"")
            positions.append((await anext(jobs)).position)
            jobs.acknowledge()
        await until(lambda: not backlog(*broker.topics))
        await broker_parts.expire(broker)
        if not is_old_running:
            await old.aclose()
            await until(lambda: not any(queue.subscribers_count for queue in broker.topics))
        for is_expected in (is_raised, False, False):
            async with AsyncExitStack() as new:
                if is_expected:
                    new.enter_context(
                        pytest.raises(zt.Rejected, match="1 message of .* was dropped")
                    )
                await new.enter_async_context(subscribe(successor, "jobs", position=positions[0]))


@any_partitions
async def test_a_running_subscriber_gets_the_error_from_a_read_and_can_continue(partitions):
    async with served(partitions) as (broker, peer), subscribe(peer, "jobs") as jobs:
        broker._subscriptions.has_drained = True
        broker_parts.cut_streams(broker)
        await until(lambda: not any(one.subscribers_count for one in broker.topics))
        await others_read(broker, 5)
        broker._subscriptions.has_drained = False
        counts = []
        while sum(counts) < 5 * partitions:
            with pytest.raises(zt.Rejected, match="were dropped") as caught:
                await anext(jobs)
            counts.append(int(caught.value.text.split()[0]))
        await publish(peer, "jobs", b"next")
        assert (await anext(jobs)).payload == b"next"


async def test_a_loss_that_no_program_has_seen_is_reported_to_the_next_start():
    async with served() as (broker, peer):
        await run(broker, peer)
        await others_read(broker, 5)
        metadata = {"with_age": b"", "subscriber_gaps": b"raises"}
        async with peer.open_stream("subscribe", b"jobs", metadata=metadata) as stream:
            await anext(stream)
        assert "5 messages" in await run(broker, peer)


@any_partitions
@pytest.mark.parametrize("kind", ["skips", "counts", "raises"])
async def test_a_view_that_is_overrun_raises_only_if_it_has_passed_a_position(partitions, kind):
    gaps = []
    async with served(partitions) as (broker, peer):
        options = {
            "skips": {},
            "counts": {"on_gap": gaps.append},
            "raises": {"position": b"*" + (bytes(8) + broker.topics.epoch) * partitions},
        }
        async with subscribe(peer, "jobs", durable=False, **options[kind]) as jobs:
            broker._subscriptions.has_drained = True
            broker_parts.cut_streams(broker)
            await until(lambda: not broker_parts.streams(broker))
            await others_read(broker, 5)
            broker._subscriptions.has_drained = False
            for number in range(partitions):
                await publish(peer, "jobs", b"next", partition=number)
            got, raised = [], 0
            while len(got) < partitions:
                try:
                    got.append((await anext(jobs)).payload)
                except zt.Rejected as error:
                    raised += int(error.text.split()[0])
    assert got == [b"next"] * partitions
    lost = 5 * partitions
    assert (sum(gaps), raised) == {"skips": (0, 0), "counts": (lost, 0), "raises": (0, lost)}[kind]
