"""Only `acknowledge` acknowledges, and a place never passes an unacknowledged message."""

import pickle
import random
from contextlib import suppress

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.broker_parts import backlog
from tests.support.waiting import HANG_SECONDS, until
from ztransport._core.shutdown import POLL_SECONDS
from ztransport.pubsub import publish, subscribe
from ztransport.pubsub._cursor import Cursor
from ztransport.testing import crash
from ztransport.topics import Topics

any_partitions = pytest.mark.parametrize("partitions", [1, 3])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.005)


def filled(partitions=1, count=6, **settings):
    """Return topics whose ``jobs`` has the numbers below ``count``, dealt out to its partitions."""
    topics = Topics(None, partitions=partitions, **settings)
    for number in range(count):
        queue(topics, number % partitions).append([b"%d" % number])
    return topics


def queue(topics, number=0):
    return topics.partition(b"jobs", {"partition": b"%d" % number})


async def next_run(peer, topics):
    """Return the numbers that the subscriber's next block gets."""
    for number in range(topics.partitions):
        queue(topics, number).append([b"-1"])
    numbers = []
    async with subscribe(peer, "jobs") as jobs:
        while numbers.count(-1) < topics.partitions:
            numbers.append(int((await anext(jobs)).payload))
            jobs.acknowledge()
    return sorted(numbers)[topics.partitions :]


async def cut_streams(broker, peer):
    broker_parts.cut_streams(broker)
    await peer.request("epoch", b"")


@pytest.mark.parametrize("seed", range(5))
def test_the_committed_offset_is_always_the_first_unacknowledged_one(seed):
    choices, cursor, done = random.Random(seed), Cursor(10, b"epoch"), set()
    for offset in choices.choices(range(5, 40), k=200):
        if choices.random() < 0.02:
            cursor.skip_to(offset)
            done.update(range(offset))
        else:
            cursor.acknowledge(offset, 0)
            done.add(offset)
        assert cursor.committed == min(set(range(10, 41)) - done)
        assert all(early > cursor.committed for early in cursor.early)


@any_partitions
@pytest.mark.parametrize("is_batch", [False, True])
async def test_reading_past_an_unacknowledged_message_shows_both_ways_out(partitions, is_batch):
    async with roles.served(topics := filled(partitions)) as (_, peer):
        async with subscribe(peer, "jobs") as jobs:
            await anext(jobs.batches(2) if is_batch else jobs)
            call = r"acknowledge\(\*batch\)" if is_batch else r"acknowledge\(\)"
            for reading in (jobs, jobs.batches()):
                with pytest.raises(zt.ConfigurationError, match=rf"{call}.*hold=True"):
                    await anext(reading)
        assert await next_run(peer, topics) == [*range(6)]


@any_partitions
async def test_a_batch_is_acknowledged_as_a_whole_and_only_on_request(partitions):
    async with roles.served(topics := filled(partitions, 12)) as (_, peer):
        async with subscribe(peer, "jobs") as jobs:
            stored = await anext(batches := jobs.batches(4))
            jobs.acknowledge(*stored)
            assert 1 <= len(await anext(batches)) <= 4
        numbers = [int(job.payload) for job in stored]
        assert sorted(numbers + await next_run(peer, topics)) == [*range(12)]


@pytest.mark.parametrize("hold", [False, True])
async def test_a_batch_is_acknowledged_only_as_far_as_it_is_named(hold):
    async with roles.served(topics := filled()) as (_, peer):
        async with subscribe(peer, "jobs", hold=hold) as jobs:
            batch = await anext(jobs.batches())
            jobs.acknowledge(*batch[:2])
            with pytest.raises(zt.ConfigurationError, match=r"acknowledge\(\*batch\)"):
                jobs.acknowledge()
            jobs.acknowledge(batch[3])
        assert await next_run(peer, topics) == [2, 3, 4, 5]


async def test_the_next_batch_comes_once_each_message_of_the_last_is_acknowledged():
    async with roles.served(filled()) as (_, peer), subscribe(peer, "jobs") as jobs:
        first, second = batch = await anext(batches := jobs.batches(2))
        batch.remove(first)
        jobs.acknowledge(*batch)
        with pytest.raises(zt.ConfigurationError, match=r"\(1 of 2 left\)"):
            await anext(batches)
        jobs.acknowledge(first)
        assert [job.offset for job in await anext(batches)] == [2, 3]
        jobs.acknowledge(first, second)
        with pytest.raises(zt.ConfigurationError, match=r"\(2 of 2 left\)"):
            await anext(batches)


