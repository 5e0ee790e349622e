"""Dropped streams give way to new ones, and uploads are not cut for that."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

import ztransport as zt
import ztransport.sync
from tests.support.backends import CLUSTER, every_backend, open_node, trio_only
from ztransport._core import dropped, stream_slots

SLOTS = 4
WATCH, STORE = "t.T/Watch", "t.T/Store"
each_protocol = pytest.mark.parametrize("protocol", ["zt/1", "grpc"])


@asynccontextmanager
async def watched(backend, protocol="zt/1", slots=SLOTS):
    """Yield a server with few slots, a peer with default limits, and the served watches."""
    served = []

    async def watch(stream):
        served.append(stream)
        await stream.send(await anext(stream))
        await backend.sleep_forever()

    limits = zt.Limits(streams_max=slots, grpc_calls_max=slots)
    async with (
        open_node(backend, protocols=("zt/1", "grpc"), limits=limits, drain_timeout=0) as server,
        open_node(backend, None, drain_timeout=0) as client,
    ):
        server.handle_stream(WATCH, watch)
        yield server, await client.connect(server.address, protocol=protocol), served


async def query(peer, *payload, subject=WATCH, rows=(b"key",)):
    stream = await peer.open_stream(subject, *payload)
    await stream.send_many(rows)
    stream.finish()
    assert await anext(stream) == rows[0]
    return stream


@every_backend
@each_protocol
async def test_the_oldest_query_is_reset_only_when_its_slot_is_needed(backend, protocol, caplog):
    async with watched(backend, protocol) as (_, peer, served):
        for count in range(1, 4 * SLOTS):
            await query(peer)
            expected = [index < count - SLOTS for index in range(count)]
            assert [stream.is_closed for stream in served] == expected
            assert caplog.text.count("dropped") == (count > SLOTS)


@trio_only
@each_protocol
async def test_concurrent_queries_all_get_a_slot(backend, protocol):
    async def poll():
        for _ in range(5):
            await query(peer)

    tasks = SLOTS if protocol == "zt/1" else 3 * SLOTS  # Only gRPC calls wait for live streams.
    async with watched(backend, protocol) as (_, peer, served), trio.open_nursery() as nursery:
        for _ in range(tasks):
            nursery.start_soon(poll)
    assert len(served) == 5 * tasks


@every_backend
async def test_closed_watches_keep_their_slots_and_the_error_advises_a_reset(backend):
    async with watched(backend) as (_, peer, _):
        for _ in range(2 * SLOTS):
            (await query(peer)).reset(zt.Rejected(1, "no longer watched"))
        for _ in range(SLOTS):
            (await query(peer)).close()
        with pytest.raises(zt.LimitExceeded, match=r"call reset\(\) with an error on a long-lived"):
            await query(peer)


@every_backend
@pytest.mark.parametrize("has_sent", [False, True])
async def test_streams_give_way_as_soon_as_they_are_dropped(backend, has_sent):
    async with watched(backend) as (_, peer, _):
        kept = [await (query(peer) if has_sent else peer.open_stream(WATCH)) for _ in range(SLOTS)]
        with pytest.raises(zt.LimitExceeded, match="use less"):
            await query(peer)
        kept.clear()
        await query(peer)


@pytest.mark.slow
@trio_only
async def test_queries_give_up_the_credit_of_their_opening_payloads(backend):
    async with watched(backend, slots=1_024) as (_, peer, served):
        for size in [0] * 3 + [60_000] * 500:
            await query(peer, bytes(size))
        assert served[0].is_closed
        assert not served[-50].is_closed


@trio_only
async def test_a_query_gives_way_to_a_grpc_request(backend, monkeypatch):
    monkeypatch.setattr(dropped, "DISCARD_SECONDS", 0.01)
    monkeypatch.setattr(stream_slots, "YIELD_SECONDS", 3600)
    async with watched(backend, "grpc") as (server, peer, served):
        server.handle("t.T/Get", lambda _: b"value")
        for _ in range(SLOTS):
            await query(peer)
        assert await peer.request("t.T/Get", b"") == b"value"
        assert [stream.is_closed for stream in served] == [True, False, False, False]


@every_backend
async def test_a_new_stream_waits_for_dropped_uploads_and_cuts_none(backend, monkeypatch):
    monkeypatch.setattr(stream_slots, "UPLOAD_WAIT_SECONDS", 3600)
    may_store, stored = backend.Event(), []

    async def store(stream):
        rows = [row async for row in stream]
        await stream.send(rows[0])
        await may_store.wait()
        stored.append(rows)

    async with watched(backend) as (server, peer, _):
        server.handle_stream(STORE, store)
        for _ in range(SLOTS):
            await query(peer)
            await query(peer, subject=STORE, rows=[b"a", b"b"])
        with pytest.raises(zt.LimitExceeded, match="4 dropped streams stay open"):
            await peer.open_stream(WATCH, timeout=0.01)
        may_store.set()
        await query(peer)
    assert stored == [[b"a", b"b"]] * SLOTS


def test_blocking_queries_give_way():
    def watch(stream):
        stream.send(next(stream))
        with suppress(zt.Error):
            stream.acknowledged(1)

    settings = {"tls": None, "limits": zt.Limits(streams_max=SLOTS), "drain_timeout": 0}
    with ztransport.sync.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="n", **settings) as node:
        node.handle_stream(WATCH, watch)
        peer = node.connect(node.address)
        for _ in range(3 * SLOTS):
            stream = peer.open_stream(WATCH)
            stream.send(b"key")
            stream.finish()
            assert next(stream) == b"key"
