"""A stopping broker keeps to its timeout, and says truly what its subscribers lack."""

from contextlib import closing

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from ztransport.broker._server import lagging_names
from ztransport.pubsub import subscribe
from ztransport.testing import loopback_broker
from ztransport.topics import Topics


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("metadata", [{}, {"subscriber_block": b"token 1 1"}])
@pytest.mark.parametrize(("count", "is_complete"), [(63, True), (64, False)])
async def test_a_stop_finishes_a_stream_only_if_it_has_sent_everything(
    is_direct, metadata, count, is_complete
):
    limits = zt.Limits(stream_window_count=64)
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address, limits=limits) as gateway,
        roles.client(
            (broker if is_direct else gateway).node.address, "billing", stream_window_count=64
        ) as peer,
        peer.open_stream("subscribe", b"orders", metadata=metadata) as stream,
    ):
        await anext(stream)
        broker.topics.partition(b"orders", {}).append([b""] * count)
        await broker.drain(0)
        await roles.take(stream, 63)
        if is_complete:
            assert await roles.drained(stream) == []
        else:
            with pytest.raises(zt.ShuttingDown):
                await anext(stream)


def test_one_drain_timeout_bounds_the_whole_stop():
    async def main():
        async with zt.open_node(None, cluster=roles.CLUSTER, node_id="slow", tls=None) as node:
            async with roles.broker(drain_timeout=10) as broker:
                peer = await node.connect(broker.node.address, pooled=False)
                await anext(stream := await peer.open_stream("subscribe", b"orders"))
                await roles.publish(peer, b"orders", [b"tea"])
                began, clock.autojump_threshold = trio.current_time(), 0.01
            assert trio.current_time() - began == pytest.approx(10, abs=0.1)
            stream.close()

    trio.run(main, clock=(clock := trio.testing.MockClock()))


@pytest.mark.parametrize("is_durable", [True, False])
@pytest.mark.parametrize("subscriber", ["absent", "declared", "caught up"])
async def test_only_a_broker_in_memory_loses_what_a_name_lacks(
    is_durable, subscriber, tmp_path, caplog
):
    declared = {"orders": ["billing"]} if subscriber == "declared" else {}
    with closing(Topics(tmp_path if is_durable else None, subscribers=declared)) as topics:
        async with (
            loopback_broker(cluster=roles.CLUSTER, topics=topics) as broker,
            roles.client(broker.node.address, "billing") as peer,
        ):
            await roles.publish(peer, b"orders", [b"tea", b"soup"])
            if subscriber != "declared":
                async with subscribe(peer, "orders") as orders:
                    if subscriber == "caught up":
                        await roles.take(orders, 2)
                        orders.acknowledge()
        is_lost = not is_durable and subscriber != "caught up"
        assert lagging_names(broker) == ["billing"] * is_lost
    assert ("2 " in caplog.text and "lost" in caplog.text) == is_lost
