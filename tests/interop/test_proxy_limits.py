"""The documented nginx and Envoy configurations carry whatever the edge alone carries."""

import base64
import random
import threading
import time
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import grpc
import pytest
import trio
from joserfc import jwt
from joserfc.jwk import ECKey

import ztransport as zt
from tests.support.edge_identities import AUDIENCE, idp, shared_idp
from tests.support.edge_proxies import MISSING, running
from tests.support.edges import in_thread
from tests.support.upstreams import edge
from tests.support.waiting import until

__all__ = ["idp", "shared_idp"]

pytestmark = pytest.mark.slow

METHOD, ECHO = "shop.Orders/Place", "shop.Orders/Echo"
OPTIONS = [("grpc.max_metadata_size", 1 << 17), ("grpc.http2.bdp_probe", 0)]


def incompressible(length):
    return base64.b64encode(random.Random(0).randbytes(length)).decode()[:length]


def bearer(idp, **claims):
    claims |= {"iss": idp.issuer, "aud": AUDIENCE, "exp": int(time.time()) + 3_600}
    token = jwt.encode({"alg": "ES256", "kid": "first"}, claims, ECKey.import_key(idp.keys[0]))
    return "authorization", f"Bearer {token}"


@pytest.fixture(params=["no proxy", "nginx", "envoy"])
def serving(request, idp, authority, tmp_path):
    """Serve a stream handler behind the edge and a proxy; the block gets a function to call it."""
    if (name := request.param) in MISSING:
        pytest.skip(MISSING[name])
    settings = {"protocols": ("zt/1", "grpc"), "limits": zt.Limits(streams_max=4_096)}
    settings |= {"cluster": "c", "node_id": "n", "tls": None, "drain_timeout": 0}
    proxy, dial = nullcontext, grpc.insecure_channel
    if name != "no proxy":
        proxy = partial(running, name, tmp_path, authority, issuer=idp.issuer)
        trust = grpc.ssl_channel_credentials(authority.certificate_pem)
        dial = partial(grpc.secure_channel, credentials=trust)

    @asynccontextmanager
    async def upstream(handler):
        async with zt.open_node("127.0.0.1:0", **settings) as node:
            node.handle_stream(METHOD, handler)
            node.handle(ECHO, lambda message: message.payload)
            yield node.address

    @asynccontextmanager
    async def serve(handler, host=lambda block: block):
        def call(*messages, method=METHOD, metadata=(), token=bearer(idp)):  # noqa: B008
            options = {"metadata": [token, *metadata], "timeout": 50, "wait_for_ready": True}
            if len(messages) == 1:  # grpcio starts a thread for each stream of requests
                return channel.unary_stream(f"/{method}")(*messages, **options)
            return channel.stream_stream(f"/{method}")(iter(messages), **options)

        async with host(upstream(handler)) as address, edge(address) as (opened, _):
            with proxy(opened.node.address) as at, dial(at, options=OPTIONS) as channel:
                yield call

    return serve


@asynccontextmanager
async def in_own_loop(block):
    """Hold an ``async with`` block open in another thread's event loop, and yield its value."""

    async def hold():
        async with block as value:
            values.append(value)
            await in_thread(stop.wait)

    values, stop = [], threading.Event()
    async with trio.open_nursery() as tasks:
        tasks.start_soon(in_thread, trio.run, hold)
        try:
            await until(lambda: values)
            yield values[0]
        finally:
            stop.set()


async def test_an_upload_may_be_longer_than_any_message(serving):
    async def count(stream):
        return b"%d" % sum([len(message) async for message in stream])

    async with serving(count) as call:
        assert await in_thread(list, call(*[bytes(4_000_000)] * 3)) == [b"12000000"]


async def test_a_long_token_and_any_request_metadata_arrive(serving, idp):
    sent = {f"key-{number}": "x" for number in range(600)} | {"user_id": "7", "app.zone": "a"}
    seen = {}
    async with serving(lambda stream: seen.update(stream.metadata)) as call:
        await in_thread(list, call(b"", token=bearer(idp, roles=incompressible(23_000))))
        await in_thread(list, call(b"", metadata=sent.items()))
    assert {name: seen.get(name, b"").decode() for name in sent} == sent


async def test_a_long_status_and_any_response_metadata_arrive(serving):
    responses = [
        (incompressible(6_000), {}),
        ("long", {"trace": incompressible(65_000)}),
        ("many", {f"key_{number}": "x" for number in range(1_500)}),
    ]

    async def reject(stream):
        text, metadata = responses[int(await anext(stream))]
        if pairs := {name: value.encode() for name, value in metadata.items()}:
            stream.send_headers(pairs)
            stream.set_trailers(pairs)
        raise zt.Rejected(3, text)

    async with serving(reject) as call:
        for number, (text, metadata) in enumerate(responses):
            response = call(b"%d" % number)
            assert await in_thread(response.details) == text
            assert dict(response.initial_metadata()).items() >= metadata.items()
            assert dict(response.trailing_metadata()).items() >= metadata.items()


async def test_many_waiting_streams_on_one_connection_block_no_call(serving):
    waiting = []

    async def wait(stream):
        waiting.append(stream)
        await trio.sleep_forever()

    # In the edge's loop, the upstream would wait behind the burst, and so fail its health check.
    async with serving(wait, in_own_loop) as call:
        calls = await in_thread(lambda: [call(b"") for _ in range(1_200)])
        await until(lambda: len(waiting) == len(calls))
        assert await in_thread(list, call(b"x", method=ECHO)) == [b"x"]


async def test_streams_that_are_not_read_block_no_call(serving):
    stalled = []

    async def flood(stream):
        try:
            for _ in range(1_000):
                await stream.send(bytes(200_000), timeout=1)
        except zt.DeadlineExceeded:
            stalled.append(stream)
            await trio.sleep_forever()

    async with serving(flood) as call:
        calls = [call(b"") for _ in range(4)]
        await until(lambda: len(stalled) == len(calls))
        assert await in_thread(list, call(bytes(200_000), method=ECHO)) == [bytes(200_000)]
        assert not any(stream.is_closed for stream in stalled)
