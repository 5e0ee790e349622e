"""A peer that fails calls at once gets no more than its share of them."""

from contextlib import AsyncExitStack, suppress
from types import SimpleNamespace

import pytest

import ztransport as zt
from tests.support.backends import TrioBackend, every_backend
from tests.support.replicas import key_of, replicas
from tests.support.waiting import until
from ztransport._group import verdicts
from ztransport._group.balancer import REMEMBERED_MAX, Balancer
from ztransport._group.replica import Replica, Target

FAILURE = zt.Rejected(13)


@pytest.fixture
def upstream():
    return Replica("a", Target("a"), None)


def report(upstream, error, *callers, subject="place"):
    pool = SimpleNamespace(is_grpc=True, is_shared=True, now=float, balancer=Balancer())
    for caller in callers:
        verdicts.report(pool, upstream, error, subject, caller)


def steered(upstream, callers):
    return "".join(caller for caller in callers if upstream.fails("place", caller))


def test_only_the_latest_failures_are_remembered(upstream):
    subjects = [str(number) for number in range(REMEMBERED_MAX // 2 + 1)]
    for subject in subjects:
        report(upstream, FAILURE, "x", subject=subject)
    assert [each for each in subjects if not upstream.fails(each, "x")] == subjects[:1]


def test_failures_steer_other_callers_only_while_several_have_just_begun_to_fail(upstream):
    report(upstream, FAILURE, "x", "x")
    assert steered(upstream, "xz") == "x"
    report(upstream, FAILURE, "y")
    assert steered(upstream, "xz") == "xz"
    report(upstream, None, "z")
    report(upstream, FAILURE, "x", "y")
    assert steered(upstream, "xz") == "x"


def test_one_success_does_not_bring_all_new_callers_back_to_a_shedding_upstream(upstream):
    report(upstream, FAILURE, *range(19))
    for expected in ("z", "z", ""):
        report(upstream, None, "z")
        assert steered(upstream, "z") == expected


def test_a_caller_whose_every_other_call_fails_steers_nobody_else(upstream):
    for _ in range(10):
        report(upstream, FAILURE, "x")
        assert steered(upstream, "xz") == "x"
        report(upstream, None, "x")


def test_a_failing_peer_gets_its_turns_of_a_subject_that_alternates_with_another(upstream):
    balancer, busy = Balancer(), Replica("b", Target("b"), None)
    busy.running = 1
    balancer.connected(upstream)
    balancer.connected(busy)
    report(upstream, FAILURE, "")
    chosen = [balancer.pick(0, None, (), subject).name for subject in ["place", "get"] * 4]
    assert (sorted(chosen[::2]), chosen[1::2]) == (list("aabb"), list("aaaa"))


async def refuse(_stream):
    raise zt.Overloaded("no capacity")


async def watch(stream):
    await stream.send(b"open")
    await anext(stream, None)


@every_backend
async def test_a_peer_that_fails_streams_gets_only_its_share_and_stays_in_service(backend):
    async with replicas(backend) as (group, a, b, c), AsyncExitStack() as streams:
        for node, handler in [(a, refuse), (b, watch), (c, watch)]:
            node.handle_stream("watch", handler)
        for _ in range(21):
            stream = await streams.enter_async_context(group.open_stream("watch"))
            try:
                await anext(stream)
            except zt.Overloaded:
                stream.close()
        found = group.statistics()[a.address]
        assert 6 <= found.calls <= 8
        assert found.ejections == 0


@every_backend
async def test_the_failure_of_a_stream_that_is_only_dropped_counts(backend):
    async with replicas(backend) as (group, a, _, _):
        a.handle_stream("watch", refuse)
        with suppress(zt.Overloaded):
            await anext(await group.open_stream("watch", key=await key_of(group, a)))
        await until(lambda: group._pool.replicas[a.address].fails("watch", ""))


async def test_a_stream_that_its_caller_resets_is_no_failure():
    async with replicas(TrioBackend()) as (group, a, _, _):
        a.handle_stream("watch", watch)
        async with group.open_stream("watch", key=await key_of(group, a)) as stream:
            await anext(stream)
            stream.reset(FAILURE)
        assert not group._pool.replicas[a.address].fails("watch", "")
