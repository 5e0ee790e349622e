"""The edge balances the calls of other services by load, without knowing their kind."""

import pytest

from tests.support.edges import in_thread
from tests.support.scripted_http2 import DATA, Request, frame, scripted
from tests.support.upstreams import edge
from tests.support.waiting import until
from ztransport._group.balancer import Endpoint
from ztransport.edge import Call
from ztransport.edge.upstream import _load

PLACE, WATCH = "shop.Orders/Place", "shop.Orders/Watch"


def respond(request):
    match request.body[5:]:
        case b"silence":
            return b""
        case b"headers":
            return request.begin()
        case b"event":
            return request.begin() + frame(DATA, request.stream, request.body)
    return request.echo()


def loads(opened):
    return [replica.running for replica in opened._upstreams.pool.replicas.values()]


@pytest.mark.parametrize(
    ("method", "response", "shares"),
    [
        (PLACE, b"silence", [0, 6]),
        (PLACE, b"headers", [0, 6]),
        (PLACE, b"event", [3, 3]),
        (WATCH, b"silence", [3, 3]),
    ],
)
async def test_calls_avoid_an_upstream_with_a_slow_call_but_not_one_with_an_idle_stream(
    method, response, shares
):
    with scripted(respond) as (one, first), scripted(respond) as (other, second):
        async with edge(one, other) as (opened, client):
            waiting = client.channel.unary_stream(f"/{method}")(response)
            await until(lambda: first or second)
            servers = (first, second) if first else (second, first)
            if response == b"event":
                await in_thread(next, waiting)
            await in_thread(client.call, PLACE, b"x")
            for requests in servers:
                requests.clear()
            for _ in range(6):
                await in_thread(client.call, PLACE, b"x")
            assert list(map(len, servers)) == shares
            waiting.cancel()
            await until(lambda: loads(opened) == [0, 0])


async def test_a_retried_call_counts_at_the_upstream_that_processes_it():
    with scripted(Request.reset) as (refusing, refused), scripted(respond) as (address, requests):
        async with edge(refusing, address) as (opened, client):
            await in_thread(client.call, PLACE, b"x")
            calls = [client.channel.unary_unary(f"/{PLACE}").future(b"silence") for _ in range(2)]
            await until(lambda: len(requests) == 3)
            assert refused
            assert sorted(loads(opened)) == [0, 2]
            for call in calls:
                call.cancel()
            await until(lambda: loads(opened) == [0, 0])


def test_waiting_calls_count_only_while_their_method_is_remembered_as_unary():
    load, upstream, call = _load.StreamLoad(), Endpoint("a"), Call(PLACE, b"", {}, None)
    load.add(call)
    load.assign(call, upstream)
    for is_unary in (True, True, False, False, True):
        load.classify(PLACE, is_unary=is_unary)
        assert upstream.running == is_unary
    for number in range(_load.METHODS_MAX):
        assert upstream.running == 1
        load.classify(f"a.B/C{number}", is_unary=True)
    assert upstream.running == 0


def test_a_retry_that_outlives_its_call_adds_no_load():
    load, upstream, call = _load.StreamLoad(), Endpoint("a"), Call(PLACE, b"", {}, None)
    load.classify(PLACE, is_unary=True)
    load.add(call)
    load.remove(call)
    load.assign(call, upstream)
    assert upstream.running == 0
