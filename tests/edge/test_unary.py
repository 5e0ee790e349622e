"""Methods of other services that the operator declares unary."""

import threading

import grpc
import pytest

import ztransport as zt
from tests.support.edges import in_thread
from tests.support.upstreams import edge, upstream
from ztransport.edge import Access, Rule, zeebe

__all__ = ["upstream"]

Code = grpc.StatusCode
PLACE = "shop.Orders/Place"


async def test_only_declared_methods_are_forwarded_without_a_stream(upstream):
    expected = {PLACE: True, f"{PLACE}All": False, "a.B/C": True, "a.Bc/C": False}
    seen = {}

    async def note(call, proceed):
        seen[call.method] = call.stream is None
        return await proceed(call)

    async with edge(upstream.address, unary=[PLACE, "a.B/*"], interceptors=[note]) as (_, client):
        for method in expected:
            assert await in_thread(client.call, method, b"x") == b"x"
    assert seen == expected


async def test_a_declared_method_still_needs_a_rule_and_a_valid_path(upstream):
    access = Access([Rule(callers=("anonymous",), calls=("a.B/*",))])
    async with edge(upstream.address, unary=[PLACE, "a.B/*"], access=access) as (_, client):
        assert (await in_thread(client.refusal, PLACE))[0] == Code.UNAUTHENTICATED
        assert (await in_thread(client.refusal, f"a.B/../{PLACE}"))[0] == Code.UNIMPLEMENTED
    assert not upstream.calls


@pytest.mark.parametrize(("count", "cause"), [(0, "no reply"), (2, "several replies")])
async def test_a_stream_of_replies_fails_and_names_the_option(upstream, count, cause):
    upstream.methods["Place"] = lambda *_: iter([b"x"] * count)
    async with edge(upstream.address, unary=PLACE) as (_, client):
        code, text = await in_thread(client.refusal, PLACE)
    assert (code, upstream.names) == (Code.INTERNAL, ["Place"])
    assert cause in text
    assert "--unary" in text


@pytest.mark.parametrize(
    ("count", "finishes", "code"),
    [
        (0, True, Code.INTERNAL),
        (2, True, Code.INTERNAL),
        (0, False, Code.ABORTED),
        (1, False, Code.ABORTED),
    ],
)
async def test_a_stream_of_requests_is_not_forwarded_and_names_the_option(
    upstream, count, finishes, code
):
    is_over = threading.Event()

    def requests():
        yield from [b"x"] * count
        is_over.wait(0 if finishes else 60)

    limits = None if finishes else zt.Limits(assembly_grace_ms=20)
    async with edge(upstream.address, unary=PLACE, limits=limits) as (_, client):
        call = client.channel.stream_stream(f"/{PLACE}")(requests())
        text = await in_thread(call.details)
        is_over.set()
    assert (call.code(), upstream.calls) == (code, [])
    assert "--unary" in text


@pytest.mark.parametrize(
    ("method", "problem"),
    [
        *((one, "is not a method") for one in ("", "Place", f"/{PLACE}", "*/*", "a.B/C*", "a.B/")),
        (zeebe.ACTIVATE, "stream of jobs"),
        (f"{zeebe.SERVICE}/*", "stream of jobs"),
        ("grpc.health.v1.Health/Check", "the edge itself"),
    ],
)
async def test_a_declaration_that_cannot_work_is_refused(upstream, method, problem):
    with pytest.raises(zt.ConfigurationError, match=problem):
        async with edge(upstream.address, unary=[method]):
            pass
