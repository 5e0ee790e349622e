"""With ``shared=True``, each partition has one reader among the processes of a name."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

import ztransport as zt
import ztransport.sync
from tests.support import broker_parts, roles
from tests.support.addresses import own_loopback
from tests.support.waiting import HANG_SECONDS, until
from ztransport.pubsub import publish, subscribe, sync
from ztransport.testing import crash
from ztransport.topics import Topics

both_routes = pytest.mark.parametrize("is_direct", [True, False])


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Leave no timer that could stand in for a handover that has failed."""
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    monkeypatch.setattr("ztransport.pubsub._merge._SILENCE_SECONDS", 3_600)
    monkeypatch.setattr("ztransport.pubsub._merge._LEAVING_SECONDS", 3_600)
    monkeypatch.setattr("ztransport.pubsub._replica_reader._PATIENCE_SECONDS", 3_600)
    monkeypatch.setattr("ztransport.topics._log.seats.SEAT_SECONDS", 3_600)


class Shop:
    """A broker with the topic ``jobs``, whose replicas all have the node id ``billing``."""

    def __init__(self, broker, address, peer):
        self.broker, self.address, self.peer = broker, address, peer

    async def fill(self, count, *partitions):
        for partition in partitions:
            route = {"partition": b"%d" % partition}
            await roles.publish(self.peer, b"jobs", [b"job"] * count, **route)

    @asynccontextmanager
    async def replica(self, shared=True, **options):
        async with (
            roles.client(self.address, "billing") as peer,
            subscribe(peer, "jobs", shared=shared, **options) as jobs,
        ):
            jobs.node = peer._dialler()
            yield jobs

    async def seats(self):
        """Return the number of replicas in each partition, or `None` where the name is unknown."""
        rows = await roles.listing(self.peer, b"jobs")
        return [next((len(one["replicas"]) for one in row["subscribers"]), None) for row in rows]

    async def wait_for_seats(self, *counts):
        while await self.seats() != list(counts):  # noqa: ASYNC110
            await trio.sleep(0.002)


@asynccontextmanager
async def open_shop(partitions=2, is_direct=True):
    async with AsyncExitStack() as stack:
        broker = await stack.enter_async_context(roles.broker(Topics(None, partitions=partitions)))
        address = broker.node.address
        if not is_direct:
            gateway = roles.gateway(address, partitions=partitions)
            address = (await stack.enter_async_context(gateway)).node.address
        yield Shop(broker, address, await stack.enter_async_context(roles.client(address, "shop")))


async def process(jobs, count):
    """Read and acknowledge messages, and return their partitions and offsets."""
    places = []
    for _ in range(count):
        job = await anext(jobs)
        places.append((job.partition, job.offset))
        jobs.acknowledge(job)
    return places


async def assert_nothing_comes(jobs):
    with trio.move_on_after(0.03):
        pytest.fail(f"got {await anext(jobs)}")


@both_routes
async def test_replicas_divide_the_partitions_and_the_older_keeps_the_first(is_direct, caplog):
    async with open_shop(4, is_direct) as shop:
        await shop.fill(2, 0, 1, 2, 3)
        async with shop.replica() as old, shop.replica(on_gap=pytest.fail) as new:
            assert sorted(await process(new, 4)) == [(1, 0), (1, 1), (3, 0), (3, 1)]
            assert sorted(await process(old, 4)) == [(0, 0), (0, 1), (2, 0), (2, 1)]
            await assert_nothing_comes(old)
        assert await roles.lags(shop.broker) == {"billing": 0}
        assert await shop.seats() == [0] * 4
    assert not caplog.records


@both_routes
async def test_a_partition_moves_after_its_job_and_returns_without_a_repeat_or_a_gap(is_direct):
    async with open_shop(2, is_direct) as shop, shop.replica(on_gap=pytest.fail) as old:
        await shop.fill(5, 1)
        assert (await anext(old)).offset == 0
        async with shop.replica(on_gap=pytest.fail) as new:
            await assert_nothing_comes(new)
            old.acknowledge()
            assert await process(new, 2) == [(1, 1), (1, 2)]
            await assert_nothing_comes(old)
            assert (await anext(new)).offset == 3  # It is left unacknowledged.
        assert await process(old, 2) == [(1, 3), (1, 4)]


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_partition_moves_only_with_its_last_acknowledgement(is_batch):
    async with open_shop() as shop, shop.replica(hold=not is_batch) as old:
        await shop.fill(2, 1)
        await shop.peer.request("epoch", b"")
        held = await anext(old.batches()) if is_batch else [await anext(old), await anext(old)]
        async with shop.replica() as new:
            await shop.fill(1, 1)
            for job in held[1:]:
                old.acknowledge(job)
            await assert_nothing_comes(new)
            old.acknowledge(held[0])
            assert await process(new, 1) == [(1, len(held))]


