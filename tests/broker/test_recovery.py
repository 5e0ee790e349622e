"""Service resumes after an outage. tests/stress/recovery has the table of outages."""

import asyncio
from contextlib import AsyncExitStack, suppress

import anyio
import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.pubsub import publish, subscribe

pytestmark = pytest.mark.slow


async def publish_impatiently(gateway):
    with anyio.move_on_after(0.05), suppress(zt.Error):
        await publish(gateway, "t", b"optional")


async def test_impatient_publishes_do_not_keep_a_lane_closed_for_a_patient_one():
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as gateway,
        linked(gateway.node.address) as link,
    ):
        link.delay = 0.1
        async with roles.client(link.address) as peer, trio.open_nursery() as tasks:

            async def keep_publishing():
                while True:
                    tasks.start_soon(publish_impatiently, peer)
                    await trio.sleep(0.01)

            tasks.start_soon(keep_publishing)
            await trio.sleep(0.1)
            assert await publish(peer, "t", b"order") >= 0
            tasks.cancel_scope.cancel()


@pytest.mark.asyncio
async def test_a_lane_stops_opening_with_its_last_call():
    settings = {"cluster": roles.CLUSTER, "tls": None, "drain_timeout": 0}
    async with (
        zt.open_node(roles.LOOPBACK, node_id="hung", **settings) as server,
        zt.open_node(None, node_id="shop", **settings) as node,
    ):
        openings = []

        async def hang(message):
            openings.append(message)
            await asyncio.Event().wait()

        server._handle("zt/lane", hang, True)
        peer = await node.connect(server.address)
        first, second = (asyncio.create_task(publish(peer, "t", b"")) for _ in range(2))
        await until(lambda: len(openings) == 1)
        first.cancel()
        await until(lambda: len(openings) == 3)  # The second call's, and one in the background.
        second.cancel()
        await asyncio.wait([first, second])
        assert await node.drain(timeout=30)


async def poll(messages):
    while True:
        with trio.move_on_after(0.04):
            return await anext(messages)


async def test_a_polling_subscriber_logs_an_outage_once(caplog):
    async with (
        roles.broker() as broker,
        linked(broker.node.address) as back,
        roles.gateway(back.address) as gateway,
        linked(gateway.node.address) as front,
    ):
        front.delay = 0.03
        async with roles.client(front.address) as peer, subscribe(peer, "t") as messages:
            back.cut()
            while "cannot subscribe" not in caplog.text:
                with trio.move_on_after(0.5):
                    await poll(messages)
            with trio.move_on_after(1.5):
                await poll(messages)
            back.restore()
            async with roles.client(broker.node.address, "feeder") as feeder:
                await publish(feeder, "t", b"tea")
            assert (await poll(messages)).payload == b"tea"
    assert caplog.text.count("cannot subscribe") == caplog.text.count("to 't' again") == 1


@pytest.mark.parametrize("is_gateway_down", [False, True])
async def test_a_subscriber_does_not_stay_with_a_frozen_spare_gateway(is_gateway_down):
    limits = zt.Limits(liveness_timeout_ms=3_600_000)
    settings = {"cluster": roles.CLUSTER, "tls": None, "limits": limits, "drain_timeout": 0}
    async with AsyncExitStack() as stack:
        enter, backs = stack.enter_async_context, {}
        broker = await enter(roles.broker(drain_timeout=0))
        for _ in range(2):
            back = await enter(linked(broker.node.address))
            gateway = await enter(roles.gateway(back.address, drain_timeout=0))
            front = await enter(linked(gateway.node.address))
            front.delay, backs[front] = 0.03, back
        node = await enter(zt.open_node(None, node_id="billing", **settings))
        group = await enter(zt.open_group(node, [front.address for front in backs]))
        await until(lambda: len(group.peers) == 2)
        messages = await enter(subscribe(group, "t"))
        # So far away, the subscription has also asked for the number of partitions.
        await until(lambda: sum(peer._streams_open for peer in group.peers.values()) == 1)
        spare, used = sorted(backs, key=lambda front: group.peers[front.address]._streams_open)
        spare.stall()
        (broken := used if is_gateway_down else backs[used]).cut()
        while not group.peers[spare.address]._streams_open:
            with trio.move_on_after(0.1):
                await poll(messages)
        broken.restore()
        await publish(await node.connect(broker.node.address), "t", b"tea")
        assert (await poll(messages)).payload == b"tea"
        spare.restore()
        await until(lambda: not group.peers[spare.address]._streams_open)


async def test_a_retried_opening_is_refused_in_an_outage_unless_its_layout_is_stale():
    async with (
        roles.broker() as broker,
        linked(broker.node.address) as back,
        roles.gateway(back.address) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        await publish(peer, "t", b"")
        back.cut()
        await until(lambda: gateway.brokers.peers[0].is_away)
        for metadata in (None, {"retry": b"zt/publish/2/2/0"}):
            assert await peer.request("zt/lane", bytes(4), metadata=metadata)
        with pytest.raises(zt.ConnectionLost, match="unreachable") as caught:
            await peer.request("zt/lane", bytes(4), metadata={"retry": b"zt/publish/1/1/0"})
        assert caught.value.retry_safe
