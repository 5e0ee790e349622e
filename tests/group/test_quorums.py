"""A quorum counts different nodes, and is never missed in silence."""

import pickle
import socket
from contextlib import asynccontextmanager

import pytest

import ztransport as zt
from tests.support.backends import TrioBackend, every_backend, open_node
from tests.support.replicas import named, replicas
from tests.support.waiting import until
from ztransport._group.pool import Pool
from ztransport._group.replica import Target

TRIO = TrioBackend()


def refuse(_):
    raise zt.Overloaded("the disk is full")


def alias(node):
    return node.address.replace("127.0.0.1", "localhost")


@every_backend
@pytest.mark.parametrize("quorum", [None, 1, 2])
async def test_a_broadcast_returns_if_it_has_its_quorum_or_needs_none(backend, quorum):
    async with replicas(backend) as (group, a, _, _):
        a.handle("who", refuse)
        results = await group.request_all("who", b"", quorum=quorum)
        assert sum(isinstance(each, bytes) for each in results.values()) >= (quorum or 2)


@every_backend
async def test_a_missed_quorum_raises_with_all_results_and_is_not_retry_safe(backend):
    async with replicas(backend) as (group, a, b, c):
        a.handle("who", refuse)
        with pytest.raises(zt.QuorumMissed, match="2 of the 3 .* disk is full") as raised:
            await group.request_all("who", b"", quorum=3)
    for missed in (raised.value, pickle.loads(pickle.dumps(raised.value))):
        assert not missed.retry_safe
        assert missed.results.pop(a.address).retry_safe
        assert missed.results == {b.address: b"b", c.address: b"c"}


async def test_a_quorum_above_the_size_of_a_list_is_missed_at_once():
    async with replicas(TRIO, "ab") as (group, *_):
        with pytest.raises(zt.QuorumMissed, match="too few different nodes"):
            await group.request_all("who", b"", quorum=3, timeout=None)


@every_backend
async def test_nothing_is_sent_while_too_few_nodes_are_connected(backend):
    calls = []
    async with replicas(backend, "ab") as (group, up, down):
        up.handle("who", calls.append)
        await down.aclose()
        await until(lambda: len(group.peers) == 1)
        with pytest.raises(zt.QuorumMissed, match=down.address) as raised:
            await group.request_all("who", b"", quorum=2, timeout=0.05)
        await group.request_all("who", b"last")
    assert [message.payload for message in calls] == [b"last"]
    assert raised.value.retry_safe
    assert {name: error.retry_safe for name, error in raised.value.results.items()} == {
        up.address: True,
        down.address: True,
    }


@every_backend
@pytest.mark.parametrize("is_racing", [False, True], ids=["known to be down", "ends meanwhile"])
async def test_a_request_waits_for_the_node_that_completes_its_quorum(backend, is_racing):
    results = {}
    async with replicas(backend) as (group, a, b, c), backend.tasks() as tasks:

        async def write():
            if is_racing:
                group.peers[b.address]._close()  # The engine refuses calls before the group knows.
            results.update(await group.request_all("who", b"", quorum=2, timeout=None))

        b.stop_listening()
        for node in [c] if is_racing else [b, c]:
            await node.aclose()
        await until(lambda: len(group.peers) == 1 + is_racing)
        tasks.start(write)
        await until(lambda: group._pool.counts.running and len(group.peers) == 1)
        assert group.statistics()[a.address].calls == is_racing
        async with open_node(backend, c.address, node_id="c") as successor:
            named(successor)
            await until(lambda: results)
        assert (results[a.address], results[c.address]) == (b"a", b"c")
        assert group.statistics()[a.address].calls == 1
        await until(lambda: group._tallies.router.broadcasts == 0)


@every_backend
async def test_a_refusal_misses_the_quorum_without_a_wait_for_an_absent_node(backend):
    async with replicas(backend) as (group, _, refusing, down):
        refusing.handle("who", refuse)
        await down.aclose()
        await until(lambda: len(group.peers) == 2)
        with pytest.raises(zt.QuorumMissed, match="disk is full"):
            await group.request_all("who", b"", quorum=2, timeout=None)


@every_backend
async def test_a_node_under_two_addresses_is_called_and_counted_once(backend):
    calls = []
    async with (
        open_node(backend) as node,
        open_node(backend, None) as client,
        zt.open_group(client, [node.address, alias(node)]) as group,
    ):
        node.handle("put", lambda message: calls.append(message.payload))
        await until(lambda: len(group.peers) == 2)
        assert await group.send_all("put", b"sent") == {node.address: None}
        assert await group.request_all("put", b"asked") == {node.address: b""}
        with pytest.raises(zt.QuorumMissed) as raised:
            await group.request_all("put", b"missed", quorum=2)
        assert raised.value.retry_safe
        await group.peers[alias(node)].request("put", b"last")
    assert calls == [b"sent", b"asked", b"last"]


async def test_a_second_address_that_connects_during_a_broadcast_is_not_called():
    async with replicas(TRIO, "a") as (group, node):
        group._pool.update({each: Target(each) for each in (node.address, alias(node))})
        assert await group.request_all("who", b"") == {node.address: b"a"}
        assert group.statistics()[alias(node)].calls == 0


async def test_w_100_replicas_that_share_a_node_id_count_separately():
    async with (
        open_node(TRIO, node_id="store") as one,
        open_node(TRIO, node_id="store") as other,
        zt.open_group(one, [named(one).address, named(other).address]) as group,
    ):
        results = await group.request_all("who", b"", quorum=2)
        assert results == {one.address: b"store", other.address: b"store"}


