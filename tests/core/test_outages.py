"""An outage raises a `ConnectionError`, and the messages that it may have lost are counted."""

import pickle
from contextlib import AsyncExitStack

import pytest

import ztransport as zt
from tests.support.backends import HANG_SECONDS, every_backend, open_node
from tests.support.relay import relayed
from tests.support.waiting import until
from ztransport.metrics import Collector

IMPATIENT = zt.Limits(assembly_grace_ms=50, assembly_bytes_per_second_min=1 << 30)


@every_backend
@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("size", [30_000, 200_000])
async def test_an_outage_inside_a_message_is_a_connection_error(backend, direction, size):
    async with (
        open_node(backend, limits=IMPATIENT if direction == "up" else None) as server,
        open_node(backend, None, limits=IMPATIENT if direction == "down" else None) as client,
    ):
        server.handle("echo", lambda message: message.payload)
        with relayed(server.address) as relay:
            peer = await client.connect(relay.address, pooled=False)
            setattr(relay, direction, size * 2 // 3)
            with pytest.raises(ConnectionError, match="too slowly") as raised:
                await peer.request("echo", bytes(size), timeout=None)
    for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):
        assert type(error) is zt.ConnectionLost
        assert not error.retry_safe


@every_backend
async def test_only_messages_of_an_ended_connection_count_as_possibly_lost(backend, caplog):
    def lost():
        [family] = [each for each in collector.collect() if each.name.endswith("messages_lost")]
        return {each.labels["reason"]: each.value for each in family.samples if each.value}

    async with open_node(backend) as server, open_node(backend, None) as client:
        collector = Collector(client)
        with relayed(server.address) as relay:
            peer = await client.connect(relay.address, pooled=False)
            relay.up = 0
            await peer.send_many("event", [b""] * 100)
            assert (client.statistics().unconfirmed, lost()) == (100, {})
            relay.cut()
            await until(lambda: "100 one-way messages may be lost" in caplog.text)
            assert client.statistics().possibly_lost == 100
            assert lost() == {"possibly_lost": 100}


@every_backend
async def test_gossip_that_arrives_on_several_connections_does_not_hold_up_a_drain(backend):
    joining = {"key": bytes(32), "transport": "tcp"}
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(open_node(backend, node_id=n)) for n in "abc"]
        member = nodes[0]
        await stack.enter_async_context(zt.open_cluster(member, seeds=[], **joining))
        peers = [await node.connect(member.address) for node in nodes[1:]]
        for peer in peers:
            await peer.send("zt/gossip", b"")
        await until(lambda: member.statistics().received.sends.messages == 2)
        for peer in peers:
            await peer.send("zt/gossip", b"")
        await until(lambda: member.statistics().received.sends.messages == 4)
        assert await member.drain(HANG_SECONDS)
