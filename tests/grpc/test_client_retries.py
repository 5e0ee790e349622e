"""Peers and groups retry only calls that a gRPC server has not processed (gRFC A6)."""

import threading
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.scripted_http2 import Request, scripted
from tests.support.upstreams import Upstream
from tests.support.waiting import HANG_SECONDS, until
from ztransport._group import health
from ztransport._group.calls import StreamCall

ECHO = "a.B/Echo"


async def as_request(caller):
    return await caller.request(ECHO, b"ab", timeout=HANG_SECONDS)


async def as_stream(caller):
    async with caller.open_stream(ECHO, b"a", timeout=HANG_SECONDS) as stream:
        await stream.send(b"b")
        stream.finish()
        return b"".join([each async for each in stream])


every_call = pytest.mark.parametrize("call", [as_request, as_stream])
every_caller = pytest.mark.parametrize("kind", ["peer", "group"])


@asynccontextmanager
async def opened(kind, *addresses):
    async with open_node(TrioBackend(), None) as node:
        if kind == "group":
            async with zt.open_group(node, addresses, protocol="grpc") as group:
                yield group
        else:
            yield await node.connect(*addresses, protocol="grpc", pooled=kind == "peer")


def first_then_echo(first):
    responders = iter([first])
    return lambda request: next(responders, Request.echo)(request)


def unprocessed_goaway(request):
    return request.goaway(is_processed=False)


@every_call
@every_caller
@pytest.mark.parametrize("refuse", [Request.reset, unprocessed_goaway])
async def test_a_call_that_the_server_reports_as_unprocessed_is_retried(kind, call, refuse):
    with scripted(first_then_echo(refuse)) as (address, requests):
        async with opened(kind, address) as caller:
            assert await call(caller) == b"ab"
    first, second = requests
    assert first.body == second.body


@every_call
@every_caller
@pytest.mark.parametrize(
    "fail",
    [
        lambda _: None,
        lambda request: request.reset(2),
        lambda request: request.begin() + request.reset(),
        lambda request: request.begin() + unprocessed_goaway(request),
        lambda request: request.echo({b"grpc-status": b"14"}),
    ],
    ids=["closed", "reset", "begun and refused", "begun and goaway", "unavailable"],
)
async def test_a_call_that_may_have_been_processed_is_not_retried(kind, call, fail):
    with scripted(first_then_echo(fail)) as (address, requests):
        async with opened(kind, address) as caller:
            with pytest.raises(zt.Error) as raised:
                await call(caller)
    assert (raised.value.retry_safe, len(requests)) == (False, 1)


@every_call
async def test_a_refused_call_is_retried_only_once(call):
    with scripted(Request.reset) as (address, requests):
        async with opened("peer", address) as peer:
            with pytest.raises(zt.Overloaded) as raised:
                await call(peer)
    assert (raised.value.retry_safe, len(requests)) == (True, 2)


@every_call
async def test_after_goaway_an_unpooled_peer_fails_new_calls_as_retry_safe_and_keeps_its_streams(
    call,
):
    def response(request):
        return request.begin() if request.stream == 1 else unprocessed_goaway(request)

    with scripted(response) as (address, requests):
        async with opened("unpooled", address) as peer, peer.open_stream(ECHO, b"x") as watch:
            watch.finish()
            await watch.wait_headers()
            for _ in range(2):
                with pytest.raises(zt.ShuttingDown) as raised:
                    await call(peer)
                assert raised.value.retry_safe
            assert not watch.is_closed
            await peer.aclose()
    assert len(requests) == 2


@every_call
async def test_a_group_moves_a_refused_call_to_another_server(call):
    with scripted(Request.reset) as (refusing, refused), scripted(Request.echo) as (other, _):
        async with opened("group", refusing, other) as group:
            assert [await call(group) for _ in range(4)] == [b"ab"] * 4
    assert refused


async def test_a_stream_whose_connection_ends_just_before_it_opens_is_opened_again(monkeypatch):
    async def enter_after_the_end(stream, *, may_yield):
        monkeypatch.undo()
        await stream.peer.aclose()
        return await stream._enter(may_yield=may_yield)

    with scripted(Request.echo) as (address, requests):
        async with opened("group", address) as group:
            monkeypatch.setattr(zt.Stream, "_enter", enter_after_the_end)
            assert await as_stream(group) == b"ab"
    assert [each.connection for each in requests] == [2]


