"""A running subscriber raises when it loses messages or cannot read a partition, and only then."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.addresses import own_loopback
from tests.support.waiting import until
from ztransport.gateway import open_gateway
from ztransport.pubsub import publish, subscribe
from ztransport.pubsub._retries import RetryBudget
from ztransport.testing import crash
from ztransport.topics import Topics

both_routes = pytest.mark.parametrize("is_direct", [True, False])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    monkeypatch.setattr("ztransport.gateway._server.REDIAL_SECONDS", 0.02)


class Site:
    """A broker of three partitions that can be restarted, and a client's peer for it."""

    def __init__(self, nursery):
        self._nursery, self.address = nursery, f"{own_loopback()}:0"

    async def start(self):
        await self._nursery.start(self._serve)

    async def _serve(self, task_status):
        self._stop, self._stopped = trio.Event(), trio.Event()
        opening = roles.broker(Topics(None, partitions=3), self.address, drain_timeout=0.2)
        async with opening as self.broker:
            self.address = self.broker.node.address
            task_status.started()
            await self._stop.wait()
        self._stopped.set()

    async def restart(self, *, is_crash=False):
        if is_crash:
            crash(self.broker.node)
        self._stop.set()
        await self._stopped.wait()
        await self.start()

    def queue(self, payload, count=1):
        for number in range(3):
            partition = self.broker.topics.partition(b"jobs", {"partition": b"%d" % number})
            partition.append([payload] * count)


@asynccontextmanager
async def served(is_direct=True):
    async with trio.open_nursery() as nursery:
        await (site := Site(nursery)).start()
        async with (
            roles.gateway(site.address, partitions=3, drain_timeout=0) as gateway,
            roles.client(
                site.address if is_direct else gateway.node.address, stream_window_count=64
            ) as peer,
        ):
            yield site, peer
        nursery.cancel_scope.cancel()


async def read_until(jobs, last):
    """Return the payloads and the codes of the errors, until each partition has sent ``last``."""
    seen = []
    while seen.count(last) < 3:
        try:
            seen.append((await anext(jobs)).payload)
            jobs.acknowledge()
        except zt.Rejected as error:
            seen.append(error.code)
    return seen


@pytest.mark.slow
@both_routes
@pytest.mark.parametrize(("is_crash", "errors"), [(True, [2]), (False, [])])
async def test_a_crash_raises_once_and_a_clean_restart_never(is_direct, is_crash, errors):
    async with served(is_direct) as (site, peer), subscribe(peer, "jobs") as jobs:
        for _ in range(2):
            await site.restart(is_crash=is_crash)
            site.queue(b"new")
            assert await read_until(jobs, b"new") == [*errors, *[b"new"] * 3]


@pytest.mark.slow
@pytest.mark.parametrize(("backlog", "errors"), [(0, 0), (100, 1)])
async def test_a_restart_of_gateway_and_broker_together_raises_only_with_a_backlog(backlog, errors):
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        await (site := Site(nursery)).start()
        settings = {"cluster": roles.CLUSTER, "node_id": "g", "tls": None, "drain_timeout": 0}
        gateway = partial(open_gateway, brokers=[site.address], partitions=3, **settings)
        address, stopping = f"{own_loopback()}:0", trio.Event()

        async def gateways(task_status):
            async with gateway(address) as first:
                task_status.started(first.node.address)
                await stopping.wait()
            await site.restart()
            site.queue(b"new")
            async with gateway(first.node.address):
                await trio.sleep_forever()

        site.queue(b"old", backlog)
        client = roles.client(await nursery.start(gateways), stream_window_count=64)
        peer = await stack.enter_async_context(client)
        jobs = await stack.enter_async_context(subscribe(peer, "jobs"))
        await peer.request("epoch", b"")
        stopping.set()
        await until(lambda: not peer.is_up)
        assert (await read_until(jobs, b"new")).count(2) == errors
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_on_gap_replaces_the_error_of_a_crash():
    gaps = []
    async with served() as (site, peer), subscribe(peer, "jobs", on_gap=gaps.append) as jobs:
        await site.restart(is_crash=True)
        site.queue(b"new")
        assert (await read_until(jobs, b"new"), gaps) == ([b"new"] * 3, [None] * 3)


@pytest.mark.slow
async def test_a_subscriber_that_is_busy_through_two_restarts_skips_neither_broker():
    async with served() as (site, peer), subscribe(peer, "jobs") as jobs:
        site.queue(b"first", 2)
        await site.restart()
        site.queue(b"second")
        await anext(jobs)
        await until(lambda: all(queue.subscribers_count for queue in site.broker.topics))
        await trio.testing.wait_all_tasks_blocked()  # The broker has sent what it has.
        await peer.request("epoch", b"")
        await site.restart(is_crash=True)
        site.queue(b"third")
        jobs.acknowledge()
        seen = await read_until(jobs, b"third")
    assert [seen.count(event) for event in (b"first", b"second", 2)] == [5, 3, 1]
    assert seen.index(2) < seen.index(b"third")


@pytest.mark.slow
async def test_a_message_of_the_old_broker_acknowledges_none_of_the_new():
    async with served() as (site, peer):
        async with subscribe(peer, "jobs", partition=0, hold=True) as jobs:
            site.queue(b"old")
            old = await anext(jobs)
            await site.restart()
            site.queue(b"new")
            assert (await anext(jobs)).offset == old.offset
            jobs.acknowledge(old)
        async with subscribe(peer, "jobs", partition=0) as jobs:
            assert (await anext(jobs)).payload == b"new"


@pytest.mark.parametrize("limit", ["relays_max", "subscribers", "streams_max"])
async def test_a_limit_that_refuses_one_partition_of_a_new_subscription_is_raised(limit):
    topics = Topics(None, partitions=17, subscriptions_max=1 if limit == "subscribers" else 9)
    settings = {"relays_max": 17} if limit == "relays_max" else {}
    limits = zt.Limits(streams_max=16 if limit == "streams_max" else 99)
    async with (
        roles.served(topics) as (broker, direct),
        roles.gateway(broker.node.address, partitions=17, limits=limits, **settings) as gateway,
        roles.client(gateway.node.address, "other") as other,
        roles.client(gateway.node.address, "late") as peer,
        subscribe(other if limit == "relays_max" else direct, "jobs", partition=16),
    ):
        with pytest.raises((zt.Overloaded, zt.LimitExceeded), match=limit):
            async with subscribe(peer, "jobs") as jobs:
                await anext(jobs)


def test_a_full_partition_gets_one_retry_in_20_ms_and_two_more_for_each_success():
    budget = RetryBudget()
    assert [budget.admits(time) for time in (1, 1, 1.019, 1.021)] == [True, False, False, True]
    budget.note_success()
    assert [budget.admits(1.021) for _ in range(3)] == [True, True, False]


@pytest.mark.slow
async def test_many_publishes_at_a_full_partition_are_not_all_sent_again_and_again():
    def count(message):
        attempts.append(trio.current_time())
        return broker_parts.serve_publish(broker, message)

    attempts = []
    async with roles.served(Topics(None, queue_messages_max=1), drain_timeout=0) as (broker, peer):
        broker.node.handle("publish", count)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(publish, peer, "jobs", b"")
            await until(lambda: len(attempts) >= 210)
            assert len(attempts) <= 201 + (trio.current_time() - began) / 0.02
            async with subscribe(peer, "jobs") as jobs:
                assert (await roles.take(jobs, 5))[-1].offset == 4
            nursery.cancel_scope.cancel()