async def test_a_callback_of_asyncio_can_give_the_last_acknowledgement():
    async def read():
        async with shop.replica(hold=True) as old:
            job = await anext(old)
            async with shop.replica() as new:
                await until(lambda: old._merge._moving)
                asyncio.get_running_loop().call_soon(old.acknowledge, job)
                return await asyncio.wait_for(process(new, 1), HANG_SECONDS)

    async with open_shop() as shop:
        await shop.fill(2, 1)
        assert await trio.to_thread.run_sync(asyncio.run, read()) == [(1, 1)]


async def test_a_program_that_collects_messages_gets_enough_of_a_moving_partition(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._replica_reader._PATIENCE_SECONDS", 0.01)
    async with open_shop() as shop, shop.replica(hold=True) as old:
        await shop.fill(5, 1)
        held = [await anext(old)]
        async with shop.replica() as new:
            await until(lambda: old._merge._moving)
            held += [await anext(old), await anext(old)]
            assert old._merge.readers[1]._patience == 0.02
            old.acknowledge(*held)
            assert await process(new, 2) == [(1, 3), (1, 4)]


async def test_a_busy_replica_replaces_a_broken_stream_and_keeps_its_partition():
    async with open_shop(1) as shop, shop.replica() as old, shop.replica() as new:
        await shop.fill(2, 0)
        await anext(old)
        broker_parts.cut_streams(shop.broker)
        former = set(broker_parts.streams(shop.broker))
        await until(lambda: len(set(broker_parts.streams(shop.broker)) - former) == 2)
        await assert_nothing_comes(new)
        old.acknowledge()
        assert await process(old, 1) == [(0, 1)]


@pytest.mark.slow
async def test_the_unacknowledged_messages_of_a_crashed_replica_go_to_another(monkeypatch):
    async with open_shop(1) as shop, shop.replica() as old, shop.replica() as new:
        await shop.fill(2, 0)
        await anext(old)
        monkeypatch.setattr("ztransport.topics._log.seats.SEAT_SECONDS", 0.01)
        crash(old.node)
        assert await process(new, 2) == [(0, 0), (0, 1)]


async def test_prefetched_messages_wait_during_an_outage_and_precede_another_store():
    seen = []
    async with (
        roles.served(address=f"{own_loopback()}:0", drain_timeout=0) as (old, peer),
        AsyncExitStack() as later,
        subscribe(peer, "jobs", shared=True, on_gap=seen.append) as jobs,
    ):
        await roles.publish(peer, b"jobs", [b"old"] * 2)
        await peer.request("epoch", b"")
        crash(old.node)
        await until(lambda: not peer.is_up)
        await assert_nothing_comes(jobs)
        await later.enter_async_context(roles.broker(None, old.node.address))
        await publish(peer, "jobs", b"new")
        while b"new" not in seen:
            seen.append((await anext(jobs)).payload)
            jobs.acknowledge()
    assert seen == [b"old", b"old", None, b"new"]


async def test_a_drain_gives_up_the_idle_partitions_before_its_block_ends():
    async with open_shop(3) as shop, shop.replica() as old, shop.replica() as new:
        await shop.fill(2, 0)
        await anext(old)
        await shop.fill(1, 2)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(old.node.drain, HANG_SECONDS)
            assert await process(new, 1) == [(2, 0)]
            await assert_nothing_comes(new)
            old.acknowledge()
            assert await process(new, 1) == [(0, 1)]
            tasks.cancel_scope.cancel()


async def test_a_draining_blocking_replica_keeps_only_the_partition_of_its_job():
    def work(node):
        with sync.subscribe(node.connect(shop.address), "jobs", shared=True) as jobs:
            may_read.wait(HANG_SECONDS)
            held.append(next(jobs))
            may_finish.wait(HANG_SECONDS)
            jobs.acknowledge()

    def run():
        settings = {"cluster": roles.CLUSTER, "node_id": "billing", "tls": None}
        with ztransport.sync.open_node(None, **settings) as node:
            worker = threading.Thread(target=work, args=[node])
            worker.start()
            may_stop.wait(HANG_SECONDS)
            node.drain(HANG_SECONDS)
            worker.join()

    held, may_read, may_stop, may_finish = [], *(threading.Event() for _ in range(3))
    async with open_shop() as shop, trio.open_nursery() as tasks:
        await shop.fill(2, 0, 1)
        tasks.start_soon(trio.to_thread.run_sync, run)
        await shop.wait_for_seats(1, 1)
        may_read.set()
        await until(lambda: held)
        may_stop.set()
        busy, idle = held[0].partition, 1 - held[0].partition
        await shop.wait_for_seats(busy == 0, busy == 1)
        async with shop.replica() as new:
            assert await process(new, 2) == [(idle, 0), (idle, 1)]
            may_finish.set()
            assert await process(new, 1) == [(busy, 1)]


async def test_a_replica_can_unsubscribe_after_a_drain_has_ended_its_loop():
    async with open_shop() as shop, trio.open_nursery() as tasks, shop.replica() as jobs:
        tasks.start_soon(jobs.node.drain, HANG_SECONDS)
        await shop.wait_for_seats(0, 0)
        await jobs.unsubscribe()
        assert not await roles.lags(shop.broker)


@both_routes
async def test_the_name_goes_with_the_last_replica_that_unsubscribes(is_direct):
    async with open_shop(3, is_direct) as shop, AsyncExitStack() as stack:
        first, *others = [await stack.enter_async_context(shop.replica()) for _ in range(4)]
        await shop.fill(2, 0)
        await anext(first)
        former = set(broker_parts.streams(shop.broker))
        broker_parts.cut_streams(shop.broker)
        await until(lambda: len(set(broker_parts.streams(shop.broker)) - former) == 12)
        first.acknowledge()
        await first.unsubscribe()
        assert await process(others[0], 1) == [(0, 1)]
        async with trio.open_nursery() as tasks:
            for jobs in others:
                tasks.start_soon(jobs.unsubscribe)
        assert not await roles.lags(shop.broker)


async def test_a_subscribe_that_raises_gives_its_seats_up():
    async with open_shop() as shop:
        with (
            pytest.MonkeyPatch.context() as patch,
            pytest.RaisesGroup(KeyError, allow_unwrapped=True),
        ):
            patch.setattr("ztransport.pubsub._source.Source.raise_losses", lambda _: {}[0])
            async with shop.replica():
                pass
        assert await shop.seats() == [0, 0]


async def test_only_the_first_replica_chooses_the_start():
    async with open_shop() as shop:
        await shop.fill(1, 1)
        async with shop.replica(start="latest"):
            await shop.fill(1, 1)
            async with shop.replica(start="latest") as new:
                assert await process(new, 1) == [(1, 1)]


@pytest.mark.slow
@both_routes
@pytest.mark.parametrize("is_shared_ahead", [False, True])
async def test_a_process_that_does_not_share_and_the_replicas_each_get_everything(
    is_direct, is_shared_ahead
):
    async def read_as_replicas():
        async with shop.replica(on_gap=pytest.fail) as second:
            assert await process(second, 1) == [(1, 0)]
        assert sorted(await process(first, 3)) == [(0, 0), (0, 1), (1, 1)]

    async def read_alone():
        assert sorted(await process(alone, 4)) == [(0, 0), (0, 1), (1, 0), (1, 1)]

    async with (
        open_shop(2, is_direct) as shop,
        shop.replica(shared=False, on_gap=pytest.fail) as alone,
        shop.replica(on_gap=pytest.fail) as first,
    ):
        await shop.fill(2, 0, 1)
        await (read_as_replicas if is_shared_ahead else read_alone)()
        await trio.sleep(0.25)  # The acknowledgements take up to 200 ms.
        await broker_parts.expire(shop.broker)
        broker_parts.cut_streams(shop.broker)
        await (read_alone if is_shared_ahead else read_as_replicas)()


@pytest.mark.parametrize("is_shared_first", [False, True])
async def test_a_deploy_that_adds_or_removes_sharing_continues_at_the_offset(is_shared_first):
    async with open_shop(1) as shop, AsyncExitStack() as old_pod:
        old = await old_pod.enter_async_context(shop.replica(shared=is_shared_first))
        await shop.fill(4, 0)
        await process(old, 1)
        await old_pod.aclose()
        async with shop.replica(shared=not is_shared_first) as new:
            assert await process(new, 2) == [(0, 1), (0, 2)]
        async with shop.replica(shared=is_shared_first) as rolled_back:
            assert await process(rolled_back, 1) == [(0, 3)]


async def test_a_broker_that_gives_no_role_is_refused(monkeypatch):
    monkeypatch.setattr("ztransport._broker.wire.claim_of", lambda _: None)  # As in 0.17.0.
    async with roles.served() as (_, peer):
        with pytest.raises(zt.NotSupported, match="upgrade the brokers"):
            async with subscribe(peer, "jobs", shared=True):
                pass


@pytest.mark.parametrize(
    "options", [{"durable": False}, {"position": bytes(16)}, {"position": b""}]
)
async def test_a_view_or_a_position_cannot_be_shared(options):
    async with roles.served() as (_, peer):
        with pytest.raises(zt.ConfigurationError, match="shared=True"):
            async with subscribe(peer, "jobs", shared=True, **options):
                pass
