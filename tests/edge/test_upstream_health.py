"""Upstreams and gRPC replicas whose proxies fail their health checks."""

from contextlib import suppress
from unittest import mock

import grpc
import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.edges import in_thread
from tests.support.scripted_http2 import (
    DATA,
    END_STREAM,
    WINDOW_UPDATE,
    Request,
    frame,
    headers,
    scripted,
)
from tests.support.upstreams import edge
from tests.support.waiting import HANG_SECONDS, block_until, until
from ztransport._group import health
from ztransport.edge import zeebe

pytestmark = pytest.mark.slow

PLACE, TOPOLOGY = "shop.Orders/Place", f"{zeebe.SERVICE}/Topology"
MESSAGE = b"\x7a\x01x"


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(health, "CHECK_SECONDS", 0.02)


def ending(code):
    """Return a script that ends calls with an HTTP status, or below 100 with a gRPC status."""
    pairs = {b":status": b"%d" % code}
    if code < 100:
        pairs = {b":status": b"200", b"content-type": b"application/grpc"}
        pairs[b"grpc-status"] = b"%d" % code
    return lambda request: headers(request.stream, pairs, END_STREAM)


def not_serving(request):
    return Request(request.connection, request.stream, b"\0\0\0\0\2\x08\x02").echo()


def verdicts(opened, *addresses):
    return [opened._upstreams.pool.replicas[address].health for address in addresses]


async def shares(client, *servers):
    for requests in servers:
        requests.clear()
    for method in [TOPOLOGY] * 2 + [PLACE] * 2:
        assert await in_thread(client.call, method, MESSAGE) == MESSAGE
    return [len(requests) for requests in servers]


@pytest.mark.parametrize("code", [14, 502, 503, 504])
async def test_an_unavailable_upstream_gets_no_calls_until_a_check_passes(code, caplog):
    checks = [ending(code)]
    with (
        scripted(Request.echo) as (good, first),
        scripted(Request.echo, check=lambda request: checks[-1](request)) as (bad, second),
    ):
        async with edge(good, bad) as (opened, client):
            await until(lambda: f"upstream {bad} fails its health check" in caplog.text)
            assert ["down" in each for each in opened.upstreams()] == [False, True]
            assert await shares(client, first, second) == [4, 0]
            checks.append(Request.echo)
            await until(lambda: f"upstream {bad} is up" in caplog.text)
            assert await shares(client, first, second) == [2, 2]
    assert caplog.text.count("fails its health check") == 1


@pytest.mark.parametrize("code", [12, 13, 16, 403, 404, 500, 505])
async def test_other_failures_of_a_check_leave_an_upstream_in_service(code):
    def check(request):
        checks.append(request)
        return ending(code)(request)

    checks = []
    with scripted(Request.echo) as (one, first), scripted(Request.echo, check=check) as found:
        async with edge(one, found[0]) as (_, client):
            await until(lambda: len(checks) > 1)
            assert await shares(client, first, found[1]) == [2, 2]


async def test_unavailable_upstreams_share_the_calls_while_no_other_is_serving():
    checks = [not_serving]
    with (
        scripted(Request.echo, check=ending(502)) as (one, first),
        scripted(Request.echo, check=ending(14)) as (other, second),
        scripted(Request.echo, check=lambda request: checks[-1](request)) as (last, third),
    ):
        async with edge(one, other, last) as (opened, client):
            for check, verdict, expected in [
                (not_serving, "not serving", [2, 2, 0]),
                (Request.echo, "serving", [0, 0, 4]),
                (ending(503), "unavailable", None),
            ]:
                checks.append(check)
                wanted = ["unavailable", "unavailable", verdict]
                await until(lambda wanted=wanted: verdicts(opened, one, other, last) == wanted)
                found = await shares(client, first, second, third)
                assert found == expected if expected else max(found) <= 2
                assert opened.is_healthy


async def test_a_check_that_a_proxy_fails_only_at_its_timeout_counts(monkeypatch):
    def check(request):
        held.append(request)
        return b""

    monkeypatch.setattr(health, "REPLY_SECONDS", 0.002)
    held = []
    with scripted(Request.echo) as (good, first), scripted(Request.echo, check=check) as found:
        async with edge(good, found[0]) as (opened, client):
            await until(lambda: held)
            found[1].send(held[0], ending(504)(held[0]))
            await until(lambda: len(held) == 2)
            await trio.sleep(0.1)  # The second check outlasts several waits for its reply.
            assert verdicts(opened, found[0]) == ["unavailable"]
            assert await shares(client, first, found[1]) == [4, 0]


def event(request):
    return request.begin() + frame(DATA, request.stream, request.body)


@pytest.mark.parametrize(
    ("method", "respond", "verdict"),
    [
        (TOPOLOGY, Request.echo, "serving"),
        (PLACE, Request.echo, "serving"),
        (PLACE, event, "serving"),
        (PLACE, ending(5), "serving"),
        (PLACE, ending(7), "unavailable"),
        (PLACE, ending(503), "unavailable"),
    ],
)
async def test_a_refused_check_does_not_count_after_an_answer(
    method, respond, verdict, monkeypatch
):
    def check(request):
        if not has_called:
            return request.echo()
        refused.append(request)
        return ending(503)(request)

    monkeypatch.setattr(health, "ANSWER_SECONDS", HANG_SECONDS)
    has_called, refused = False, []
    with scripted(respond, check=check) as (address, _):
        async with edge(address) as (opened, client):
            with suppress(grpc.RpcError):
                await in_thread(next, client.channel.unary_stream(f"/{method}")(MESSAGE))
            has_called = True
            await until(lambda: len(refused) > 1)
            assert verdicts(opened, address) == [verdict]


