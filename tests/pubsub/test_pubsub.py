"""The broker's client, against real brokers and gateways."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
import trio

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.addresses import own_loopback
from tests.support.waiting import until
from ztransport.broker import open_broker
from ztransport.gateway import open_gateway
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

FIVE = [b"%d" % number for number in range(5)]
SETTINGS = {"cluster": roles.CLUSTER, "node_id": "server", "tls": None, "drain_timeout": 0}
both_routes = pytest.mark.parametrize("is_direct", [True, False])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)


@asynccontextmanager
async def served(is_direct, topics=None, **settings):
    async with (
        roles.broker(topics, **settings) as broker,
        roles.gateway(broker.node.address, partitions=broker.topics.partitions) as gateway,
        roles.client((broker if is_direct else gateway).node.address) as peer,
    ):
        yield broker.topics.partition(b"jobs", {}), peer


async def take(subscriber, count):
    return [delivery[:2] for delivery in await roles.take(subscriber, count)]


def numbered(messages, start=0):
    return [(message, offset) for offset, message in enumerate(messages, start)]


@both_routes
async def test_messages_arrive_with_their_offsets_in_their_partition(is_direct):
    async with served(is_direct, Topics(None, partitions=4)) as (_, peer):
        assert [await publish(peer, "jobs", one, key="b") for one in FIVE] == [0, 1, 2, 3, 4]
        async with subscribe(peer, "jobs", partition=1) as jobs:
            assert await take(jobs, 5) == numbered(FIVE)


@both_routes
@pytest.mark.parametrize("ending", ["left", "acknowledged", "raised", "unsubscribed"])
async def test_a_subscriber_keeps_its_place_unless_it_unsubscribes(is_direct, ending):
    async with served(is_direct) as (partition, peer):
        with partition.subscribe() as other:
            with suppress(KeyError):
                async with subscribe(peer, "jobs") as jobs:
                    partition.append(FIVE)
                    partition.acknowledge(other, 5)
                    await take(jobs, 2)
                    if ending == "acknowledged":
                        jobs.acknowledge()
                    if ending == "raised":
                        raise KeyError
                    if ending == "unsubscribed":
                        await jobs.unsubscribe()
                        assert [job async for job in jobs] == []
            partition.append([b"new"])
            async with subscribe(peer, "jobs") as jobs:
                expected = {"left": 1, "acknowledged": 2, "raised": 1, "unsubscribed": 5}[ending]
                assert (await anext(jobs)).offset == expected


@pytest.mark.parametrize("partitions", [1, 2])
@pytest.mark.parametrize("ending", ["left", "acknowledged", "raised", "unsubscribed"])
async def test_only_a_block_that_ends_normally_with_an_open_message_logs_that(
    ending, partitions, caplog
):
    async with roles.served(Topics(None, partitions=partitions)) as (_, peer):
        await publish(peer, "jobs", b"")
        with suppress(KeyError):
            async with subscribe(peer, "jobs") as jobs:
                await anext(jobs)
                if ending == "acknowledged":
                    jobs.acknowledge()
                elif ending == "raised":
                    raise KeyError
                elif ending == "unsubscribed":
                    await jobs.unsubscribe()
    logged = [one.message for one in caplog.records if one.name == "ztransport.pubsub"]
    is_logged = ["offset 0 of 'jobs'" in one and "acknowledge()" in one for one in logged]
    assert is_logged == [True] * (ending == "left")


@both_routes
async def test_unsubscribing_consumes_no_unacknowledged_message(is_direct):
    async with served(is_direct) as (partition, peer):
        partition.append(FIVE)
        async with subscribe(peer, "jobs") as jobs:
            await take(jobs, 3)
            await jobs.unsubscribe()
        async with subscribe(peer, "jobs") as jobs:
            assert await take(jobs, 3) == numbered(FIVE)[2:]


@pytest.mark.slow
async def test_a_subscriber_gets_each_message_once_through_a_gateway_restart():
    gaps = []
    async with roles.broker() as broker, trio.open_nursery() as nursery:
        partition = broker.topics.partition(b"jobs", {})

        async def gateways(task_status):
            async with roles.gateway(broker.node.address) as first:
                task_status.started(first.node.address)
                await until(lambda: partition.end == 5 and is_reading)
            async with open_gateway(first.node.address, brokers=[broker.node.address], **SETTINGS):
                await trio.sleep_forever()

        is_reading = False
        async with (
            roles.client(await nursery.start(gateways)) as peer,
            subscribe(peer, "jobs", on_gap=gaps.append) as jobs,
        ):
            partition.append(FIVE)
            got, is_reading = await take(jobs, 2), True
            await until(lambda: partition.absent_count)
            assert await publish(peer, "jobs", b"new") == 5
            assert got + await take(jobs, 4) == numbered([*FIVE, b"new"])
        nursery.cancel_scope.cancel()
    assert gaps == []


@pytest.mark.slow
async def test_a_lagging_subscriber_finishes_its_backlog_and_holds_a_place_at_the_new_broker():
    gaps = []
    async with trio.open_nursery() as nursery:
        stop, topics = trio.Event(), Topics(None)

        async def brokers(task_status):
            async with roles.broker(address=f"{own_loopback()}:0", drain_timeout=0) as first:
                task_status.started(first.node.address)
                await stop.wait()
            async with open_broker(first.node.address, topics=topics, **SETTINGS):
                await trio.sleep_forever()

        async with (
            roles.client(await nursery.start(brokers)) as peer,
            subscribe(peer, "jobs", on_gap=gaps.append) as jobs,
        ):
            await roles.publish(peer, b"jobs", FIVE)
            await peer.request("epoch", b"")
            stop.set()
            await until(lambda: not peer.is_up)
            assert await publish(peer, "jobs", b"new") == 0
            assert await take(jobs, 5) == numbered(FIVE)
            await until(lambda: topics.partition(b"jobs", {}).subscribers_count)
            assert gaps == []
            assert (await take(jobs, 1), gaps) == ([(b"new", 0)], [None])
        nursery.cancel_scope.cancel()


async def test_a_stored_position_shows_how_many_messages_a_full_queue_has_dropped(caplog):
    gaps = []

    async def on_gap(missed):
        gaps.append(missed)

    async with served(True, Topics(None, queue_messages_max=5), subscriber_hold=0) as (
        partition,
        peer,
    ):
        with partition.subscribe() as other:
            partition.append(FIVE)
            partition.acknowledge(other, 5)
            async with subscribe(peer, "jobs", position=bytes(16)) as jobs:
                position = (await anext(jobs)).position
            await until(lambda: partition.absent_count)
            partition.append(FIVE)
            await broker_parts.expire(partition)
            async with subscribe(peer, "jobs", position=position, on_gap=on_gap) as jobs:
                assert (gaps, await take(jobs, 1)) == ([4], [(b"0", 5)])
    assert "4 were dropped" in caplog.text


async def test_duplicates_from_a_broker_that_ignores_positions_are_dropped(monkeypatch):
    monkeypatch.setattr("ztransport.broker._requests._position", lambda *_, **__: None)
    async with served(True) as (partition, peer):
        partition.append(FIVE)
        position = (3).to_bytes(8, "little") + await peer.request("epoch", b"")
        async with subscribe(peer, "jobs", position=position) as jobs:
            assert await take(jobs, 2) == numbered(FIVE)[3:]


@pytest.mark.parametrize(
    ("error", "attempts"),
    [
        (zt.Overloaded("full"), 3),
        (zt.ShuttingDown("stopping"), 3),
        (zt.ConnectFailed("unreachable"), 3),
        (zt.ConnectionLost("broken", "unknown"), 1),
        (zt.Rejected(1, "invalid"), 1),
    ],
)
async def test_publishing_is_retried_only_if_that_is_safe_and_can_help(error, attempts):
    calls = []

    def fail_twice(message):
        calls.append(message.payload)
        if len(calls) < 3:
            raise error
        return bytes(8)

    async with roles.served() as (broker, peer):
        broker.node.handle("publish", fail_twice)
        with suppress(type(error)):
            await publish(peer, "jobs", b"m", timeout=None)
    assert calls == [b"m"] * attempts


@pytest.mark.slow
async def test_publishing_to_a_full_queue_raises_the_last_error_at_its_timeout():
    async with served(True, Topics(None, queue_messages_max=1)) as (_, peer):
        await publish(peer, "jobs", b"m")
        with pytest.raises((zt.Overloaded, zt.DeadlineExceeded)):
            await publish(peer, "jobs", b"m", timeout=0.3)


async def test_invalid_arguments_and_a_closed_peer_are_raised_and_not_retried():
    async with served(True) as (_, peer):
        for kind, topic, options in (
            (zt.Rejected, "", {}),
            (zt.Rejected, "jobs", {"partition": 1}),
            (zt.ConfigurationError, "jobs", {"position": b"3"}),
        ):
            with pytest.raises(kind):
                async with subscribe(peer, topic, **options):
                    pass
        async with subscribe(peer, "jobs") as jobs:
            await peer.aclose()
            with pytest.raises(zt.Closed):
                await anext(jobs)
        with pytest.raises(zt.Closed):
            await publish(peer, "jobs", b"m", timeout=None)


@pytest.mark.slow
async def test_under_asyncio_a_subscriber_resumes_after_a_cut_and_survives_a_cancelled_read():
    async def main(address):
        async with (
            roles.client(address, stream_window_count=64) as peer,
            subscribe(peer, "jobs") as jobs,
        ):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(jobs), 0.01)
            for _ in range(100):
                await publish(peer, "jobs", b"m")
            token.run_sync_soon(broker_parts.cut_streams, broker)
            await until(lambda: partition.absent_count)
            assert await take(jobs, 100) == numbered([b"m"] * 100)
            await jobs.unsubscribe()

    token = trio.lowlevel.current_trio_token()
    async with roles.broker() as broker:
        partition = broker.topics.partition(b"jobs", {})
        await trio.to_thread.run_sync(asyncio.run, main(broker.node.address))
        assert partition.absent_count == 0
