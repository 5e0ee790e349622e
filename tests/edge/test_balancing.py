"""The edge balances calls by load, and streams and failing calls round robin."""

from contextlib import suppress

import grpc
import pytest

from tests.support.edges import in_thread
from tests.support.scripted_http2 import DATA, Request, frame, scripted
from tests.support.upstreams import edge
from tests.support.waiting import until
from ztransport._group.balancer import Endpoint
from ztransport.edge import Call, zeebe
from ztransport.edge._upstream.load import METHODS_MAX, StreamLoad

PLACE, WATCH = "shop.Orders/Place", "shop.Orders/Watch"


def respond(request):
    match request.body[5:]:
        case b"silence":
            return b""
        case b"headers":
            return request.begin()
        case b"event":
            return request.begin() + frame(DATA, request.stream, request.body)
        case b"failure":
            return request.echo({b"grpc-status": b"13"})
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


@pytest.mark.parametrize("unary", [[], [PLACE]])
async def test_an_idle_upstream_gets_only_its_share_of_streams_and_of_calls_that_it_fails(unary):
    def place(payload):
        with suppress(grpc.RpcError):
            client.call(PLACE, payload)

    def watch(payload):
        next(call := client.channel.unary_stream(f"/{WATCH}")(payload))
        call.cancel()

    async def shares(call, payload):
        for count in (2, 4):  # The first round shows the edge how such calls end.
            first.clear()
            second.clear()
            for _ in range(count):
                await in_thread(call, payload)
        return sorted([len(first), len(second)])

    with scripted(respond) as (one, first), scripted(respond) as (other, second):
        async with edge(one, other, unary=unary) as (_, client):
            waiting = client.channel.unary_stream(f"/{PLACE}")(b"silence")
            await until(lambda: first or second)
            assert await shares(place, b"x") == [0, 4]
            assert await shares(watch, b"event") == [2, 2]
            assert await shares(place, b"failure") == [2, 2]
            assert await shares(place, b"x") == [0, 4]
            waiting.cancel()


@pytest.mark.slow
async def test_an_idle_gateway_gets_only_its_share_of_job_streams_and_of_calls_that_it_fails():
    def serve(request):
        if b"result" in request.body:
            return b""
        return request.begin() if b"pay" in request.body else request.echo({b"grpc-status": b"14"})

    def counts(word):
        return [sum(word in request.body for request in each) for each in (first, second)]

    def create(process):
        return zeebe.CreateProcessInstanceRequest(bpmnProcessId=process)

    with scripted(serve) as (one, first), scripted(serve) as (other, second):
        async with edge(one, other) as (_, client):
            method = client.channel.unary_unary(f"/{zeebe.SERVICE}/CreateProcessInstance")
            calls = [method.future(create("result").SerializeToString())]
            await until(lambda: first or second)
            await in_thread(client.refused, "CreateProcessInstance", create("first"))
            for _ in range(4):  # The two methods alternate, as the upstreams do.
                calls.append(client.streaming())
                await in_thread(calls[-1].initial_metadata)
                await in_thread(client.refused, "CreateProcessInstance", create("order"))
            assert counts(b"pay") == counts(b"order") == [2, 2]
            for call in calls:
                call.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("status", [b"3", b"5", b"6", b"9"])
async def test_commands_that_zeebe_rejects_send_no_calls_to_a_busier_gateway(status):
    def serve(request):
        return b"" if b"result" in request.body else request.echo({b"grpc-status": status})

    with scripted(serve) as (one, first), scripted(serve) as (other, second):
        async with edge(one, other) as (_, client):
            method = client.channel.unary_unary(f"/{zeebe.SERVICE}/CreateProcessInstance")
            slow = zeebe.CreateProcessInstanceRequest(bpmnProcessId="result")
            waiting = method.future(slow.SerializeToString())
            await until(lambda: first or second)
            for _ in range(4):
                unknown = zeebe.CreateProcessInstanceRequest(bpmnProcessId="unknown")
                await in_thread(client.refused, "CreateProcessInstance", unknown)
            assert sorted(map(len, (first, second))) == [1, 4]
            waiting.cancel()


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
    load, upstream, call = StreamLoad(), Endpoint("a"), Call(PLACE, b"", {}, None)
    load.add(call)
    load.assign(call, upstream)
    for is_unary in (True, True, False, False, True):
        load.classify(PLACE, is_unary=is_unary)
        assert upstream.running == is_unary
    for number in range(METHODS_MAX):
        assert upstream.running == 1
        load.classify(f"a.B/C{number}", is_unary=True)
    assert upstream.running == 0


def test_a_retry_that_outlives_its_call_adds_no_load():
    load, upstream, call = StreamLoad(), Endpoint("a"), Call(PLACE, b"", {}, None)
    load.classify(PLACE, is_unary=True)
    load.add(call)
    load.remove(call)
    load.assign(call, upstream)
    assert upstream.running == 0