@every_backend
async def test_a_request_that_fails_after_the_quorum_counts_against_its_peer(backend):
    async with replicas(backend, "ab") as (group, _, late):
        replies = []
        late.handle("who", lambda message: replies.append(message.defer()))
        await group.request_all("who", b"", quorum=1)
        await until(lambda: replies)
        assert group.statistics()[late.address].calls_in_flight == 1
        replies.pop().fault(zt.Overloaded("the disk is full"))
        await until(lambda: group.statistics()[late.address].errors)
        assert group.statistics()[late.address].calls_in_flight == 0


@every_backend
@pytest.mark.parametrize("limit", ["pending_calls_max", "pending_bytes_max"])
@pytest.mark.usefixtures("no_wait_for_dials")
async def test_requests_that_wait_for_a_dial_count_against_the_pending_limits(backend, limit):
    payload = bytes(100_000)
    sizes = {"pending_calls_max": 3, "pending_bytes_max": 3 * len(payload)}
    limits = zt.Limits(message_bytes_max=len(payload), **{limit: sizes[limit]})
    async with (
        open_node(backend) as quick,
        open_node(backend, None, limits=limits, drain_timeout=0) as client,
    ):
        quick.handle("put", lambda _: b"")
        with socket.create_server(("127.0.0.1", 0)) as frozen:
            silent = f"127.0.0.1:{frozen.getsockname()[1]}"
            group = await zt.open_group(client, [quick.address, silent])
            await until(lambda: group.peers)
            for _ in range(3):
                results = await group.request_all("put", payload, quorum=1, timeout=None)
                assert results == {quick.address: b""}
            refused = (await group.request_all("put", payload, timeout=None))[silent]
        assert isinstance(refused, zt.Overloaded)
        assert refused.retry_safe
        assert limit in str(refused)
        await until(lambda: group._tallies.router.broadcasts == 0)


@asynccontextmanager
async def with_a_backlog(backend, count, timeout=None):
    """Yield a group and a silent listener, whose dial ``count`` decided requests wait for."""
    async with open_node(backend) as quick, open_node(backend, None, drain_timeout=0) as client:
        quick.handle("put", lambda _: b"")
        with socket.create_server(("127.0.0.1", 0)) as frozen:
            silent = f"127.0.0.1:{frozen.getsockname()[1]}"
            group = await zt.open_group(client, [quick.address, silent])
            await until(lambda: group.peers)
            tasks_before = group._pool.tasks._count
            for number in range(count):
                await group.request_all("put", b"%d" % number, quorum=1, timeout=timeout)
            assert group._pool.tasks._count <= tasks_before + 1
            yield group, frozen


@every_backend
@pytest.mark.usefixtures("no_wait_for_dials")
async def test_requests_that_wait_for_a_dial_share_a_task_and_fail_with_it(backend):
    async with with_a_backlog(backend, 300) as (group, frozen):
        assert group._tallies.router.broadcasts == 300
        frozen.close()
        await until(lambda: group._tallies.router.broadcasts == 0)


@every_backend
@pytest.mark.usefixtures("no_wait_for_dials")
async def test_a_request_that_waits_for_a_dial_ends_at_its_own_deadline(backend):
    async with with_a_backlog(backend, 3, timeout=3_600) as (group, frozen):
        results = await group.request_all("put", b"", timeout=0.02)
        assert results[f"127.0.0.1:{frozen.getsockname()[1]}"].retry_safe
        assert group._tallies.router.broadcasts == 3
        frozen.close()


@every_backend
@pytest.mark.usefixtures("no_wait_for_dials")
async def test_a_backlog_is_sent_in_order_by_one_task_and_delays_no_waiting_caller(
    backend, monkeypatch
):
    may_dial, dial, replies, results = backend.Event(), Pool._dial, {}, {}

    async def dial_late(pool, replica):
        if replica.name == late.address:
            await may_dial.wait()
        await dial(pool, replica)

    async def write_to_all():
        results.update(await group.request_all("put", b"all", timeout=None))

    monkeypatch.setattr(Pool, "_dial", dial_late)
    async with (
        open_node(backend) as quick,
        open_node(backend) as late,
        open_node(backend, None, drain_timeout=0) as client,
        backend.tasks() as tasks,
    ):
        quick.handle("put", lambda _: b"")
        late.handle("put", lambda each: replies.update({each.payload: each.defer()}))
        group = await zt.open_group(client, [quick.address, late.address])
        sent = [b"%d" % number for number in range(100)]
        for number, payload in enumerate(sent):
            await group.request_all("put", payload, quorum=1, timeout=3_600 - number)
        tasks.start(write_to_all)
        await until(lambda: group._tallies.router.broadcasts == 101)
        may_dial.set()
        await until(lambda: len(replies) == 101)
        assert list(replies) == [*sent, b"all"]
        assert group._pool.tasks._count < 10
        replies.pop(b"all").send(b"stored")
        await until(lambda: results)
        assert results[late.address] == b"stored"
        while replies:
            replies.popitem()[1].send(b"")
        await until(lambda: group._tallies.router.broadcasts == 0)
        counted = group.statistics()[late.address]
        assert (counted.calls, counted.calls_in_flight, counted.errors) == (101, 0, 0)
