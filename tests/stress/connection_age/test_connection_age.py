"""Calls survive a grpcio server that retires its connections within milliseconds.

On a busy machine a handshake can outlast that age, so the small scale has a longer one.
"""

import time

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.upstreams import Upstream, edge

ECHO = "a.B/Echo"
CALLERS = 6
SMALL_AGE_MS = 2_000


@pytest.mark.part("client")
@pytest.mark.parametrize("kind", ["peer", "group"])
async def test_no_call_of_our_client_fails_or_runs_twice(kind, scale):
    rounds = scale(5, 75)

    async def keep_calling(caller):
        for _ in range(rounds):
            assert await caller.request(ECHO, b"ab") == b"ab"
            async with caller.open_stream(ECHO, b"a") as stream:
                await stream.send(b"b")
                stream.finish()
                assert [each async for each in stream] == [b"a", b"b"]

    with Upstream(max_connection_age_ms=scale(SMALL_AGE_MS, 50)) as server:
        async with open_node(TrioBackend(), None) as node, trio.open_nursery() as tasks:
            if kind == "group":
                caller = await zt.open_group(node, [server.address], protocol="grpc")
            else:
                caller = await node.connect(server.address, protocol="grpc")
            for _ in range(CALLERS):
                tasks.start_soon(keep_calling, caller)
    assert len(server.calls) == 2 * CALLERS * rounds


@pytest.mark.part("edge")
async def test_no_call_through_an_edge_fails_or_runs_twice(scale):
    with Upstream(max_connection_age_ms=scale(SMALL_AGE_MS, 150)) as server:
        async with edge(server.address) as (_, client):
            end, count = time.monotonic() + 0.8, 0
            while time.monotonic() < end:
                await trio.to_thread.run_sync(client.call, ECHO)
                count += 1
    assert len(server.calls) == count
