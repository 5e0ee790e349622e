"""A gateway keeps serving a client's other partitions while one of its brokers is frozen."""

from contextlib import asynccontextmanager
from unittest import mock

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.links import linked
from tests.support.waiting import block_until, until
from ztransport._broker import overflow, servers
from ztransport.pubsub import publish
from ztransport.topics import Topics

WINDOW, WAITING_MAX = 1_024, 64
ODD = {"topic": b"jobs", "partition": b"1"}


@asynccontextmanager
async def deployed(**settings):
    """Yield the second of two brokers, the gateway's link to it, the gateway, and a client."""
    patient = zt.Limits(liveness_timeout_ms=3_600_000, write_stall_ms=3_600_000)
    settings = {"limits": patient, "waiting_max": WAITING_MAX, "drain_timeout": 0, **settings}
    async with (
        roles.broker(Topics(partitions=2), drain_timeout=0) as even,
        roles.broker(Topics(partitions=2), drain_timeout=0, limits=patient) as odd,
        linked(odd.node.address) as link,
        roles.gateway(even.node.address, link.address, partitions=2, **settings) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        yield odd, link, gateway, peer


def running(gateway):
    return sum(peer.statistics().requests_running for peer in gateway.node.peers)


def received(gateway):
    return gateway.node.statistics().received.requests.messages


@asynccontextmanager
async def burst(peer, count, size=0):
    """Publish to the second broker during the block, whose exit awaits the results."""

    async def send():
        results.extend(await peer.request_many("publish", [bytes(size)] * count, metadata=ODD))

    results = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        yield results


@pytest.mark.slow
@pytest.mark.parametrize("count", [WINDOW, 3 * WINDOW])
async def test_other_partitions_take_messages_however_many_wait_for_a_frozen_broker(
    count, monkeypatch
):
    monkeypatch.setattr(overflow, "_SILENCE_SECONDS", 0.05)
    async with deployed() as (odd, link, gateway, peer):
        link.stall()
        async with burst(peer, count) as results:
            await until(lambda: received(gateway) == count)
            await until(lambda: running(gateway) <= WINDOW + WAITING_MAX // 2)
            assert await publish(peer, "jobs", b"", partition=0) == 0
            if count > WINDOW:
                with pytest.raises(zt.Overloaded, match="does not respond") as caught:
                    await peer.request("publish", b"", metadata=ODD)
                assert caught.value.retry_safe
            link.restore()
        refused = [one for one in results if isinstance(one, zt.Error)]
        assert len(refused) == max(0, count - WINDOW - WAITING_MAX // 2)
        assert all(one.retry_safe and servers.may_be_from_broker(one) for one in refused)
        assert await publish(peer, "jobs", b"", partition=1) == count - len(refused)
        assert sum(map(len, odd.topics)) == count - len(refused) + 1


@pytest.mark.slow
async def test_a_frozen_broker_may_hold_8_mib_of_a_clients_requests_without_blocking_it():
    async with deployed(waiting_max=8_192) as (_, link, gateway, peer):
        link.stall()
        async with burst(peer, 128, 64 << 10):
            await until(lambda: running(gateway) == 128)
            assert await publish(peer, "jobs", bytes(64 << 10)) == 0
            link.restore()


@pytest.mark.slow
async def test_a_long_burst_waits_for_a_healthy_broker_and_keeps_its_order(monkeypatch):
    monkeypatch.setattr(overflow, "_SILENCE_SECONDS", 3_600)
    async with deployed() as (_, link, gateway, peer):
        link.stall()
        async with burst(peer, 3 * WINDOW) as results:
            await until(lambda: running(gateway) == gateway.node._limits.request_window_count)
            link.restore()
    assert [int.from_bytes(one, "little") for one in results] == list(range(3 * WINDOW))


@pytest.mark.slow
async def test_a_new_request_forwards_the_waiting_ones_without_a_poll(monkeypatch):
    monkeypatch.setattr(overflow, "_POLL_SECONDS", 3_600)
    async with deployed() as (_, link, gateway, peer):
        link.stall()
        async with burst(peer, count := WINDOW + WAITING_MAX) as results:
            await until(lambda: running(gateway) == count)
            link.restore()
            await until(lambda: running(gateway) == WAITING_MAX // 2)
            assert await publish(peer, "jobs", b"", partition=1) == count
    assert [int.from_bytes(one, "little") for one in results] == list(range(count))


@pytest.mark.slow
async def test_the_wide_windows_of_a_few_clients_get_no_other_client_refused(monkeypatch):
    monkeypatch.setattr(overflow, "_SILENCE_SECONDS", 3_600)
    async with (
        deployed(waiting_max=3 * WINDOW) as (_, link, gateway, peer),
        roles.client(gateway.node.address, "other") as other,
    ):
        link.stall()
        async with burst(peer, 3 * WINDOW) as first:
            wide, broker = gateway.node._limits.request_window_count, gateway.brokers.peers[1]
            await until(lambda: broker._running_requests >= wide - overflow._SPARE_COUNT)
            async with burst(other, WINDOW) as second:
                await until(lambda: received(gateway) == wide + WINDOW)
                link.restore()
    assert not any(isinstance(one, zt.Error) for one in first + second)


@pytest.mark.slow
async def test_a_waiting_request_that_is_cancelled_is_never_forwarded(monkeypatch):
    monkeypatch.setattr(overflow, "_SILENCE_SECONDS", 3_600)
    async with deployed() as (odd, link, gateway, peer):
        link.stall()
        async with burst(peer, count := WINDOW + WAITING_MAX):
            await until(lambda: running(gateway) == count)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: peer.request("publish", b"", metadata=ODD))
                await until(lambda: running(gateway) == count + 1)
                nursery.cancel_scope.cancel()
            await until(lambda: running(gateway) == count)
            link.restore()
        assert await publish(peer, "jobs", b"", partition=1) == count
        assert sum(map(len, odd.topics)) == count + 1


@pytest.mark.slow
async def test_requests_that_a_lost_broker_never_got_are_retry_safe(monkeypatch):
    monkeypatch.setattr(overflow, "_SILENCE_SECONDS", 0.05)
    async with deployed() as (_, link, gateway, peer):
        link.stall()
        async with burst(peer, count := 2 * WINDOW) as results:
            await until(lambda: received(gateway) == count)
            link.cut()
            await until(lambda: running(gateway) <= WAITING_MAX)
            link.restore()
    assert not any(one.retry_safe for one in results[:WINDOW])
    assert all(one.retry_safe for one in results[WINDOW + WAITING_MAX :])


async def test_a_broker_is_not_frozen_while_its_bytes_are_unread():
    async def time_out(*_, **__):
        """End the ping as a busy event loop would, before it has read the broker's bytes."""
        broker.node.peers[0].send_nowait("news", b"")
        broker.node.engine.settle()
        block_until(lambda: peer._has_unread_input)
        raise zt.DeadlineExceeded("no reply")

    async with roles.served() as (broker, peer):
        await peer.request("epoch", b"")
        with mock.patch.object(zt.Peer, "request", time_out):
            assert not await overflow._is_frozen(peer)


async def test_a_client_within_the_ordinary_window_is_shed_at_once():
    async with (
        roles.broker(limits=zt.Limits(request_window_count=64)) as broker,
        roles.gateway(*[broker.node.address] * 2, waiting_max=6) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        results = await peer.request_many("epoch", [b""] * WINDOW)
    assert any("pending_calls_max" in str(one) for one in results)


@pytest.mark.parametrize(
    ("brokers", "window", "waiting_max", "expected"),
    [
        (1, 1_024, 8_192, 1_024),
        (2, 1_024, 8_192, 5_248),
        (2, 1_023, 8_192, 1_023),
        (3, 2_048, 100, 2_226),
        (2, 1_024, 1 << 20, 65_536),
    ],
)
async def test_only_a_gateway_with_several_brokers_widens_a_window_that_was_not_lowered(
    brokers, window, waiting_max, expected
):
    settings = {"limits": zt.Limits(request_window_count=window), "waiting_max": waiting_max}
    async with (
        roles.broker() as broker,
        roles.gateway(*[broker.node.address] * brokers, **settings) as gateway,
    ):
        assert gateway.node._limits.request_window_count == expected
