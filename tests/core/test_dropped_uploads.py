"""A finished upload outlives its last reference, and a drop that cuts messages is logged."""

import gc
import itertools

import pytest

import ztransport as zt
import ztransport.sync
from tests.support.backends import CLUSTER, every_backend, open_node, pair, trio_only
from tests.support.waiting import block_until
from ztransport._core import dropped

ROWS = [b"%d" % number for number in range(20)]


async def upload(peer):
    stream = await peer.open_stream("store")
    await stream.send_many(ROWS)
    stream.finish()
    return stream


async def released(backend, peer):
    while peer.statistics().streams_open:
        await backend.checkpoint()


@every_backend
@pytest.mark.parametrize("receipt_bytes", [1, 100_000])
@pytest.mark.parametrize("read_count", [0, 2])
async def test_receipts_neither_cut_an_upload_nor_are_acknowledged(
    backend, receipt_bytes, read_count, caplog
):
    stored, served = [], []

    async def store(stream):
        served.append(stream)
        async for row in stream:
            await stream.send(bytes(receipt_bytes))
            await backend.checkpoint()
            stored.append(row)

    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        stream = await upload(peer)
        for _ in range(read_count):
            await anext(stream)
        del stream
        await released(backend, peer)
    assert stored == ROWS
    assert served[0].acknowledged_count == max(0, read_count - 1)
    assert "dropped" not in caplog.text


@every_backend
async def test_a_handler_may_send_after_it_has_acknowledged_everything(backend, monkeypatch):
    monkeypatch.setattr(dropped, "DISCARD_SECONDS", 3600)
    stored = []

    async def store(stream):
        for row in [row async for row in stream]:
            await stream.send(b"receipt")
            await peer.request("round trip", b"")
            stored.append(row)

    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        server.handle("round trip", lambda _: b"")
        await upload(peer)
        await released(backend, peer)
    assert stored == ROWS


@trio_only
async def test_an_upload_in_a_cycle_gets_the_events_that_precede_its_finalizer(
    backend, monkeypatch, caplog
):
    collected, may_begin, ended = [], backend.Event(), backend.Event()

    async def store(stream):
        await may_begin.wait()
        async for _ in stream:
            await stream.send(b"receipt")
        ended.set()

    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        server.handle("round trip", lambda _: b"")
        gc.collect()
        with monkeypatch.context() as patch:
            patch.setattr(zt.Stream, "__del__", lambda stream: collected.insert(0, stream))
            cycle = [await upload(peer)]
            cycle.append(cycle)
            del cycle
            gc.collect()
        may_begin.set()
        await ended.wait()
        await peer.request("round trip", b"")
        collected[0].__del__()
        await released(backend, peer)
        assert collected[0].acknowledged_count == len(ROWS)
    assert "dropped" not in caplog.text


@pytest.mark.slow
@trio_only
@pytest.mark.parametrize("size", [0, 1_000, 1 << 20])
async def test_an_endless_handler_is_bounded_and_then_reset(backend, size, monkeypatch, caplog):
    monkeypatch.setattr(dropped, "DISCARD_SECONDS", 0.001)
    monkeypatch.setattr(dropped, "STALL_SECONDS", 0.05)
    served = []

    async def store(stream):
        served.append(stream)
        for message in itertools.repeat(bytes(size), 100_000):
            await stream.send(message)

    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        await upload(peer)
        await released(backend, peer)
    assert served[0].sent_count * (size + 256) < zt.Limits().connection_bytes_max
    assert "20 messages unacknowledged: its handler has filled the window" in caplog.text


@pytest.mark.slow
@trio_only
@pytest.mark.parametrize("is_download", [False, True])
async def test_endless_handlers_that_share_a_budget_all_end(backend, is_download, monkeypatch):
    monkeypatch.setattr(dropped, "DISCARD_SECONDS", 0.01)
    monkeypatch.setattr(dropped, "STALL_SECONDS", 3600 if is_download else 0.05)
    may_flood, ended = backend.Event(), []

    async def feed(stream):
        await stream.send(await anext(stream))
        await may_flood.wait()
        with pytest.raises(zt.HandlerFailure):
            await stream.send_many([b""] * 100_000)
        ended.append(None)

    async with pair(backend) as (server, peer):
        server.handle_stream("feed", feed)
        for _ in range(8):
            stream = await peer.open_stream("feed")
            await stream.send_many(ROWS[:1] if is_download else ROWS)
            stream.finish()
            await anext(stream)
            del stream
        may_flood.set()
        await released(backend, peer)
    assert len(ended) == 8


@every_backend
@pytest.mark.parametrize("count", [0, 3])
async def test_an_unfinished_drop_is_logged_if_it_cuts_messages(backend, count, caplog):
    async with pair(backend) as (server, peer):
        server.handle_stream("store", lambda _: backend.sleep_forever())
        await (await peer.open_stream("store")).send_many(ROWS[:count])
        await released(backend, peer)
    assert caplog.text.count(f"{count} messages unacknowledged: call finish()") == bool(count)


@every_backend
@pytest.mark.parametrize("drain_timeout", [0, 60])
async def test_a_closing_node_waits_for_a_dropped_upload_or_logs_it(backend, drain_timeout, caplog):
    began, stored = backend.Event(), []

    async def store(stream):
        began.set()
        async for row in stream:
            await stream.send(b"receipt")
            await (backend.checkpoint() if drain_timeout else backend.sleep_forever())
            stored.append(row)

    async with (
        open_node(backend, drain_timeout=0) as server,
        open_node(backend, None, drain_timeout=drain_timeout) as client,
    ):
        server.handle_stream("store", store)
        await upload(await client.connect(server.address))
        await began.wait()
    assert stored == (ROWS if drain_timeout else [])
    assert ("20 messages unacknowledged" in caplog.text) == (not drain_timeout)


@trio_only
@pytest.mark.parametrize("is_upload", [False, True])
async def test_a_dropped_grpc_call_is_cancelled_unless_it_is_an_upload(backend, is_upload, caplog):
    began, ended, stored = backend.Event(), backend.Event(), []

    async def store(stream):
        began.set()
        try:
            async for row in stream:
                await stream.send(b"receipt")
                await backend.checkpoint()
                stored.append(row)
            while not is_upload:
                await stream.send(b"update")
        finally:
            ended.set()

    async with open_node(backend, protocols=("zt/1", "grpc")) as node:
        node.handle_stream("t.T/Store", store)
        peer = await node.connect(node.address, protocol="grpc")
        stream = await peer.open_stream("t.T/Store", ROWS[0])
        await stream.send_many(ROWS[1:] * is_upload)
        stream.finish()
        await began.wait()
        del stream
        await ended.wait()
    assert (stored == ROWS) == is_upload
    assert "dropped" not in caplog.text


def test_a_dropped_blocking_upload_is_stored():
    stored = []

    def store(stream):
        for row in stream:
            stream.send(b"receipt")
            peer.request("round trip", b"")
            stored.append(row)

    with ztransport.sync.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="n", tls=None) as node:
        node.handle_stream("store", store)
        node.handle("round trip", lambda _: b"")
        peer = node.connect(node.address)
        stream = peer.open_stream("store")
        stream.send_many(ROWS)
        stream.finish()
        del stream
        block_until(lambda: peer.statistics().streams_open == 0)
    assert stored == ROWS
