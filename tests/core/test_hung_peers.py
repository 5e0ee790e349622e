"""A drain waits for a peer that hangs only if there is something to finish or deliver."""

from contextlib import asynccontextmanager

import pytest

import ztransport as zt
from tests.support.backends import HANG_SECONDS, every_backend, open_node
from tests.support.relay import relayed
from tests.support.waiting import until

# No timeout ends the connection, so a drain that waits for the peer hangs.
PATIENT = {"limits": zt.Limits(liveness_timeout_ms=86_400_000), "drain_timeout": 0}


@asynccontextmanager
async def hung(backend, protocol="zt/1"):
    """Yield a node, and its peer that responds to nothing."""
    async with (
        open_node(backend, protocols=("zt/1", "zeebe", "grpc"), **PATIENT) as server,
        open_node(backend, **PATIENT) as node,
    ):
        with relayed(server.address) as relay:
            peer = await node.connect(relay.address, protocol=protocol)
            relay.up = relay.down = 0
            yield node, peer


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe", "grpc"])
async def test_a_request_that_has_timed_out_does_not_hold_up_a_drain(backend, protocol):
    async with hung(backend, protocol) as (node, peer):
        with pytest.raises(zt.DeadlineExceeded):
            await peer.request("t.T/Work", b"", timeout=0.01)
        assert await node.drain(HANG_SECONDS)


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "grpc"])
async def test_an_aborted_stream_does_not_hold_up_a_drain(backend, protocol):
    async with hung(backend, protocol) as (node, peer):
        async with peer.open_stream("t.T/Work") as stream:
            await stream.send(b"never finished")
            stream.close()
        assert await node.drain(HANG_SECONDS)


async def with_handler(node, _):
    node.handle("work", lambda _: b"")


async def with_subscription(node, _):
    node.subscribe("work")


async def with_message(_, peer):
    await peer.send("work", b"")


async def with_finished_stream(_, peer):
    async with peer.open_stream("work") as stream:
        await stream.send(b"unread")
        stream.finish()
        stream.close()


@pytest.mark.slow
@every_backend
@pytest.mark.parametrize(
    "prepare", [with_handler, with_subscription, with_message, with_finished_stream]
)
async def test_a_node_that_may_be_called_or_has_something_to_deliver_waits(backend, prepare):
    async with hung(backend) as (node, peer):
        await prepare(node, peer)
        assert not await node.drain(0.3)


@every_backend
async def test_a_hung_peer_that_has_only_gossiped_does_not_hold_up_a_drain(backend):
    async with (
        open_node(backend, node_id="member", **PATIENT) as member,
        open_node(backend, None, **PATIENT) as other,
        zt.open_cluster(member, seeds=[], key=bytes(32), transport="tcp"),
    ):
        member.handle("work", lambda _: b"")
        with relayed(member.address) as relay:
            await (await other.connect(relay.address)).send("zt/gossip", b"")
            await until(lambda: member.statistics().received.sends.messages == 1)
            relay.up = relay.down = 0
            assert await member.drain(HANG_SECONDS)
