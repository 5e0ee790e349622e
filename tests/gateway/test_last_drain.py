"""Calls that reach a gateway while its broker drains, and so cannot be forwarded."""

from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.addresses import own_loopback
from tests.support.waiting import HANG_SECONDS, until
from ztransport._broker import lane_wire
from ztransport.broker import Broker, open_broker
from ztransport.pubsub import publish
from ztransport.topics import Topics

pytestmark = pytest.mark.slow

SETTINGS = {"cluster": roles.CLUSTER, "node_id": "broker", "tls": None}


@asynccontextmanager
async def draining(*, is_announced=False):
    """Yield a gateway whose broker has sent GOAWAY, a client, and a function to end the drain."""
    replies = []
    async with (
        open_broker(f"{own_loopback()}:0", topics=Topics(None), **SETTINGS) as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client(gateway.node.address) as peer,
        trio.open_nursery() as tasks,
    ):

        def finish():
            while replies:
                replies.pop().send(b"")

        broker.node.handle("hold", lambda message: replies.append(message.defer()))
        await publish(peer, "orders", b"")
        tasks.start_soon(lambda: peer.request("hold", b"", timeout=None))
        await until(lambda: replies)
        if is_announced:
            await until(lambda: broker._layouts._layouts)
            await broker._layouts.announce_stop(HANG_SECONDS)
        broker.node._drain()
        await until(lambda: gateway.brokers.peers[0].statistics().redials)
        try:
            yield gateway, peer, finish
        finally:
            finish()


@pytest.mark.parametrize("subject", ["publish", "orders.get"])
async def test_a_request_that_is_never_forwarded_fails_as_retry_safe(subject):
    async with draining() as (_, peer, _):
        with pytest.raises(zt.ConnectionLost, match="broker is unreachable") as caught:
            await peer.request(subject, b"", metadata={"topic": b"orders"}, timeout=4)
    assert caught.value.retry_safe


async def test_a_reopened_lane_keeps_no_message_at_the_gateway_after_the_brokers_goaway():
    async with draining(is_announced=True) as (_, peer, _):
        await (opening := peer._request(lane_wire.OPEN, lane_wire.NUMBER.pack(0), None, None))
        subject = lane_wire.subject(*lane_wire.LAYOUT.unpack(opening.unwrap()), 0)
        with pytest.raises(zt.ShuttingDown, match="is stopping"):
            await peer._request(subject, b"", 4.0, {"topic": b"orders"})


async def test_a_brokers_connection_counts_as_ending_from_its_goaway_until_it_is_replaced():
    async with draining() as (gateway, _, finish):
        onward = gateway.brokers.peers[0]
        assert onward._is_ending
        finish()
        await until(lambda: onward.is_away)
        assert onward._is_ending


async def test_a_node_that_serves_again_after_its_brokers_drain_gets_messages():
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        await until(lambda: broker._layouts._layouts)
        await broker.drain(HANG_SECONDS)
        Broker(broker.node, Topics(None))
        assert [await publish(peer, "orders", b"") for _ in range(3)] == [0, 1, 2]


async def test_the_next_broker_serves_a_request_that_has_waited_for_it():
    async with draining() as (gateway, peer, finish), trio.open_nursery() as tasks:
        served = trio.Event()

        async def restart():
            onward = gateway.brokers.peers[0]
            await until(lambda: onward.statistics().pending_calls)
            finish()
            async with zt.open_node(None, **SETTINGS) as successor:
                successor.handle("orders.get", lambda _: b"successor")
                await successor.listen(onward.address)
                await served.wait()

        tasks.start_soon(restart)
        assert await peer.request("orders.get", b"", timeout=60) == b"successor"
        served.set()


async def test_a_programs_own_forward_waits_for_its_whole_timeout():
    async with draining() as (gateway, peer, _):
        gateway.node.handle("own", lambda message: message.forward(gateway.brokers.peers[0]))
        with pytest.raises(zt.DeadlineExceeded):
            await peer.request("own", b"", timeout=0.4)


async def test_a_request_that_only_lacks_credit_waits_for_its_whole_timeout():
    replies = []
    async with (
        roles.broker(limits=zt.Limits(request_window_count=64)) as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client(gateway.node.address) as peer,
        trio.open_nursery() as tasks,
    ):
        broker.node.handle("hold", lambda message: replies.append(message.defer()))
        for _ in range(65):
            tasks.start_soon(lambda: peer.request("hold", b"", timeout=None))
        await until(lambda: gateway.brokers.peers[0].statistics().pending_calls)
        with pytest.raises(zt.DeadlineExceeded):
            await peer.request("hold", b"", timeout=0.4)
        broker.node.handle("hold", lambda _: b"")
        for reply in replies:
            reply.send(b"")
