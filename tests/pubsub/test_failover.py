"""What `publish` and `subscribe` promise when a gateway of their group fails."""

from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.pubsub import publish, subscribe
from ztransport.pubsub._lanes.groups import _lanes
from ztransport.topics import Topics

SETTINGS = {"cluster": roles.CLUSTER, "node_id": "shop", "tls": None, "drain_timeout": 0}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)


@asynccontextmanager
async def deployed():
    """Yield a broker, a group of two gateways, and the links before and behind each gateway."""
    async with (
        roles.broker(Topics(None), drain_timeout=0) as broker,
        linked(broker.node.address) as back_one,
        linked(broker.node.address) as back_two,
        roles.gateway(back_one.address, drain_timeout=0) as one,
        roles.gateway(back_two.address, drain_timeout=0) as two,
        linked(one.node.address) as front_one,
        linked(two.node.address) as front_two,
        zt.open_node(None, **SETTINGS) as node,
        zt.open_group(node, [front_one.address, front_two.address]) as group,
    ):
        await until(lambda: len(group.peers) == 2 and not (one.brokers.away or two.brokers.away))
        hops = [(one, front_one, back_one), (two, front_two, back_two)]
        yield broker, group, hops


def lose_the_first_reply(broker):
    """Queue each message, and return the list that holds back the reply to the first."""

    def queue(message):
        reply = broker_parts.serve_publish(broker, message)
        return reply if held else held.append(message.defer())

    held = []
    broker.node.handle("publish", queue)
    return held


def queued(broker):
    return broker.topics.partition(b"jobs", {}).read(0, 99)


@pytest.mark.parametrize("fault", ["client's link", "broker's link", "stop"])
async def test_a_publish_with_an_unknown_outcome_is_not_repeated_at_another_gateway(fault):
    async def fail():
        await until(lambda: held)
        for gateway, front, back in hops:
            if any(peer._running_requests for peer in gateway.brokers.peers.values()):
                if fault == "stop":
                    await gateway.node.aclose()
                else:
                    (front if fault == "client's link" else back).cut()

    async with deployed() as (broker, group, hops), trio.open_nursery() as nursery:
        held = lose_the_first_reply(broker)
        nursery.start_soon(fail)
        with pytest.raises((zt.ConnectionLost, zt.ShuttingDown)) as caught:
            await publish(group, "jobs", b"once")
        assert not caught.value.retry_safe
        await publish(group, "jobs", b"next")
        assert queued(broker) == [b"once", b"next"]


@pytest.mark.slow
async def test_a_publish_without_a_reply_is_not_hedged_at_another_gateway():
    async with deployed() as (broker, group, _):
        lose_the_first_reply(broker)
        with pytest.raises(zt.DeadlineExceeded):
            await publish(group, "jobs", b"once", timeout=0.3)
        assert sum(one.calls for one in group.statistics().values()) == 1
        assert queued(broker) in ([b"once"], [])


@pytest.mark.parametrize("failing", [0, 1])
@pytest.mark.parametrize("fault", ["client's link", "broker's link", "stop"])
async def test_a_publish_that_was_not_queued_moves_to_another_gateway(fault, failing):
    async with deployed() as (broker, group, hops):
        gateway, front, back = hops[failing]
        if fault == "stop":
            await gateway.node.drain(30)
        else:
            (front if fault == "client's link" else back).cut()
            await until(lambda: len(group.peers) == 1 or gateway.brokers.away)
        messages = [b"%d" % number for number in range(6)]
        assert [await publish(group, "jobs", one) for one in messages] == list(range(6))
        assert queued(broker) == messages


@pytest.mark.parametrize("partition", [0, "all"])
@pytest.mark.parametrize("side", ["client's link", "broker's link"])
async def test_a_subscriber_fails_over_without_a_duplicate_a_loss_or_a_gap(side, partition):
    async with (
        deployed() as (broker, group, hops),
        subscribe(group, "jobs", partition=partition, on_gap=pytest.fail) as jobs,
    ):
        queue = broker.topics.partition(b"jobs", {})
        queue.append([b"0", b"1", b"2"])
        got = await roles.take(jobs, 2)
        await until(lambda: sum(hop[0].relays_count for hop in hops) == 1)
        _, front, back = next(hop for hop in hops if hop[0].relays_count)
        (front if side == "client's link" else back).cut()
        await until(lambda: queue.absent_count)
        with queue.subscribe() as other:
            queue.append([b"3"])
            queue.acknowledge(other, queue.end)
        queue.append([b"4"])
        got += await roles.take(jobs, 3)
        assert [one[:2] for one in got] == [(b"%d" % number, number) for number in range(5)]
        assert (queue.subscribers_count, queue.absent_count) == (1, 0)


async def test_a_gateway_acknowledges_only_what_its_broker_has_queued():
    async with deployed() as (broker, group, hops):
        _, front, back = hops[0]
        stream = await group.peers[front.address].open_stream("publish", b"jobs")
        await stream.send(b"queued")
        await stream.acknowledged(1)
        back.stall()
        await stream.send(b"lost")
        for _ in range(20):
            await publish(group.peers[hops[1][1].address], "other", b"")
        back.cut()
        with pytest.raises(zt.ConnectionLost):
            await stream.acknowledged(2)
        assert (stream.acknowledged_count, queued(broker)) == (1, [b"queued"])


@pytest.mark.parametrize("messages", [[], [b"queued"]])
async def test_a_stream_that_a_stopping_gateway_has_forwarded_is_not_retry_safe(messages):
    async with deployed() as (broker, group, hops):
        gateway, front, _ = hops[0]
        stream = await group.peers[front.address].open_stream("publish", b"jobs")
        await stream.send_many(messages)
        await until(
            lambda: gateway.relays_count and list(broker.topics) and queued(broker) == messages
        )
        gateway.stop_relays()
        with pytest.raises(zt.ShuttingDown) as caught:
            await anext(stream)
        assert not caught.value.retry_safe


def mark_as_hanging(group, address):
    """Leave the lane as a timeout does while a handler stalls, and return its paths."""
    paths = _lanes[group].by_broker[0].paths
    paths.stalled(group._pool.replicas[address], passes_probes=True)
    return paths


async def test_a_late_reply_shows_that_a_gateway_does_not_hang():
    async with deployed() as (broker, group, _):
        held = lose_the_first_reply(broker)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish, group, "jobs", b"")
            await until(lambda: held)
            (used,) = [name for name, one in group.statistics().items() if one.calls_in_flight]
            paths = mark_as_hanging(group, used)
            held[0].send(bytes(8))
        assert not paths.hanging


async def test_a_hanging_gateway_that_reconnects_while_the_publisher_is_idle_is_used_again():
    async with deployed() as (_, group, hops):
        front = hops[0][1]
        replica = group._pool.replicas[front.address]
        while not replica.calls:
            await publish(group, "jobs", b"")
        mark_as_hanging(group, front.address)
        front.cut()
        await until(lambda: not replica.is_connected)
        front.restore()
        await until(lambda: replica.is_connected)
        before = replica.calls
        while replica.calls == before:
            await publish(group, "jobs", b"")


async def test_the_log_names_a_gateway_that_has_lost_its_broker(caplog):
    async with deployed() as (_, group, hops):
        gateway, front, back = hops[0]
        back.cut()
        await until(lambda: gateway.brokers.away)
        while f"away from {front.address}: the broker is silent" not in caplog.text:
            await publish(group, "jobs", b"")
