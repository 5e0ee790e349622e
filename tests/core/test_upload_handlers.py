"""The block of a finished upload waits for its handler's end, and raises the handler's error."""

import queue
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.backends import TrioBackend, every_backend, pair
from tests.support.blocking import connected
from tests.support.waiting import HANG_SECONDS, block_until, until
from ztransport._core import uploads
from ztransport.testing import crash

TRIO = TrioBackend()
ROWS = [b"%d" % number for number in range(100)]


@pytest.fixture(autouse=True)
def endless_wait(monkeypatch):
    """Makes a block that waits without a reason hang, instead of passing late."""
    monkeypatch.setattr(uploads, "STALL_SECONDS", 3_600)


def fail_to_commit(rows):
    raise zt.Rejected(507, f"the commit of {len(rows)} rows has failed")


async def store_nothing(stream):
    fail_to_commit([row async for row in stream])


async def work_on(stream):
    async for _ in stream:
        pass
    await trio.sleep_forever()


async def upload(peer, before_exit=None, rows=ROWS):
    async with peer.open_stream("store") as stream:
        await stream.send_many(rows)
        stream.finish()
        if before_exit:
            await before_exit(stream)


async def all_acknowledged(stream):
    await stream.acknowledged(stream.sent_count)


async def has_failed(stream):
    await until(lambda: stream.is_closed)


@every_backend
@pytest.mark.parametrize("rows", [ROWS, ROWS[:1]], ids=["many", "single"])
@pytest.mark.parametrize("before_exit", [None, all_acknowledged, has_failed])
async def test_a_commit_that_fails_after_the_last_acknowledgement_is_raised(
    backend, rows, before_exit
):
    async def store(stream):
        collected = [row async for row in stream]
        await until(lambda: opened[0].acknowledged_count == len(rows))
        fail_to_commit(collected)

    async def note(stream):
        opened.append(stream)
        if before_exit:
            await before_exit(stream)

    opened = []
    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        with pytest.raises(zt.Rejected, match=f"commit of {len(rows)} rows") as raised:
            await upload(peer, note, rows)
        assert not raised.value.retry_safe


@every_backend
async def test_a_block_waits_for_a_slow_commit_and_logs_that_once(backend, monkeypatch, caplog):
    async def store(stream):
        rows = [row async for row in stream]
        await until(lambda: "for its handler to end" in caplog.text)
        later = time.monotonic() + 0.05
        await until(lambda: time.monotonic() > later)
        fail_to_commit(rows)

    async def shorten_the_wait(stream):
        await all_acknowledged(stream)
        monkeypatch.setattr(uploads, "STALL_SECONDS", 0.01)

    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        with pytest.raises(zt.Rejected, match="commit of 100 rows"):
            await upload(peer, shorten_the_wait)
    assert caplog.text.count("the block of the stream 'store' has waited") == 1


async def test_the_wait_for_a_handler_can_be_cancelled(monkeypatch, caplog):
    async def shorten_the_wait(stream):
        await all_acknowledged(stream)
        monkeypatch.setattr(uploads, "STALL_SECONDS", 0)

    async with pair(TRIO, drain_timeout=0) as (server, peer):
        server.handle_stream("store", work_on)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(upload, peer, shorten_the_wait)
            await until(lambda: "for its handler to end" in caplog.text)
            tasks.cancel_scope.cancel()
        assert server._running_handlers() == 1


@pytest.mark.parametrize("is_shown", [False, True])
async def test_replies_that_the_block_does_not_read_hide_no_failed_commit(is_shown):
    async def store(stream):
        rows = [row async for row in stream]
        await stream.send(b"committing")
        await until(lambda: is_leaving)
        fail_to_commit(rows)

    async def show_progress(stream):
        with suppress(zt.Rejected):
            async for _ in stream:
                pass

    async def start_showing(stream):
        if is_shown:
            tasks.start_soon(show_progress, stream)
        await all_acknowledged(stream)
        is_leaving.append(True)

    is_leaving = []
    async with pair(TRIO) as (server, peer), trio.open_nursery() as tasks:
        server.handle_stream("store", store)
        with pytest.raises(zt.Rejected):
            await upload(peer, start_showing)


