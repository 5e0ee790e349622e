"""A publisher has a queue for each broker behind a gateway, and nothing else shows that."""

import itertools
import weakref
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport._broker import lane_wire, layouts
from ztransport.gateway import Brokers
from ztransport.pubsub import publish
from ztransport.pubsub._lanes import calls, groups
from ztransport.topics import Topics

WINDOW = 64
LIMITS = zt.Limits(request_window_count=WINDOW, liveness_timeout_ms=3_600_000)
SETTINGS = {"limits": LIMITS, "drain_timeout": 0}

both_kinds = pytest.mark.parametrize("kind", ["peer", "group"])


@asynccontextmanager
async def deployed(kind, **bounds):
    """Yield a client of two gateways, which reach the second of two brokers through a link."""
    async with (
        roles.broker(Topics(None, partitions=2, **bounds), **SETTINGS) as even,
        roles.broker(Topics(None, partitions=2), **SETTINGS) as odd,
        linked(odd.node.address) as link,
        roles.gateway(even.node.address, link.address, partitions=2, **SETTINGS) as one,
        roles.gateway(even.node.address, link.address, partitions=2, **SETTINGS) as two,
        linked(one.node.address) as first,
        linked(two.node.address) as second,
        zt.open_node(None, cluster=roles.CLUSTER, node_id="shop", tls=None, **SETTINGS) as node,
    ):
        addresses = [first.address, second.address]
        server = await (
            node.connect(first.address) if kind == "peer" else zt.open_group(node, addresses)
        )
        await until(lambda: kind == "peer" or len(server.peers) == 2)
        parts = {"gateways": (one, two), "fronts": (first, second)}
        yield server, SimpleNamespace(even=even, link=link, node=node, **parts)


@asynccontextmanager
async def burst(server, count, payload=b"", **options):
    """Publish during the block, and yield a list for the results in the order of the calls."""

    async def send():
        number = next(numbers)
        try:
            results[number] = await publish(server, "jobs", payload, **options)
        except zt.Error as error:
            results[number] = error

    numbers, results = itertools.count(), [None] * count
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(send)
        for _ in range(2):
            await trio.lowlevel.checkpoint()
        yield results


def running(*gateways):
    return sum(peer.statistics().requests_running for one in gateways for peer in one.node.peers)


@both_kinds
@pytest.mark.parametrize("route", [{"partition": 1}, {"key": "a"}])
@pytest.mark.parametrize("count", [WINDOW - 1, WINDOW, WINDOW + 1, 5 * WINDOW])
async def test_a_burst_waits_in_order_for_a_frozen_broker_and_delays_no_other(kind, route, count):
    async with deployed(kind) as (server, site):
        site.link.stall()
        async with burst(server, count, **route) as offsets:
            await until(lambda: running(*site.gateways) == min(count, WINDOW))
            assert await publish(server, "jobs", b"") == 0
            site.link.restore()
    assert offsets == list(range(count))


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(WINDOW, 256 << 10), (20, 2 << 20)])
async def test_megabytes_for_a_frozen_broker_delay_no_other(count, size):
    async with deployed("peer") as (peer, site):
        site.link.stall()
        async with burst(peer, count, bytes(size), partition=1) as offsets:
            await until(lambda: running(*site.gateways) and peer.statistics().pending_calls)
            assert await publish(peer, "jobs", bytes(size)) == 0
            site.link.restore()
    assert offsets == list(range(count))