async def test_a_refused_stream_moves_on_if_its_next_connection_has_just_ended(monkeypatch):
    async def choose_an_ended_one(call):
        monkeypatch.undo()
        replica = await call.next_replica()
        replica.peer._close()
        return replica

    with scripted(first_then_echo(unprocessed_goaway)) as (address, requests):
        async with opened("group", address) as group, group.open_stream(ECHO, b"x") as stream:
            monkeypatch.setattr(StreamCall, "next_replica", choose_an_ended_one)
            stream.finish()
            assert [each async for each in stream] == [b"x"]
    assert len(requests) == 2


async def test_a_refused_stream_moves_on_if_it_waits_at_a_server_that_sends_goaway():
    has_moved = threading.Event()

    def leave_later(request):
        has_moved.wait(60)
        return request.goaway(is_processed=True) + request.echo()

    one_call_at_a_time = (3).to_bytes(2) + (1).to_bytes(4)
    with (
        scripted(first_then_echo(leave_later), one_call_at_a_time) as (full, running),
        scripted(first_then_echo(unprocessed_goaway)) as (refusing, _),
    ):
        async with opened("group", full, refusing) as group, trio.open_nursery() as tasks:
            await until(lambda: len(group.peers) == 2)
            keys = (str(number) for number in range(1_000))
            key = next(each for each in keys if group.peer_for(each) == group.peers[refusing])
            tasks.start_soon(as_request, group.peers[full])
            await until(lambda: running)
            async with group.open_stream(ECHO, b"x", key=key) as stream:
                stream.finish()
                await until(lambda: group.statistics()[full].calls)
                has_moved.set()
                assert [each async for each in stream] == [b"x"]


async def test_waiting_for_headers_does_not_disturb_the_retry_of_a_refused_stream():
    with scripted(first_then_echo(unprocessed_goaway)) as (address, requests):
        async with opened("group", address) as group, group.open_stream(ECHO, b"x") as stream:
            stream.finish()
            await until(lambda: group.statistics()[address].retries)
            assert await stream.wait_headers() == ()
            assert [each async for each in stream] == [b"x"]
    assert len(requests) == 2


@pytest.mark.slow
@every_caller
async def test_no_call_fails_or_runs_twice_while_the_server_closes_aged_connections(kind):
    async def keep_calling(call):
        for _ in range(150):
            assert await call(caller) == b"ab"

    def respond(request):
        if len(requests) % 50 == 0:
            requests.retire()
        return request.echo()

    with scripted(respond) as (address, requests):
        async with opened(kind, address) as caller, trio.open_nursery() as tasks:
            for call in [as_request, as_stream] * 3:
                tasks.start_soon(keep_calling, call)
    assert len(requests) == 6 * 150
    assert len(requests.connections) > 10


@pytest.mark.parametrize("response", [None, "refuse"])
async def test_a_group_ejects_only_a_server_that_reports_not_serving(response, monkeypatch):
    monkeypatch.setattr(health, "CHECK_SECONDS", 0.02)
    with Upstream() as one, Upstream() as other:
        one.health, other.health = response, b"\x08\x02"
        async with opened("group", one.address, other.address) as group:
            for _ in range(4):
                await as_request(group)
            assert (len(one.calls), len(other.calls)) == (4, 0)
            one.health, other.health = other.health, b"\x08\x01"
            states = ["ejected", "healthy"]
            await until(lambda: [each.state for each in group.statistics().values()] == states)
            for _ in range(4):
                await as_request(group)
            assert (len(one.calls), len(other.calls)) == (4, 4)


async def test_a_group_calls_a_server_that_is_not_serving_if_it_has_no_other():
    with Upstream() as server:
        server.health = b"\x08\x02"
        async with opened("group", server.address) as group:
            assert await as_request(group) == b"ab"
            assert group.statistics()[server.address].state == "ejected"


async def test_a_busy_server_has_one_health_check_outstanding_and_stays_healthy(monkeypatch):
    monkeypatch.setattr(health, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(health, "FIRST_REPLY_SECONDS", 0.01)
    monkeypatch.setattr(health, "REPLY_SECONDS", 0.01)
    checks = []

    def not_serving(request):
        return replace(request, body=b"\0\0\0\0\x02\x08\x02").echo()

    def hold_the_first(request):
        checks.append(request)
        return not_serving(request) if len(checks) > 1 else b""

    with scripted(Request.echo, check=hold_the_first) as (address, server):
        async with opened("group", address) as group:
            await until(lambda: checks)
            for number in range(10):
                assert await as_request(group) == b"ab"
                if number % 3 == 0:
                    server.retire()
                await trio.sleep(0.03)
            assert (len(checks), group.statistics()[address].ejections) == (1, 0)
            server.send(checks[0], not_serving(checks[0]))
            await until(lambda: group.statistics()[address].ejections)