@any_partitions
async def test_a_copy_is_compared_with_one_message_only(partitions):
    class Counting(bytes):
        __hash__ = bytes.__hash__

        def __eq__(self, other):
            compared.append(other)
            return super().__eq__(other)

    compared = []
    async with roles.served(topics := filled(partitions, 200)) as (_, peer):
        async with subscribe(peer, "jobs", hold=True) as jobs:
            for _ in range(2):
                for job in reversed([await anext(jobs) for _ in range(100)]):
                    copy = pickle.loads(pickle.dumps(job))
                    jobs.acknowledge(copy._replace(payload=Counting(job.payload)))
        assert (len(compared), await next_run(peer, topics)) == (200, [])


async def test_a_subscriber_that_does_not_hold_may_name_its_messages():
    async with roles.served(topics := filled()) as (_, peer):
        async with subscribe(peer, "jobs") as jobs:
            jobs.acknowledge(first := await anext(jobs))
            second = await anext(jobs)
            jobs.acknowledge(first)
            with pytest.raises(zt.ConfigurationError, match="not acknowledged"):
                await anext(jobs)
            jobs.acknowledge(first, second)
            assert (await anext(jobs)).offset == 2
        assert await next_run(peer, topics) == [2, 3, 4, 5]


@pytest.mark.parametrize(("partitions", "again"), [(1, [1, 2, 3, 4, 5]), (3, [1, 4])])
@pytest.mark.parametrize("is_cut", [False, True])
async def test_a_held_message_comes_again_whatever_is_acknowledged_after_it(
    partitions, again, is_cut, caplog
):
    async with roles.served(topics := filled(partitions)) as (broker, peer):
        async with subscribe(peer, "jobs", hold=True) as jobs:
            held = [await anext(jobs) for _ in range(6)]
            if is_cut:
                await cut_streams(broker, peer)
            for job in reversed(held):
                if job.payload != b"1":
                    jobs.acknowledge(job)
            await until(lambda: len(broker_parts.streams(broker)) == partitions)
            with trio.move_on_after(0.02):
                pytest.fail(f"{await anext(jobs)} came twice")
            await until(lambda: backlog(*topics) == len(again))
        assert await next_run(peer, topics) == again
    assert f"offset {1 // partitions} of 'jobs' is not acknowledged" in caplog.text


async def test_a_forgotten_message_is_logged_once_a_thousand_are_acknowledged_after_it(caplog):
    async with (
        roles.served(filled(count=1_002)) as (_, peer),
        subscribe(peer, "jobs", hold=True) as jobs,
    ):
        await anext(jobs)
        for count, lines in ((999, 0), (1, 1), (1, 1)):
            jobs.acknowledge(*[await anext(jobs) for _ in range(count)])
            assert caplog.text.count("offset 0 of 'jobs' holds up partition 0") == lines


