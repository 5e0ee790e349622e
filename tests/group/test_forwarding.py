"""Forwarding to a group's peer while its connection is replaced, or the group lets go of it."""

from contextlib import asynccontextmanager, suppress

import pytest

import ztransport as zt
from tests.support.backends import every_backend, open_node
from tests.support.waiting import until
from ztransport._backends.base import running

AGED = zt.Limits(connection_age_max_ms=100)

LARGE = bytes(100_000)


@asynccontextmanager
async def relay(backend, server):
    """Yield a node that forwards ``work`` to ``server``, its group, and a client's peer."""
    async with (
        open_node(backend, drain_timeout=3_600) as front,
        open_node(backend, None) as client,
        await client.connect(front.address) as peer,
    ):
        group = await zt.open_group(front, [server.address])
        await until(lambda: group.peers)
        front.handle("work", lambda message: message.forward(group.peer_for("key")))
        yield front, group, peer


async def overfill(front, group, peer):
    """Send numbered messages until they wait at ``front``, and return their count."""
    count, forwarded = 0, []
    front.handle("work", lambda message: forwarded.append(message.forward(group.peer_for("key"))))
    with suppress(zt.DeadlineExceeded):
        while True:
            await peer.send("work", b"%8d" % count + LARGE, timeout=0.2)
            count += 1
    await until(lambda: len(forwarded) == count)
    return count


async def numbers(subscription, count):
    return [int((await anext(subscription)).payload[:8]) for _ in range(count)]


@pytest.mark.slow
@every_backend
async def test_forwarded_requests_survive_the_replicas_replacement_of_its_connection(backend):
    async with (
        open_node(backend, limits=AGED) as server,
        relay(backend, server) as (_, group, peer),
    ):
        server.handle("work", lambda message: message.payload)
        first, payloads = group.peer_for("key"), [b"%d" % number for number in range(20)]
        while server.statistics().accepted < 5:
            assert await peer.request_many("work", payloads, timeout=None) == payloads
        assert group.peer_for("key") == first


@every_backend
async def test_forwarded_messages_that_wait_for_credit_move_to_the_next_connection(backend):
    async with (
        open_node(backend, limits=AGED) as server,
        relay(backend, server) as (front, _, peer),
        backend.tasks() as tasks,
    ):
        subscription, accepted = server.subscribe("work"), server.statistics().accepted
        tasks.start(lambda: peer.send_many("work", [b"%8d" % n + LARGE for n in range(200)]))
        await until(lambda: server.statistics().accepted > accepted + 2)
        assert front.statistics().undelivered == 0
        assert await numbers(subscription, 200) == list(range(200))


@every_backend
@pytest.mark.parametrize("cause", ["block", "source"])
async def test_a_group_keeps_a_connection_for_forwarded_messages_that_wait_for_credit(
    backend, cause
):
    async with (
        open_node(backend) as server,
        relay(backend, server) as (front, group, peer),
        backend.tasks() as tasks,
    ):
        subscription = server.subscribe("work")
        count = await overfill(front, group, peer)
        if cause == "block":
            tasks.start(lambda: group.__aexit__(None, None, None))
        else:
            group._pool.update({})
        await running().sleep(0.05)
        assert front.statistics().undelivered == 0
        assert await numbers(subscription, count) == list(range(count))


@every_backend
@pytest.mark.parametrize("successor", [None, "newcomer"])
async def test_a_groups_peer_ends_if_the_replaced_connection_gets_no_successor(backend, successor):
    async with (
        open_node(backend, limits=AGED) as server,
        relay(backend, server) as (_, group, _),
    ):
        peer = group.peer_for("key")
        server.stop_listening()
        address = server.address if successor else None
        async with open_node(backend, address, node_id="newcomer"):
            await peer.wait_closed()
        assert peer.node_id == server.node_id


@every_backend
async def test_a_groups_block_waits_for_a_stream_on_a_replaced_connection(backend):
    async def echo(stream):
        async for message in stream:
            await stream.send(message)

    async with (
        open_node(backend, limits=AGED) as server,
        relay(backend, server) as (_, group, _),
        backend.tasks() as tasks,
    ):
        server.handle_stream("echo", echo)
        async with group.open_stream("echo", timeout=None) as stream:
            accepted = server.statistics().accepted
            await until(lambda: server.statistics().accepted > accepted + 1)
            tasks.start(lambda: group.__aexit__(None, None, None))
            await running().sleep(0.05)
            await stream.send(b"still open")
            assert await anext(stream) == b"still open"
