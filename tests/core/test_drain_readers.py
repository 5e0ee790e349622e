"""A drain waits for the tasks that read a subscription, and for no subscription without one."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.support.backends import AsyncioBackend, every_backend, open_node
from tests.support.waiting import until
from ztransport._backends.base import running
from ztransport._core import readers

SENT = [b"%d" % number for number in range(5)]
PATIENCE = 3_600


@asynccontextmanager
async def filled(backend):
    """Yield a node, and its subscription with the messages of a sender that has left."""
    async with open_node(backend, drain_timeout=0) as node:
        events = node.subscribe("events")
        async with open_node(backend, None) as sender:
            await (await sender.connect(node.address)).send_many("events", SENT)
        yield node, events


async def by_loop(events, store):
    async for message in events:
        await store([message.payload])


async def by_anext(events, store):
    while True:
        await store([(await anext(events)).payload])


async def by_batches(events, store):
    async for batch in events.batches():
        await store([message.payload for message in batch])


async def by_next_payloads(events, store):
    while True:
        await store(await anext(events.payloads()))


async def by_anext_and_then_loop(events, store):
    await store([(await anext(events)).payload])
    await by_loop(events, store)


async def by_wait_for(events, store):
    while True:
        await store([(await asyncio.wait_for(anext(events), PATIENCE)).payload])


async def by_wait_for_an_iterator(events, store):
    await by_wait_for(aiter(events), store)


async def check_reader_finishes_and_can_call(backend, read):
    async def store(payloads):
        await running().sleep(0.008)
        peer = await node.connect(database.address)
        stored.extend(await peer.request_many("put", payloads))

    stored = []
    async with (
        open_node(backend) as database,
        filled(backend) as (node, events),
        backend.tasks() as tasks,
    ):
        database.handle("put", lambda message: message.payload)
        cancel = tasks.start(lambda: read(events, store))
        assert await node.drain(PATIENCE)
        assert stored == SENT
        cancel()


@every_backend
@pytest.mark.parametrize(
    "read", [by_loop, by_anext, by_batches, by_next_payloads, by_anext_and_then_loop]
)
async def test_a_drain_waits_for_a_reader_which_can_still_make_calls(backend, read):
    await check_reader_finishes_and_can_call(backend, read)


@pytest.mark.parametrize("read", [by_wait_for, by_wait_for_an_iterator])
def test_a_drain_waits_for_a_reader_that_reads_in_short_lived_tasks(read):
    backend = AsyncioBackend()
    backend.run(lambda: check_reader_finishes_and_can_call(backend, read))


@every_backend
async def test_a_drain_waits_for_the_reader_of_a_message_that_arrives_during_it(backend):
    async def store(payloads):
        await running().sleep(0.02)
        stored.append(await (await node.connect(sender.address)).request("put", payloads[0]))

    stored = []
    async with open_node(backend) as node, open_node(backend) as sender, backend.tasks() as tasks:
        sender.handle("put", lambda message: message.payload)
        events = node.subscribe("events")
        cancel = tasks.start(lambda: by_loop(events, store))
        peer = await sender.connect(node.address)
        peer.send_nowait("events", b"last")
        assert await node.drain(PATIENCE)
        assert stored == [b"last"]
        cancel()


@every_backend
async def test_a_drain_waits_for_a_reader_that_is_the_parent_of_its_task(backend):
    async def store(payloads):
        await running().sleep(0.008)
        stored.extend(payloads)

    async def stop():
        assert await node.drain(PATIENCE)
        events.close()

    stored = []
    async with filled(backend) as (node, events), backend.tasks() as tasks:
        tasks.start(stop)
        await by_loop(events, store)
    assert stored == SENT


@every_backend
@pytest.mark.parametrize("left_by", ["break", "return", "close", "time"])
async def test_a_task_that_has_stopped_reading_delays_no_drain(backend, left_by, monkeypatch):
    async def read():
        if left_by == "break":
            async for _ in events:
                break
        else:
            await anext(events)
        has_read.set()
        if left_by != "return":
            await backend.sleep_forever()

    has_read = backend.Event()
    async with filled(backend) as (node, events), backend.tasks() as tasks:
        cancel = tasks.start(read)
        await has_read.wait()
        if left_by == "close":
            events.close()
        elif left_by == "time":
            monkeypatch.setattr(readers, "BARE_READ_SECONDS", -10)
        assert await node.drain(PATIENCE)
        cancel()


@every_backend
async def test_a_task_that_closes_the_subscription_delays_no_drain_with_its_iterator(backend):
    async def read():
        messages = aiter(events)
        await anext(messages)
        events.close()
        has_read.set()
        await backend.sleep_forever()

    has_read = backend.Event()
    async with filled(backend) as (node, events), backend.tasks() as tasks:
        cancel = tasks.start(read)
        await has_read.wait()
        assert await node.drain(PATIENCE)
        cancel()


@every_backend
async def test_a_drain_waits_for_the_last_message_of_a_loop_that_another_task_ends(backend):
    async def store(payloads):
        has_read.set()
        await running().sleep(0.02)
        stored.extend(payloads)

    async def read():
        await by_loop(events, store)

    stored, has_read = [], backend.Event()
    async with filled(backend) as (node, events), backend.tasks() as tasks:
        tasks.start(read)
        await has_read.wait()
        events.close()
        assert await node.drain(PATIENCE)
        assert stored == SENT[:1]


@every_backend
async def test_a_drain_does_not_wait_for_its_own_task_which_can_read_the_rest(backend):
    async with filled(backend) as (node, events):
        async for _ in events:
            assert await node.drain(PATIENCE)
            break
        assert await anext(events.payloads()) == SENT[1:]


@every_backend
async def test_a_drain_does_not_wait_for_a_reader_that_waits_for_its_task(backend):
    async with filled(backend) as (node, events):
        await anext(events)
        async with backend.tasks() as tasks:
            tasks.start(lambda: node.drain(PATIENCE))
        assert node._is_drained


@every_backend
async def test_a_drain_stops_waiting_for_a_reader_that_begins_to_wait_for_its_task(backend):
    async def drain():
        results.append(await node.drain(PATIENCE))

    results = []
    async with filled(backend) as (node, events), backend.tasks() as tasks:
        await anext(events)
        tasks.start(drain)
        await until(lambda: node._is_draining)
    assert results == [True]


@every_backend
async def test_a_reader_that_hangs_makes_the_drain_time_out_and_is_logged(backend, caplog):
    async with filled(backend) as (node, events), backend.tasks() as tasks:
        cancel = tasks.start(lambda: by_loop(events, lambda _: backend.sleep_forever()))
        assert not await node.drain(0.03)
        assert "4 one-way messages are still with the readers" in caplog.text
        cancel()


@every_backend
async def test_a_drain_goes_on_by_itself_once_the_reader_is_done(backend):
    async def store(_):
        has_begun.set()
        await may_store.wait()

    has_begun, may_store = backend.Event(), backend.Event()
    async with filled(backend) as (node, events), backend.tasks() as tasks:
        cancel = tasks.start(lambda: by_loop(events, store))
        await has_begun.wait()
        assert not await node.drain(0.01, cancel=False)
        assert not node._is_drained
        may_store.set()
        await until(lambda: node._is_drained)
        cancel()


@every_backend
async def test_a_cancelled_close_still_waits_for_the_reader(backend):
    async def store(payloads):
        await running().sleep(0.008)
        stored.extend(payloads)

    stored = []
    async with filled(backend) as (node, events), backend.tasks() as tasks:
        node._drain_timeout = PATIENCE
        tasks.start(lambda: by_loop(events, store))
        cancel = tasks.start(node.aclose)
        await until(lambda: stored)
        cancel()
        await until(lambda: node._is_closed)
        assert stored == SENT


@every_backend
@pytest.mark.parametrize("is_lasting", [True, False])
async def test_a_new_reader_has_a_constant_cost_and_ended_ones_are_forgotten(backend, is_lasting):
    count, checks, started, may_end = 200, [], [], backend.Event()

    async def work():
        started.append(events._task_reader())
        if is_lasting:
            await may_end.wait()

    async with filled(backend) as (_, events), backend.tasks() as tasks:
        has_ended = events._has_ended
        events._has_ended = lambda task: checks.append(task) or has_ended(task)
        for _ in range(count):
            tasks.start(work)
        await until(lambda: len(started) == count)
        assert len(checks) <= 2 * count
        assert len(events._readers) == (count if is_lasting else 1)
        may_end.set()