@pytest.mark.parametrize("size", [100_000, 4_000_000])
async def test_a_forgotten_message_is_logged_when_large_ones_close_the_window(
    size, caplog, monkeypatch
):
    async def work():
        async for job in jobs:
            jobs.acknowledge(job)

    monkeypatch.setattr("ztransport.pubsub._forgotten._CHECK_SECONDS", 0.005)
    queue(topics := filled(count=0)).append([bytes(size)] * (12_000_000 // size))
    async with (
        roles.served(topics) as (_, peer),
        trio.open_nursery() as nursery,
        subscribe(peer, "jobs", hold=True) as jobs,
    ):
        await anext(jobs)
        nursery.start_soon(work)
        await until(lambda: "offset 0 of 'jobs' holds up" in caplog.text)


@any_partitions
@pytest.mark.parametrize("ending", ["return", "error", "cancellation"])
@pytest.mark.parametrize("is_cut_first", [False, True])
async def test_the_end_of_a_block_sends_the_acknowledgement_of_a_stream_that_has_ended(
    partitions, ending, is_cut_first, caplog
):
    async with roles.served(topics := filled(partitions)) as (broker, peer):
        with suppress(LookupError), trio.CancelScope() as scope:
            async with subscribe(peer, "jobs") as jobs:
                done = int((await anext(jobs)).payload)
                if is_cut_first:
                    await cut_streams(broker, peer)
                jobs.acknowledge()
                if not is_cut_first:
                    await cut_streams(broker, peer)
                if ending == "error":
                    raise LookupError
                if ending == "cancellation":
                    scope.cancel()
                    await trio.sleep_forever()
        assert sorted([done, *await next_run(peer, topics)]) == [*range(6)]
    assert "have not reached" not in caplog.text


async def test_the_end_of_a_block_acknowledges_a_message_whose_stream_was_replaced_meanwhile():
    async with roles.served(topics := filled()) as (broker, peer):
        async with subscribe(peer, "jobs") as jobs:
            await cut_streams(broker, peer)
            await anext(jobs)
            await until(lambda: broker_parts.streams(broker) and not jobs._merge._opening)
            jobs.acknowledge()
        assert await next_run(peer, topics) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("is_unsent", [False, True])
async def test_the_end_of_a_block_waits_for_a_lost_broker_only_with_an_unsent_acknowledgement(
    is_unsent, caplog, monkeypatch
):
    monkeypatch.setattr("ztransport.pubsub._merge._LEAVING_SECONDS", 0.02 if is_unsent else 3_600)
    async with roles.served(filled()) as (broker, peer), subscribe(peer, "jobs") as jobs:
        await roles.take(jobs, 1)
        jobs.acknowledge()
        await anext(jobs)
        crash(broker.node)
        await until(lambda: not peer.is_up)
        if is_unsent:
            jobs.acknowledge()
    assert ("have not reached the broker, so up to 2 messages" in caplog.text) == is_unsent


async def test_acknowledge_takes_copies_but_no_list_and_no_message_of_another_topic():
    async with roles.served(topics := filled()) as (_, peer):
        await publish(peer, "other", b"other")
        async with subscribe(peer, "jobs", hold=True) as jobs, subscribe(peer, "other") as other:
            jobs.acknowledge(*[])
            first, second = [await anext(jobs) for _ in range(2)]
            with pytest.raises(zt.ConfigurationError, match="pass the processed messages"):
                jobs.acknowledge()
            with pytest.raises(zt.ConfigurationError, match=r"acknowledge\(\*batch\)"):
                jobs.acknowledge(first, [second])
            jobs.acknowledge(await anext(other), second)
        async with subscribe(peer, "jobs", hold=True) as jobs:
            jobs.acknowledge(pickle.loads(pickle.dumps(await anext(jobs))))
        assert await next_run(peer, topics) == [1, 2, 3, 4, 5]


@any_partitions
async def test_workers_that_share_a_subscriber_each_get_other_messages(partitions):
    async def work(task_status):
        with trio.CancelScope() as scope:
            task_status.started(scope)
            async for job in jobs:
                got.append(int(job.payload))
                await is_done.wait()
                jobs.acknowledge(job)

    got, is_done = [], trio.Event()
    async with (
        roles.served(topics := filled(partitions, 0)) as (_, peer),
        trio.open_nursery() as nursery,
        subscribe(peer, "jobs", hold=True) as jobs,
    ):
        scopes = [await nursery.start(work) for _ in range(6)]
        await trio.testing.wait_all_tasks_blocked()
        for scope in scopes[:2]:
            scope.cancel()
        for number in range(9):
            queue(topics, number % partitions).append([b"%d" % number])
        await until(lambda: len(got) == 4)
        is_done.set()
        await until(lambda: len(got) == 9)
    assert sorted(got) == [*range(9)]


async def test_acknowledgements_share_their_writes_while_messages_wait():
    offsets, partition = set(), queue(topics := filled(count=500))
    async with roles.served(topics) as (_, peer):
        async with subscribe(peer, "jobs") as jobs:
            for _ in range(500):
                await anext(jobs)
                jobs.acknowledge()
                await trio.lowlevel.checkpoint()
                offsets.add(backlog(partition))
        await until(lambda: not backlog(partition))
    assert len(offsets) < 100


@pytest.mark.parametrize("count_max", [0, -1, 1.5, None])
async def test_a_batch_has_at_least_one_message(count_max):
    async with roles.served() as (_, peer), subscribe(peer, "jobs") as jobs:
        with pytest.raises(zt.ConfigurationError, match="count_max"):
            jobs.batches(count_max)


async def test_a_cancelled_read_does_not_end_the_batches():
    async with roles.served() as (_, peer), subscribe(peer, "jobs") as jobs:
        with trio.move_on_after(0):
            await anext(batches := jobs.batches())
        await publish(peer, "jobs", b"tea")
        assert [job.payload for job in await anext(batches)] == [b"tea"]


async def test_a_stream_that_was_cut_is_reopened_before_its_turn():
    async with roles.served(filled(8, 16)) as (broker, peer), subscribe(peer, "jobs") as jobs:
        await cut_streams(broker, peer)
        await until(lambda: not broker_parts.streams(broker))
        got = await roles.take(jobs, 1)
        await until(lambda: len(broker_parts.streams(broker)) == 8)
        got += await roles.take(jobs, 15)
    assert sorted(int(job.payload) for job in got) == [*range(16)]


@pytest.mark.slow
async def test_short_subscriptions_begin_at_every_partition():
    async with roles.served(filled(3)) as (_, peer):
        firsts = set()
        for _ in range(200):
            async with subscribe(peer, "jobs") as jobs:
                firsts.add((await anext(jobs)).payload)
            if len(firsts) == 3:
                break
    assert firsts == {b"0", b"1", b"2"}


@any_partitions
async def test_a_drain_lets_a_subscriber_make_calls_until_its_block_ends(partitions):
    async def work(task_status):
        async with subscribe(peer, "jobs") as jobs:
            await anext(jobs)
            task_status.started()
            await until(lambda: node._is_draining)
            await publish(peer, "results", b"", timeout=HANG_SECONDS / 2)
            jobs.acknowledge()

    async with roles.served(topics := filled(partitions)) as (_, peer):
        node = peer._dialler()
        async with trio.open_nursery() as nursery:
            await nursery.start(work)
            assert await node.drain(HANG_SECONDS)
        await until(lambda: backlog(*topics) == 5 + 1)  # The result waits too.


async def test_a_drain_ends_the_loop_of_a_subscriber_that_acknowledges_after_it():
    async def collect():
        async with subscribe(peer, "jobs", hold=True) as jobs:
            async for job in jobs:
                held.append(job)  # noqa: PERF401
            jobs.acknowledge(*held)

    held = []
    async with roles.broker(topics := filled(3)) as broker:
        async with roles.client(broker.node.address) as peer, trio.open_nursery() as nursery:
            nursery.start_soon(collect)
            await until(lambda: len(held) == 6)
            assert await peer._dialler().drain(HANG_SECONDS / 2)
        async with roles.client(broker.node.address) as peer:
            assert await next_run(peer, topics) == []


@pytest.mark.parametrize("ending", ["drain", "break", "cancel"])
async def test_a_subscriber_can_unsubscribe_and_make_calls_after_its_loop_in_a_drain(ending):
    async def work(task_status):
        async with subscribe(peer, "jobs") as jobs:
            with trio.CancelScope() as scope:
                async for _ in jobs:
                    jobs.acknowledge()
                    task_status.started(scope)
                    if ending == "break":
                        break
            await until(lambda: node._is_draining)
            await trio.sleep(4 * POLL_SECONDS)
            await jobs.unsubscribe()
            await trio.sleep(4 * POLL_SECONDS)
            offsets.append(await publish(peer, "totals", b"", timeout=HANG_SECONDS / 2))

    offsets = []
    async with roles.served(filled(count=1)) as (_, peer), trio.open_nursery() as nursery:
        node = peer._dialler()
        scope = await nursery.start(work)
        if ending == "cancel":
            scope.cancel()
        assert await node.drain(HANG_SECONDS / 2)
    assert offsets == [0]


async def test_a_drain_does_not_wait_for_a_block_that_has_unsubscribed_before_it():
    async def linger(task_status):
        async with subscribe(peer, "jobs") as jobs:
            await jobs.unsubscribe()
            task_status.started()
            await trio.sleep_forever()

    async with roles.served() as (_, peer), trio.open_nursery() as nursery:
        await nursery.start(linger)
        assert await peer._dialler().drain(HANG_SECONDS / 2)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_acknowledged", [True, False])
async def test_a_drain_inside_the_block_waits_only_for_the_held_messages(is_acknowledged):
    async def read():
        got.extend([job async for job in jobs])

    async def acknowledge_late():
        await until(lambda: node._is_draining)
        nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        assert not jobs._merge.is_closed
        if is_acknowledged:
            jobs.acknowledge(held)
        else:
            crash(node)

    got = []
    async with roles.broker(topics := filled()) as broker:
        async with (
            roles.client(broker.node.address) as peer,
            subscribe(peer, "jobs", hold=True) as jobs,
            trio.open_nursery() as nursery,
        ):
            node, held = peer._dialler(), await anext(jobs)
            nursery.start_soon(acknowledge_late)
            assert await node.drain(HANG_SECONDS) or not is_acknowledged
        async with roles.client(broker.node.address) as peer:
            assert (got, await next_run(peer, topics)) == ([], [*range(is_acknowledged, 6)])
