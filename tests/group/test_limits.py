"""A group's timeouts, limits and reports hold at their boundaries."""

import math
from types import SimpleNamespace

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.replicas import replicas
from tests.support.waiting import HANG_SECONDS, until
from ztransport._group import retries
from ztransport._group.health import Check

TRIO = TrioBackend()


def test_a_request_times_out_by_a_mock_clock_at_its_timeout_and_no_sooner():
    async def main():
        async with replicas(TRIO, "a") as (group, node), trio.open_nursery() as tasks:
            replies, errors = [], []

            async def call():
                with pytest.raises(zt.DeadlineExceeded) as raised:
                    await group.request("held", b"", timeout=100)
                errors.append(raised.value)

            node.handle("held", lambda message: replies.append(message.defer()))
            tasks.start_soon(call)
            await until(lambda: replies or errors)
            clock.jump(99)
            await group.request("who", b"")
            assert not errors
            clock.jump(2)

    clock = trio.testing.MockClock(rate=1e-3)
    trio.run(main, clock=clock)


async def test_a_replica_that_is_cut_off_reports_a_lost_connection_as_its_last_error():
    async with replicas(TRIO, "a") as (group, node):
        await group.peers[node.address].aclose()
        await until(lambda: group.statistics()[node.address].last_error)
        assert "the connection ended" in group.statistics()[node.address].last_error


async def test_a_group_of_a_draining_node_logs_no_failed_dials(caplog):
    async with replicas(TRIO, "a") as (group, node):
        await node.aclose()
        await until(lambda: not group.peers)
        pool = group._pool
        (replica,) = pool.replicas.values()
        pool._log_failed_dial(replica, "somewhere", zt.ConnectFailed("refused"), 1)
        assert "somewhere" in caplog.text
        await pool.node.drain(0)
        pool._log_failed_dial(replica, "elsewhere", zt.ConnectFailed("refused"), 1)
        assert "elsewhere" not in caplog.text


async def test_a_second_attempt_needs_another_peer_and_else_counts_as_no_retry():
    async with replicas(TRIO, "a") as (group, node):
        replies = []
        node.handle("held", lambda message: replies.append(message.defer()))
        with pytest.raises(zt.DeadlineExceeded):
            await group.request("held", b"", idempotent=True, timeout=0.05)
        assert group.statistics()[node.address].retries == 0


@pytest.mark.parametrize("budget", [0, 2, 3, 4])
def test_second_attempts_stop_when_the_retry_budget_is_spent(budget, monkeypatch):
    monkeypatch.setattr(retries, "RETRIES_RESERVE", budget)
    monkeypatch.setattr(retries, "RETRIES_PER_SECOND", 0)
    monkeypatch.setattr(retries, "RETRIES_PER_CALL", 0)

    async def main():
        async with replicas(TRIO, "ab") as (group, *nodes), trio.open_nursery() as tasks:
            replies, paid = [], min(budget, 3)

            def total(name):
                return sum(getattr(each, name) for each in group.statistics().values())

            for node in nodes:
                node.handle("held", lambda message: replies.append(message.defer()))
            for _ in range(3):
                tasks.start_soon(lambda: group.request("held", b"", idempotent=True, timeout=100))
            await until(lambda: len(replies) == 3)
            clock.jump(51)
            await until(lambda: total("retries") + total("retries_denied") >= 3)
            assert (total("retries"), total("retries_denied")) == (paid, 3 - paid)
            await until(lambda: len(replies) == 3 + paid)
            tasks.cancel_scope.cancel()

    clock = trio.testing.MockClock(rate=1)
    trio.run(main, clock=clock)


async def test_a_groups_block_waits_for_each_call_that_still_runs():
    async with replicas(TRIO, "a") as (_, node), trio.open_nursery() as tasks:
        replies, results = [], []

        async def call():
            results.append(await group.request("held", b"", idempotent=True))

        async def reply_one_by_one():
            for reply in replies:
                await trio.testing.wait_all_tasks_blocked(0.01)
                reply.send(b"done")

        node.handle("held", lambda message: replies.append(message.defer()))
        client = open_node(TRIO, None, drain_timeout=HANG_SECONDS)
        async with client as opened, zt.open_group(opened, [node.address]) as group:
            for _ in range(2):
                tasks.start_soon(call)
            await until(lambda: len(replies) == 2)
            tasks.start_soon(reply_one_by_one)
    assert results == 2 * [b"done"]


async def test_the_wait_for_a_health_check_can_be_cancelled():
    async with replicas(TRIO, "a") as (group, node):
        peer = group.peers[node.address]
        with trio.CancelScope() as scope:
            scope.cancel()
            await Check(group._pool.node, peer).result(peer, math.inf)
        assert scope.cancelled_caught


@pytest.mark.parametrize(
    ("earlier", "later", "health"),
    [
        ((0, 0), (0, 0), "serving"),
        ((1, 1), (1, 1), "serving"),
        ((1, 0), (1, 1), "serving"),
        ((1, 1), (2, 1), "serving"),
        ((1, 0), (2, 1), "serving"),
        ((1, 0), (1, 0), "silent"),
        ((2, 1), (2, 1), "silent"),
    ],
)
async def test_a_busy_server_is_silent_only_if_the_same_probe_stays_unanswered(
    earlier, later, health
):
    """Each pair is the number of probes that were sent and acknowledged by then."""
    counted = (
        SimpleNamespace(sent=SimpleNamespace(pings=sent), received=SimpleNamespace(pings=received))
        for sent, received in (earlier, later)
    )
    peer = SimpleNamespace(statistics=lambda: next(counted), _seconds_since_progress=math.inf)
    async with open_node(TRIO, None) as node:
        assert await Check(node, peer).result(peer, 0) == health


@pytest.mark.parametrize("connections_max", [1, 2, 3])
async def test_a_group_opens_no_more_than_connections_max_to_a_replica(connections_max):
    async with replicas(TRIO, "a") as (group, node):
        pool = group._pool
        pool.connections_max = connections_max
        (replica,) = pool.replicas.values()
        for _ in range(4):
            pool.widen(replica)
            await until(lambda: not replica.is_widening)
        assert pool.node.peer_count == connections_max
        await until(lambda: node.peer_count == connections_max)