async def test_a_failed_commit_that_the_block_has_read_is_not_raised_again():
    async def read(stream):
        await all_acknowledged(stream)
        with pytest.raises(zt.Rejected):
            await anext(stream)

    async with pair(TRIO) as (server, peer):
        server.handle_stream("store", store_nothing)
        await upload(peer, read)


@pytest.mark.parametrize("end", ["read", "close"])
async def test_a_block_that_has_read_or_closed_waits_for_no_handler(end):
    async def before_exit(stream):
        await all_acknowledged(stream)
        if end == "close":
            stream.close()
        else:
            with trio.move_on_after(0.01):
                await anext(stream)

    async with pair(TRIO, drain_timeout=0) as (server, peer):
        server.handle_stream("store", work_on)
        await upload(peer, before_exit)
        assert server._running_handlers() == 1


async def test_a_download_that_another_task_has_begun_to_read_ends_at_once():
    async def watch(stream):
        async for _ in stream:
            await stream.send(b"event")
        await trio.sleep_forever()

    async def read_for_a_while(stream):
        async with trio.open_nursery() as tasks:
            tasks.start_soon(count_events, stream)
            await all_acknowledged(stream)
            await until(lambda: events)
            tasks.cancel_scope.cancel()

    async def count_events(stream):
        async for event in stream:
            events.append(event)  # noqa: PERF401 - the loop is cancelled

    events = []
    async with pair(TRIO, drain_timeout=0) as (server, peer):
        server.handle_stream("store", watch)
        await upload(peer, read_for_a_while, [b"query"])
    assert events == [b"event"]


async def test_a_handler_that_closes_the_stream_after_the_last_message_fails_no_upload():
    async def take_one(stream):
        await anext(stream)
        stream.acknowledge(1)
        stream.close()

    async with pair(TRIO) as (server, peer):
        server.handle_stream("store", take_one)
        async with peer.open_stream("store") as stream:
            await stream.send(b"row")
            await has_failed(stream)
            stream.finish()
        assert stream.acknowledged_count == 1


@pytest.mark.parametrize("end", ["crash", "drain"])
async def test_a_server_that_ends_before_the_commit_fails_the_upload(end):
    async def stop_server(stream):
        await all_acknowledged(stream)
        if end == "crash":
            crash(server)
        else:
            await server.drain(0)

    async with pair(TRIO, drain_timeout=0) as (server, peer):
        server.handle_stream("store", work_on)
        with pytest.raises(zt.Error) as raised:
            await upload(peer, stop_server)
        assert not raised.value.retry_safe


async def test_a_gateway_relays_the_failure_of_a_commit():
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        broker.node.handle_stream("store", store_nothing)
        with pytest.raises(zt.Rejected, match="commit of 100 rows"):
            await upload(peer)


@pytest.mark.parametrize("before_exit", ["nothing", "wait", "wait while another thread reads"])
def test_a_blocking_upload_raises_the_failure_of_a_commit(before_exit):
    def store(stream):
        rows = list(stream)
        stream.send(b"committing")
        opened = streams.get(timeout=HANG_SECONDS)
        block_until(lambda: opened.acknowledged_count == len(rows))
        fail_to_commit(rows)

    def upload():
        with peer.open_stream("store") as stream:
            stream.send_many(ROWS)
            stream.finish()
            if "reads" in before_exit:
                other.submit(next, stream).result(HANG_SECONDS)
            if "wait" in before_exit:
                stream.acknowledged(stream.sent_count)
            streams.put(stream)

    streams = queue.SimpleQueue()
    with connected() as (node, peer), ThreadPoolExecutor(1) as other:
        node.handle_stream("store", store)
        with pytest.raises(zt.Rejected, match="commit of 100 rows"):
            upload()
