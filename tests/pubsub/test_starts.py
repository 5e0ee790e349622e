"""What a client gets from a broker that keeps a log, directly and through a gateway."""

import json
from contextlib import AsyncExitStack, asynccontextmanager, closing
from datetime import UTC, datetime, timedelta, timezone

import pytest
import trio

import ztransport as zt
import ztransport.sync
from tests.support import roles
from tests.support.addresses import own_loopback
from tests.support.broker_parts import backlog
from tests.support.waiting import HANG_SECONDS, until
from ztransport.pubsub import publish, subscribe, sync
from ztransport.topics import Topics

both_routes = pytest.mark.parametrize("is_direct", [True, False])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)


@asynccontextmanager
async def with_past(is_direct):
    """Yield a peer, once ``billing`` has acknowledged a message in each of two partitions."""
    async with (
        roles.broker(topics := Topics(None, partitions=2, retention=3_600)) as broker,
        roles.gateway(broker.node.address, partitions=2) as gateway,
        roles.client((broker if is_direct else gateway).node.address) as peer,
    ):
        async with subscribe(peer, "jobs", name="billing") as jobs:
            for number in range(2):
                await publish(peer, "jobs", b"old", partition=number)
                jobs.acknowledge(await anext(jobs))
        await until(lambda: not backlog(*topics))
        yield peer


async def read_up_to_new(peer, **options):
    got = []
    async with subscribe(peer, "jobs", **options) as jobs:
        for number in range(2):
            await publish(peer, "jobs", b"new", partition=number)
        while got.count(b"new") < 2:
            got.append((await anext(jobs)).payload)
            jobs.acknowledge()
    return got


def block_up_to_new(address, **options):
    got = []
    with (
        ztransport.sync.open_node(None, cluster=roles.CLUSTER, node_id="web", tls=None) as node,
        ztransport.sync.timeout(HANG_SECONDS),
        sync.subscribe(peer := node.connect(address), "jobs", **options) as jobs,
    ):
        for number in range(2):
            sync.publish(peer, "jobs", b"new", partition=number)
        while got.count(b"new") < 2:
            got.append(next(jobs).payload)
            jobs.acknowledge()
    return got


@both_routes
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize(
    ("options", "old"), [({}, 2), ({"start": "latest"}, 0), ({"durable": False}, 0)]
)
async def test_only_a_new_name_gets_the_past_and_logs_that(
    is_direct, is_blocking, options, old, caplog
):
    async with with_past(is_direct) as peer:
        if is_blocking:
            address = peer.address
            got = await trio.to_thread.run_sync(lambda: block_up_to_new(address, **options))
        else:
            got = await read_up_to_new(peer, **options)
    assert got.count(b"old") == old
    assert caplog.text.count("begins with 2 messages that others have acknowledged") == bool(old)


@both_routes
async def test_a_known_name_skips_nothing_although_it_asks_for_the_latest(is_direct):
    async with with_past(is_direct) as peer:
        async with subscribe(peer, "jobs", start="latest"):
            pass
        await publish(peer, "jobs", b"meanwhile")
        assert sorted(await read_up_to_new(peer, start="latest")) == [b"meanwhile", b"new", b"new"]


@both_routes
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize(
    ("start", "past"),
    [
        ("earliest", [b"old", b"old", b"recent"]),
        (datetime(1960, 1, 1, tzinfo=UTC), [b"old", b"old", b"recent"]),
        ("between", [b"recent"]),
        (datetime(9000, 1, 1, tzinfo=UTC), []),
    ],
)
async def test_a_new_name_or_a_view_starts_where_it_asks(
    is_direct, is_blocking, durable, start, past
):
    async with with_past(is_direct) as peer:
        await trio.sleep(0.005)
        between = datetime.now(timezone(timedelta(hours=-7)))
        await trio.sleep(0.005)
        await publish(peer, "jobs", b"recent")
        options = {"durable": durable, "start": between if start == "between" else start}
        if is_blocking:
            address = peer.address
            got = await trio.to_thread.run_sync(lambda: block_up_to_new(address, **options))
        else:
            got = await read_up_to_new(peer, **options)
    assert sorted(got) == [b"new", b"new", *past]


@pytest.mark.parametrize(
    ("start", "remedy"),
    [("oldest", "earliest"), (17, "datetime"), (datetime(2027, 1, 9), "time zone")],  # noqa: DTZ001
)
async def test_an_invalid_start_is_refused(start, remedy):
    async with roles.served() as (_, peer):
        with pytest.raises(zt.ConfigurationError, match=remedy):
            await read_up_to_new(peer, start=start)


async def test_a_broker_without_the_verbs_refuses_a_start_before_it_creates_the_name():
    async def as_in_0_17_0(_):
        raise zt.NoHandler("no handler for 'topics'").passed_on()

    async with roles.served() as (broker, peer):
        broker.node.handle_stream("topics", as_in_0_17_0)
        with pytest.raises(zt.NotSupported, match="upgrade the brokers"):
            await read_up_to_new(peer, start="earliest")
        assert not await roles.lags(broker)


async def test_a_gateway_routes_the_listing_to_the_broker_of_a_partition():
    async with (
        roles.broker(Topics(None, partitions=2)) as first,
        roles.broker(Topics(None, partitions=2), node_id="second") as second,
        roles.gateway(first.node.address, second.node.address, partitions=2) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        for number, broker in enumerate((first, second)):
            await publish(peer, "jobs", b"", partition=number)
            reply = await peer.request("topics", b"jobs", metadata={"partition": b"%d" % number})
            listing = json.loads(reply)
            assert listing["epoch"] == broker.topics.epoch.hex()
            assert [row["partition"] for row in listing["partitions"]] == [number]


@pytest.mark.slow
async def test_a_running_subscriber_reads_the_partitions_that_a_restart_adds(tmp_path):
    async def start(address, partitions):
        topics = brokers.enter_context(closing(Topics(tmp_path / "store", partitions=partitions)))
        return (await brokers.enter_async_context(roles.broker(topics, address))).node.address

    async def read(address, task_status):
        async with (
            roles.client(address) as peer,
            subscribe(peer, "jobs", on_gap=pytest.fail) as jobs,
        ):
            task_status.started()
            got.extend(await roles.take(jobs, 3))
            jobs.acknowledge()

    async def serve(task_status):
        async with brokers:
            task_status.started(address := await start(f"{own_loopback()}:0", 1))
            await has_subscribed.wait()
        async with brokers, roles.client(await start(address, 3), "shop") as peer:
            for number in range(3):
                await publish(peer, "jobs", b"%d" % number, partition=number)
            await until(lambda: len(got) == 3)

    got, brokers, has_subscribed = [], AsyncExitStack(), trio.Event()
    async with trio.open_nursery() as nursery:
        await nursery.start(read, await nursery.start(serve))
        has_subscribed.set()
    assert sorted(int(job.payload) for job in got) == [0, 1, 2]
