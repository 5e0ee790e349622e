"""A subscriber that reaches its broker late gets what was queued meanwhile, or a gap."""

from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from tests.support import broker_parts, roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.pubsub import _source, subscribe
from ztransport.topics import Topics

pytestmark = pytest.mark.default_timeouts
both_kinds = pytest.mark.parametrize("partition", [0, "all"])


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The clock that times starts and the consumption of messages. Only the test advances it."""
    stopped = SimpleNamespace(now=0.0, monotonic=lambda: stopped.now)
    monkeypatch.setattr(_source, "time", stopped)
    monkeypatch.setattr("ztransport.topics._clock.Clock.now", lambda _: 1_000 + stopped.now)
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    monkeypatch.setattr("ztransport.gateway._server.REDIAL_SECONDS", 0.02)
    return stopped


def read_by_another(topics, message, number=0):
    queue = topics.partition(b"jobs", {"partition": b"%d" % number})
    with queue.subscribe() as other:
        queue.append([message])
        queue.acknowledge(other, queue.end)
    return queue


@asynccontextmanager
async def starting(peer, partition, **options):
    """Call `subscribe` in a task; yield its gaps and its first message, which the exit awaits."""

    async def read():
        options.update(partition=partition, on_gap=seen.append)
        async with subscribe(peer, "jobs", **options) as jobs:
            seen.append((await anext(jobs)).payload)

    seen = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        yield seen


@both_kinds
@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize(("retention", "expected"), [(3_600, [b"first"]), (0, [None, b"last"])])
async def test_after_an_outage_a_new_name_gets_the_past_or_else_a_gap(
    partition, is_direct, retention, expected, caplog
):
    async with (
        roles.broker(topics := Topics(None, retention=retention)) as broker,
        linked(broker.node.address) as link,
        roles.gateway(link.address) as gateway,
        roles.client(link.address if is_direct else gateway.node.address) as peer,
    ):
        link.cut()
        await until(lambda: not peer.is_up if is_direct else gateway.brokers.away)
        async with starting(peer, partition) as seen:
            await until(lambda: is_direct or "cannot subscribe" in caplog.text)
            read_by_another(topics, b"first").append([b"last"])
            link.restore()
    assert seen == expected
    assert ("it reached its broker late" in caplog.text) == (not retention)


@both_kinds
@pytest.mark.parametrize(("seconds", "gaps"), [(0.4, []), (0.41, [None])])
async def test_a_slow_broker_causes_a_gap_and_a_prompt_one_none(partition, seconds, gaps, clock):
    async def accept_slowly(stream):
        clock.now = seconds * (stream.metadata["partition"] == b"0")
        await broker_parts.serve_subscriber(broker, stream)

    async with roles.served(topics := Topics(None)) as (broker, peer):
        broker.node.handle_stream("subscribe", accept_slowly)
        read_by_another(topics, b"first").append([b"last"])
        async with starting(peer, partition) as seen:
            pass
    assert seen == [*gaps, b"last"]


@both_kinds
@pytest.mark.parametrize("reason", ["unread", "declared", "position"])
async def test_a_slow_start_that_is_known_to_miss_nothing_reports_no_gap(partition, reason, clock):
    topics = Topics(None, subscribers={"jobs": ["client"]} if reason == "declared" else None)
    position = b"*" * (partition == "all") + b"\1" + bytes(7) + topics.epoch
    async with (
        roles.broker(topics) as broker,
        linked(broker.node.address) as link,
        roles.client(link.address) as peer,
    ):
        if reason == "position":
            read_by_another(topics, b"earlier")
        link.stall()
        async with starting(peer, partition, position=position * (reason == "position")) as seen:
            if reason == "unread":
                topics.partition(b"jobs", {}).append([b"first"])
            else:
                read_by_another(topics, b"first")
            clock.now = 3
            link.restore()
    assert seen == [b"first"]


@pytest.mark.parametrize(("called_at", "gaps"), [(0, [None]), (0.001, [])])
@pytest.mark.parametrize("cause", ["retention", "a slower subscriber"])
async def test_a_late_start_before_the_newest_acknowledgement_reports_its_gap_too(
    cause, called_at, gaps, clock
):
    topics = Topics(None, retention=2 if cause == "retention" else 0)
    async with (
        roles.broker(topics) as broker,
        linked(broker.node.address) as link,
        roles.client(link.address) as peer,
    ):
        queue = read_by_another(topics, b"first")
        link.stall()
        clock.now = called_at
        with nullcontext() if cause == "retention" else queue.subscribe("slow"):
            async with starting(peer, 0) as seen:
                clock.now = 3
                read_by_another(topics, b"last")
                link.restore()
    assert seen == [*gaps, b"last"]


@both_kinds
@pytest.mark.parametrize(("called_at", "gaps"), [(0, [None]), (0.001, [])])
async def test_a_late_start_reports_a_gap_only_if_others_have_consumed_since_the_call(
    partition, called_at, gaps, clock
):
    async with (
        roles.broker(topics := Topics(None)) as broker,
        linked(broker.node.address) as link,
        roles.client(link.address) as peer,
    ):
        read_by_another(topics, b"first")
        clock.now = called_at
        link.stall()
        async with starting(peer, partition) as seen:
            topics.partition(b"jobs", {}).append([b"last"])
            clock.now = 3
            link.restore()
    assert seen == [*gaps, b"last"]


@both_kinds
@pytest.mark.parametrize(("called_at", "gaps"), [(0, [None]), (0.001, [])])
async def test_a_late_start_reports_its_gap_although_the_brokers_first_reply_was_lost(
    partition, called_at, gaps, clock
):
    async with (
        roles.broker(topics := Topics(None, retention=0)) as broker,
        linked(broker.node.address) as link,
        roles.client(link.address, "late") as peer,
    ):
        queue = read_by_another(topics, b"first")
        clock.now = called_at
        link.stall()
        async with starting(peer, partition) as seen:
            clock.now = 3
            with queue.subscribe("late"):  # An earlier attempt, which has created the name.
                queue.append([b"last"])
            link.restore()
    assert seen == [*gaps, b"last"]


@both_kinds
async def test_a_late_restart_reports_no_gap_if_the_broker_has_its_offset(partition, clock):
    async with roles.broker(topics := Topics(None)) as broker, linked(broker.node.address) as link:
        queue = read_by_another(topics, b"earlier")
        async with roles.client(link.address) as peer, subscribe(peer, "jobs"):
            pass
        await until(lambda: queue.absent_count)
        clock.now = 0.001
        async with roles.client(link.address) as peer:
            link.stall()
            async with starting(peer, partition) as seen:
                read_by_another(topics, b"first").append([b"last"])
                clock.now = 3
                link.restore()
    assert seen == [b"first"]


async def test_only_the_partitions_of_the_silent_broker_have_a_gap(monkeypatch):
    async def accept_late(stream):
        if stream.metadata["partition"] == b"1":
            await has_begun.wait()
        await broker_parts.serve_subscriber(broker, stream)

    monkeypatch.setattr("ztransport.pubsub._merge._SILENCE_SECONDS", 0.01)
    has_begun, gaps = trio.Event(), []
    async with roles.served(topics := Topics(None, partitions=2)) as (broker, peer):
        broker.node.handle_stream("subscribe", accept_late)
        read_by_another(topics, b"earlier")
        read_by_another(topics, b"earlier", 1)  # A partition that is created later knows the name.
        async with subscribe(peer, "jobs", partition="all", on_gap=gaps.append) as jobs:
            read_by_another(topics, b"first", 1).append([b"last"])
            assert gaps == []
            has_begun.set()
            assert ((await anext(jobs)).payload, gaps) == (b"last", [None])


async def test_a_stored_position_still_waits_for_a_partition_that_it_never_reached(clock):
    async with roles.served(topics := Topics(None, partitions=2)) as (_, peer):
        read_by_another(topics, b"first", 1).append([b"last"])
        clock.now = 60
        position = b"*" + bytes(8) + topics.epoch + b"\xff" * 16
        async with starting(peer, "all", position=position) as seen:
            pass
    assert seen == [None, b"last"]


async def test_many_partitions_may_take_longer_to_open_but_only_while_they_are_read(clock):
    async def accept_slowly(stream):
        clock.now += 0.5 if stream.metadata["partition"] == b"1" else 0
        await broker_parts.serve_subscriber(broker, stream)

    async with roles.broker(topics := Topics(None, partitions=64)) as broker:
        broker.node.handle_stream("subscribe", accept_slowly)
        for partition, gaps in (("all", []), (1, [None])):
            await until(lambda: not any(one.subscribers_count for one in topics))
            read_by_another(topics, b"first", 1).append([b"last"])
            async with (
                roles.client(broker.node.address, f"reader of {partition}") as peer,
                starting(peer, partition) as seen,
            ):
                pass
            assert seen[:-1] == gaps


def test_late_starts_are_logged_once_a_minute(caplog, monkeypatch, clock):
    monkeypatch.setattr("ztransport._broker.throttle.time", clock)
    warnings = _source.Warnings()
    for seconds, lines in ((0, 1), (59, 1), (60, 2)):
        clock.now = seconds
        warnings.late_start("jobs")
        assert len(caplog.records) == lines