async def test_the_end_of_a_poll_without_jobs_is_an_answer():
    with scripted(ending(0)) as (address, _):
        async with edge(address) as (opened, client):
            poll = zeebe.ActivateJobsRequest(type="pay", maxJobsToActivate=1).SerializeToString()
            assert not await in_thread(
                list, client.channel.unary_stream(f"/{zeebe.ACTIVATE}")(poll)
            )
            assert opened._upstreams.pool.replicas[address].activity.answered_at > 0


async def test_an_open_stream_of_a_group_does_not_excuse_a_refused_check(monkeypatch):
    monkeypatch.setattr(health, "ANSWER_SECONDS", 2 * HANG_SECONDS)
    checks = [Request.echo]
    with scripted(event, check=lambda request: checks[-1](request)) as (address, _):
        async with (
            open_node(TrioBackend(), None) as node,
            zt.open_group(node, address, protocol="grpc") as group,
            group.open_stream(PLACE, MESSAGE, timeout=None) as stream,
        ):
            stream.finish()
            assert await anext(stream) == MESSAGE
            checks.append(ending(502))
            await until(lambda: group._pool.replicas[address].health == "unavailable")


async def test_an_upstream_that_answers_nothing_leaves_until_a_new_check_passes(
    monkeypatch, caplog
):
    for name in ("REPLY_SECONDS", "STALL_SECONDS", "LOST_SECONDS", "LOST_SECONDS_MAX"):
        monkeypatch.setattr(health, name, 0.05)
    checks = [lambda _: b""]
    with (
        scripted(Request.echo) as (good, _),
        scripted(Request.echo, check=lambda request: checks[-1](request)) as (bad, _),
    ):
        async with edge(good, bad) as (opened, _):
            await until(lambda: f"upstream {bad} answers neither calls nor" in caplog.text)
            checks.append(Request.echo)
            await until(lambda: verdicts(opened, bad) == ["serving"])


async def test_a_waiting_job_stream_does_not_excuse_an_unanswered_check(monkeypatch):
    monkeypatch.setattr(health, "STALL_SECONDS", HANG_SECONDS)
    monkeypatch.setattr(health, "REPLY_SECONDS", 0.05)
    with scripted(lambda _: b"", check=lambda _: b"") as (address, requests):
        async with edge(address) as (opened, client):
            waiting = client.streaming()
            await until(lambda: requests)
            monkeypatch.setattr(health, "STALL_SECONDS", 0)
            await until(lambda: verdicts(opened, address) == ["stalled"])
            waiting.cancel()


@pytest.mark.parametrize(
    ("is_down", "has_calls", "ages"),
    [
        (False, False, [11, 21, 41, 61, 61]),
        (True, True, [1, 2, 3, 6, 12, 23, 45, 61]),
        (False, True, [601, 601]),
    ],
)
def test_every_unanswered_check_is_replaced_but_ever_later(is_down, has_calls, ages):
    activity, now = health.Activity(), 0
    for age in ages:
        activity.check_began(now)
        now += age
        assert not activity.gives_up_check(now - 1, is_down=is_down, has_calls=has_calls)
        assert activity.gives_up_check(now, is_down=is_down, has_calls=has_calls)


def test_messages_of_old_streams_show_that_a_server_is_not_frozen_but_are_no_answers():
    (activity := health.Activity()).check_began(0)
    activity.count_stream_messages(5, 1)
    assert not activity.is_answering(5)
    activity.count_stream_messages(9, 1)
    assert [activity.while_unanswered(now, "serving") for now in (11, 12)] == ["serving", "stalled"]


async def test_a_group_ejects_an_unavailable_server_unless_it_is_the_last(caplog):
    def states():
        return [group.statistics()[address].state for address in (good, bad)]

    checks = [Request.echo]
    with (
        scripted(Request.echo, check=lambda request: checks[-1](request)) as (good, _),
        scripted(Request.echo, check=ending(502)) as (bad, requests),
    ):
        async with (
            open_node(TrioBackend(), None) as node,
            zt.open_group(node, [good, bad], protocol="grpc") as group,
        ):
            await until(lambda: states() == ["healthy", "ejected"])
            assert "its health check finds it unavailable" in caplog.text
            checks.append(not_serving)
            await until(lambda: states() == ["ejected", "healthy"])
            assert await group.request(PLACE, b"x") == b"x"
            assert len(requests) == 1


async def test_a_server_is_not_silent_while_its_bytes_are_unread():
    async def result(*_):
        """Judge as if a probe had stayed unanswered, and then the server's bytes had arrived."""
        requests.connections[0].send(frame(WINDOW_UPDATE, 0, (1).to_bytes(4)))
        block_until(lambda: replica.peer._has_unread_input)
        return "silent"

    with scripted(Request.echo, check=lambda _: b"") as (address, requests):
        async with edge(address) as (opened, _):
            replica = opened._upstreams.pool.replicas[address]
            with mock.patch.object(replica.check, "result", result):
                assert await opened._upstreams.pool._check(replica, 0) is None