async def test_raw_requests_wait_in_the_ordinary_window():
    async with (
        roles.broker() as broker,
        roles.gateway(*[broker.node.address] * 2) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        assert peer.statistics().request_credit == zt.Limits.request_window_count
        replies = await peer.request_many(
            "publish", [b""] * 6_000, metadata={"topic": b"t"}, timeout=None
        )
    assert [int.from_bytes(one, "little") for one in replies] == list(range(6_000))


@both_kinds
@pytest.mark.parametrize("has_lanes", [True, False])
async def test_an_unreachable_broker_delays_no_other(kind, has_lanes):
    async with deployed(kind) as (server, site):
        for gateway in () if has_lanes else site.gateways:
            gateway.node._remove_handler(lane_wire.OPEN)
        site.link.cut()
        await until(lambda: all(one.brokers.away for one in site.gateways))
        async with burst(server, 9, partition=1, timeout=None) as offsets:
            await until(lambda: site.node.statistics().received.faults.messages >= 9)
            assert await publish(server, "jobs", b"") == 0
            site.link.restore()
    assert (offsets if has_lanes else sorted(offsets)) == list(range(9))


@both_kinds
async def test_a_full_topic_delays_no_other_of_its_broker(kind):
    async with deployed(kind, queue_messages_max=1) as (server, site):
        async with burst(server, 2, timeout=None) as offsets:
            await until(lambda: site.node.statistics().received.faults.messages)
            assert await publish(server, "results", b"") == 0
            with (queue := site.even.topics.partition(b"jobs", {})).subscribe() as worker:
                queue.acknowledge(worker, 1)
        assert offsets == [0, 1]


@both_kinds
@pytest.mark.parametrize("patient", [0, 1])
async def test_the_timeout_covers_the_wait_for_a_lane_and_nothing_is_sent(kind, patient):
    async with deployed(kind) as (server, site):
        for front in site.fronts:
            front.stall()
        async with burst(server, patient, timeout=None):
            async with burst(server, 5, timeout=0.02) as errors:
                pass
            for front in site.fronts:
                front.restore()
        assert await publish(server, "jobs", b"") == patient
    assert {(type(one), one.retry_safe) for one in errors} == {(zt.DeadlineExceeded, True)}
    assert all("'publish'" in str(one) and "zt/" not in one.request for one in errors)


@both_kinds
async def test_a_cancelled_first_call_leaves_the_opening_to_the_next(kind):
    async with deployed(kind) as (server, site), trio.open_nursery() as outer:
        for front in site.fronts:
            front.stall()
        async with trio.open_nursery() as inner:
            for nursery in (inner, outer):
                nursery.start_soon(publish, server, "jobs", buffer := bytearray(b"tea"))
                await trio.testing.wait_all_tasks_blocked()
            inner.cancel_scope.cancel()
        buffer.clear()
        for front in site.fronts:
            front.restore()
    assert site.even.topics.partition(b"jobs", {}).read(0, 9) == [b"tea"]


@both_kinds
async def test_a_drain_finishes_the_first_calls(kind):
    async with deployed(kind) as (server, site), burst(server, 9) as offsets:
        assert await site.node.drain(30)
    assert offsets == list(range(9))


@both_kinds
async def test_closing_the_node_ends_the_held_calls(kind):
    async with deployed(kind) as (server, site):
        for front in site.fronts:
            front.stall()
        async with burst(server, 9, timeout=None) as errors:
            await site.node.aclose()
    assert all(one.retry_safe for one in errors)


@asynccontextmanager
async def group_with_a_frozen_gateway():
    """Yield a group whose call for partition 1 is running at a gateway that has frozen."""
    async with deployed("group") as (group, site):
        site.link.stall()
        async with burst(group, 1, partition=1, timeout=None):
            await until(lambda: running(*site.gateways))
            (frozen := site.fronts[running(site.gateways[1])]).stall()
            site.link.restore()
            yield group
            frozen.restore()


@pytest.mark.slow
async def test_a_call_leaves_a_frozen_gateway_before_its_timeout(monkeypatch):
    monkeypatch.setattr("ztransport._group.pool.PROBE_SECONDS", 3_600)
    async with group_with_a_frozen_gateway() as group:
        await trio.sleep(groups._SILENCE_SECONDS)
        assert await publish(group, "jobs", b"", partition=1, timeout=2) == 1


@pytest.mark.slow
async def test_new_calls_leave_a_frozen_gateway_of_a_group(monkeypatch):
    monkeypatch.setattr(groups, "_SILENCE_SECONDS", 3_600)
    async with group_with_a_frozen_gateway() as group:
        await trio.sleep(0.02 + 2 * groups._lanes[group].by_broker[1].round_trip)
        assert await publish(group, "jobs", b"", partition=1) == 1


@both_kinds
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("place", ["broker", "subject", "prefix"])
async def test_a_programs_own_handler_gets_each_message_as_publish(kind, is_late, place):
    def handle(message):
        seen.append((message.subject, message.metadata))
        return bytes([len(seen)])

    seen = []
    async with deployed(kind) as (server, site):
        for _ in range(2 * is_late):
            await publish(server, "jobs", b"")
        for one in [site.even] if place == "broker" else site.gateways:
            if place == "prefix":
                one.node.handle_prefix("", handle)
            else:
                one.node.handle("publish", handle)
        async with burst(server, 99) as offsets:
            pass
    stamp = {"gateway_token": b"2"} if place == "broker" else {}
    assert (seen, offsets) == ([("publish", {"topic": b"jobs", **stamp})] * 99, list(range(1, 100)))


async def test_a_subclass_of_brokers_forwards_each_message(monkeypatch):
    class Recording(Brokers):
        def forward(self, message):
            seen.append(message.subject)
            super().forward(message)

    seen = []
    monkeypatch.setattr("ztransport.gateway._server.Brokers", Recording)
    async with deployed("peer") as (peer, _):
        assert (await publish(peer, "jobs", b"", partition=1), seen) == (0, ["publish"])


@both_kinds
@pytest.mark.parametrize("partition", [-1, 2, 1 << 40, "all"])
async def test_an_invalid_partition_is_rejected(kind, partition):
    async with deployed(kind) as (server, _):
        with pytest.raises(zt.Rejected, match=r"below 2.*request 'publish'"):
            await publish(server, "jobs", b"", partition=partition)


async def test_a_peer_gets_lanes_once_its_gateway_is_upgraded():
    async with deployed("peer") as (peer, site):
        site.gateways[0].node._remove_handler(lane_wire.OPEN)
        await publish(peer, "jobs", b"")
        site.fronts[0].server, before = site.gateways[1].node.address, peer.local_address
        await site.gateways[0].node.drain()
        await until(lambda: peer.local_address != before)
        site.link.stall()
        async with burst(peer, 2 * WINDOW, partition=1):
            assert await publish(peer, "jobs", b"") == 1
            site.link.restore()


async def test_lanes_cost_one_request_and_keep_no_peer_alive():
    async with deployed("peer") as (_, site):
        for server in (site.even, site.gateways[0]):
            peer = await site.node.connect(server.node.address, pooled=False)
            assert len({await publish(peer, "jobs", b"") for _ in range(5)}) == 5
            counted, reference = peer.statistics(), weakref.ref(peer)
            assert (counted.sent.requests.messages, counted.received.faults.messages) == (6, 0)
            del peer
            assert reference() is None


async def test_an_unreachable_broker_delays_no_other_if_an_inner_gateway_routes_by_topic():
    async with (
        deployed("peer") as (_, site),
        roles.gateway(site.gateways[0].node.address, partitions=2, **SETTINGS) as front,
        roles.client(front.node.address) as peer,
    ):
        brokers = site.gateways[0].brokers
        brokers.of = lambda metadata: brokers.at(int(metadata["topic"] == b"jobs"))
        await until(lambda: front.node._handler(lane_wire.subject(2, 2, 1), False))
        site.link.cut()
        await until(lambda: brokers.away)
        async with burst(peer, 1, timeout=None) as offsets:
            await until(lambda: peer.statistics().received.faults.messages)
            assert await publish(peer, "logs", b"") == 0
            site.link.restore()
    assert offsets == [0]


async def test_an_unreachable_broker_behind_a_second_gateway_delays_no_other():
    async with (
        deployed("peer") as (_, site),
        roles.gateway(site.gateways[0].node.address, partitions=2, **SETTINGS) as front,
        roles.client(front.node.address) as peer,
    ):
        site.link.cut()
        await until(lambda: site.gateways[0].brokers.away)
        async with burst(peer, 1, partition=1, timeout=None) as offsets:
            await until(lambda: peer.statistics().received.faults.messages)
            assert await publish(peer, "jobs", b"") == 0
            site.link.restore()
    assert offsets == [0]


@both_kinds
async def test_a_drain_does_not_wait_for_an_unreachable_broker(kind):
    async with deployed(kind) as (server, site):
        site.link.cut()
        await until(lambda: all(one.brokers.away for one in site.gateways))
        async with burst(server, 999, partition=1, timeout=None) as errors:
            await until(lambda: site.node.statistics().received.faults.messages)
            assert await site.node.drain(20)
    assert all(one.retry_safe and "lane" not in str(one) for one in errors)
    assert not any(isinstance(one, zt.DeadlineExceeded) for one in errors)


@both_kinds
async def test_a_replaced_request_method_gets_each_message(kind):
    async with deployed(kind) as (server, _):
        for offset in range(2):
            with mock.patch.object(type(server), "request", return_value=bytes([7])):
                assert await publish(server, "jobs", b"") == 7
            assert await publish(server, "jobs", b"") == offset


@both_kinds
async def test_a_first_call_without_time_is_a_plain_request(kind):
    async with deployed(kind) as (server, site):
        with pytest.raises(TypeError):
            await publish(server, "jobs", b"", timeout="1")
        before = site.node.statistics().sent.requests.messages
        with suppress(zt.DeadlineExceeded):
            await publish(server, "jobs", b"", timeout=0)
        assert site.node.statistics().sent.requests.messages > before


def test_calls_in_an_outage_time_out_together_under_a_mock_clock():
    async def main():
        async with deployed("peer") as (peer, site):
            site.link.cut()
            await until(lambda: site.gateways[0].brokers.away)
            began = trio.current_time()
            async with burst(peer, 1, partition=1, timeout=5):
                await until(lambda: peer.statistics().received.faults.messages >= 2)
                async with burst(peer, 9, partition=1, timeout=5) as errors:
                    clock.autojump_threshold = 0.005
            assert trio.current_time() - began < 15
        assert all(isinstance(one, zt.Error) for one in errors)

    trio.run(main, clock=(clock := trio.testing.MockClock(rate=1)))


async def test_a_draining_broker_behind_a_second_gateway_delays_no_other():
    async with (
        deployed("peer") as (_, site),
        roles.gateway(site.gateways[0].node.address, partitions=2, **SETTINGS) as front,
        roles.client(front.node.address) as peer,
        trio.open_nursery() as nursery,
    ):
        await site.even.drain(0)
        nursery.start_soon(partial(publish, peer, "jobs", b"", timeout=None))
        await until(lambda: peer.statistics().received.faults.messages)
        assert await publish(peer, "jobs", b"", partition=1) == 0
        nursery.cancel_scope.cancel()


def test_the_wait_for_a_frozen_gateway_counts_towards_a_brokers_drain_timeout():
    async def main():
        async with (
            linked() as link,
            zt.open_node(None, cluster=roles.CLUSTER, node_id="gate", tls=None, **SETTINGS) as node,
        ):
            async with roles.broker(drain_timeout=4) as broker:
                link.server = broker.node.address
                gateway = await node.connect(link.address)
                await layouts._announce(gateway, layouts.Layout(1, 0, ("broker",)), b"token", print)
                link.stall()
                began, clock.autojump_threshold = trio.current_time(), 0.01
            assert 1.6 <= trio.current_time() - began < 4.1

    trio.run(main, clock=(clock := trio.testing.MockClock()))


async def test_a_slow_broker_causes_no_faults_in_a_group():
    async with deployed("group") as (group, site):
        site.link.stall()
        async with burst(group, 1, partition=1):
            await until(lambda: running(*site.gateways))
            await trio.sleep(groups._SILENCE_SECONDS)
            async with burst(group, 1, partition=1):
                await until(lambda: running(*site.gateways) == 2)
                site.link.restore()
        assert site.node.statistics().received.faults.messages == 0


@pytest.mark.slow
@pytest.mark.parametrize("has_gateways", [False, True])
async def test_probes_count_as_no_faults_of_a_programs_own_broker(has_gateways):
    def probes():
        return own.statistics().received.requests.messages - len(replies) - opened

    settings, replies = {"cluster": roles.CLUSTER, "tls": None, **SETTINGS}, []
    async with (
        zt.open_node(roles.LOOPBACK, node_id="own", **settings) as own,
        roles.gateway(own.address, **SETTINGS) as gateway,
        zt.open_node(None, node_id="shop", **settings) as node,
        zt.open_group(node, [gateway.node.address if has_gateways else own.address]) as group,
        trio.open_nursery() as nursery,
    ):
        own.handle("publish", lambda _: b"")
        await publish(group, "jobs", b"")
        faults = 1 if has_gateways else 2  # The gateway's layout, and the lane's opening.
        await until(lambda: own.statistics().sent.faults.messages == faults)
        opened = own.statistics().received.requests.messages
        own.handle("publish", lambda message: replies.append(message.defer()))
        while probes() < 3:
            nursery.start_soon(partial(publish, group, "jobs", b"", timeout=None))
            await trio.sleep(groups._SILENCE_SECONDS)
        with pytest.raises(zt.NoHandler):  # It is answered after the probes that were counted.
            await (await node.connect(own.address)).request("zt/probe", b"")
        assert own.statistics().sent.faults.messages == faults + 1
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_busy_lane_leaves_a_gateway_that_passes_probes_but_never_replies():
    async def send():
        try:
            offsets.append(await publish(group, "jobs", b"", timeout=1.5 * groups.PATIENCE_SECONDS))
        except zt.DeadlineExceeded:
            offsets.clear()

    offsets, hung = [], []
    async with deployed("group") as (group, site), trio.open_nursery() as nursery:
        site.gateways[0].node.handle("publish", lambda message: hung.append(message.defer()))
        while not hung or len(offsets) < 100:
            nursery.start_soon(send)
            await trio.sleep(0.02)
        count = len(hung)
        for _ in range(10):  # An idle lane would otherwise use the gateways in turn.
            await send()
        assert len(hung) == count
        nursery.cancel_scope.cancel()


async def test_a_closing_group_notices_the_end_of_its_last_publish(monkeypatch):
    monkeypatch.setattr("ztransport._group.pool.POLL_SECONDS", 3_600)
    monkeypatch.setattr(groups, "PATIENCE_SECONDS", 3_600)
    async with deployed("group") as (group, site):
        with mock.patch.object(site.node, "_drain_timeout", 3_600):
            async with burst(group, 1) as offsets:
                await group._pool.drain()
    assert offsets == [0]


@pytest.mark.parametrize("owner", [zt.Peer, zt.Group])
def test_a_wrapper_that_precedes_the_import_is_not_taken_for_the_request_method(owner):
    assert calls.unless_replaced(owner.request) is owner.request
    for wrapper in (wraps(owner.request)(lambda: None), mock.AsyncMock()):
        assert calls.unless_replaced(wrapper) is None


async def test_a_call_on_an_open_lane_fails_and_is_cancelled_like_a_request():
    async with deployed("peer") as (peer, site):
        await publish(peer, "jobs", b"", partition=1)
        with pytest.raises(zt.Rejected, match=r"below 2.*request 'publish'"):
            await publish(peer, "jobs", b"", partition=3)
        site.link.stall()
        with trio.CancelScope() as scope:
            async with burst(peer, 3, partition=1):
                await until(lambda: running(*site.gateways) == 3)
                scope.cancel()
        assert not peer._lanes.by_broker[1].running
        site.link.restore()
        await until(lambda: not running(*site.gateways))


@both_kinds
async def test_the_wording_of_a_programs_refusal_delays_no_other_topic(kind):
    def handle(message):
        if message.metadata["topic"] == b"jobs":
            raise zt.Overloaded("pending_jobs is full")
        return bytes([7])

    async with deployed(kind) as (server, site), trio.open_nursery() as nursery:
        site.even.node.handle("publish", handle)
        nursery.start_soon(partial(publish, server, "jobs", b"", timeout=None))
        await until(lambda: site.node.statistics().received.faults.messages >= 2)
        assert await publish(server, "logs", b"") == 7
        nursery.cancel_scope.cancel()


async def test_a_probe_reports_on_its_own_broker_and_reaches_no_handler_of_a_program():
    seen, even, odd = [], lane_wire.NUMBER.pack(4), lane_wire.NUMBER.pack(5)
    async with deployed("peer") as (peer, site):
        site.even.node._remove_handler(lane_wire.PROBE)
        site.even.node.handle_prefix("", seen.append)
        site.link.cut()
        with mock.patch.object(lane_wire, "PROBE_SECONDS", 30):
            await until(lambda: site.gateways[0].brokers.away)
            replies = [await peer.request(lane_wire.PROBE, one) for one in (even, odd, b"", b"bad")]
    assert (replies, seen) == ([even, lane_wire.NO_BROKER, b"", b""], [])


@pytest.mark.slow
async def test_a_cancelled_call_makes_a_lane_avoid_its_path_until_that_recovers():
    async with deployed("group") as (group, site):
        while not all(one.calls for one in group.statistics().values()):
            await publish(group, "jobs", b"")
        paths, bad = groups._lanes[group].by_broker[0].paths, site.fronts[0]
        bad.stall()
        while [one.name for one in paths.avoided] != [bad.address]:
            with trio.move_on_after(2 * groups._SILENCE_SECONDS):
                await publish(group, "jobs", b"")
        bad.restore()
        calls_before = group.statistics()[bad.address].calls
        while group.statistics()[bad.address].calls == calls_before:
            await publish(group, "jobs", b"")
            await trio.sleep(0.01)
        assert group.statistics()[bad.address].state == "healthy"


async def test_without_lanes_the_probe_of_a_frozen_broker_delays_no_other(monkeypatch):
    monkeypatch.setattr(groups, "_SILENCE_SECONDS", 3_600)
    monkeypatch.setattr(groups, "PATIENCE_SECONDS", 3_600)
    monkeypatch.setattr(lane_wire, "PROBE_SECONDS", 3_600)
    async with deployed("group") as (group, site):
        for gateway in site.gateways:
            gateway.node.handle("publish", partial(Brokers.forward, gateway.brokers))
        site.link.stall()
        async with burst(group, 1, partition=1, timeout=None):
            await until(lambda: any(one.calls_in_flight for one in group.statistics().values()))
            lane = groups._lanes[group].by_broker[0]
            while not lane.paths.probed:
                lane.active_at -= 60
                await publish(group, "jobs", b"")
            site.link.restore()
