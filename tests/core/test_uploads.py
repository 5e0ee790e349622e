"""A block that ends with sending ends normally only if its messages are acknowledged.

`test_upload_handlers.py` has the wait for the handler that follows.
"""

import asyncio
import queue
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support.backends import AsyncioBackend, TrioBackend, every_backend, open_node
from tests.support.blocking import connected
from tests.support.waiting import HANG_SECONDS, until
from ztransport._core import uploads

TRIO = TrioBackend()
SUBJECT = "a.Files/Store"
ROWS = [b"%d" % number for number in range(100)]
PROTOCOLS = pytest.mark.parametrize("protocol", ["zt/1", "grpc"])


@asynccontextmanager
async def served(handler, backend=TRIO, protocol="zt/1"):
    async with open_node(backend, protocols=("zt/1", "grpc"), drain_timeout=0) as node:
        node.handle_stream(SUBJECT, handler)
        yield await node.connect(node.address, protocol=protocol)


async def upload(peer, *, finish=True):
    async with peer.open_stream(SUBJECT) as stream:
        await stream.send_many(ROWS)
        if finish:
            stream.finish()


async def ignore(_):
    await trio.sleep_forever()


def refuse(_):
    raise zt.Rejected(8, "the disk is full")


@every_backend
@PROTOCOLS
async def test_leaving_a_finished_upload_waits_until_it_is_acknowledged(backend, protocol):
    async def store(stream):
        await stream.send(b"accepted")  # Nobody reads it.
        async for row in stream:
            await backend.checkpoint()
            stored.append(row)

    stored = []
    async with served(store, backend, protocol) as peer:
        await upload(peer)
        assert stored == ROWS


@every_backend
@PROTOCOLS
async def test_leaving_a_refused_upload_raises_the_refusal(backend, protocol):
    async with served(refuse, backend, protocol) as peer:
        with pytest.raises(zt.Rejected, match="disk is full"):
            await upload(peer)


@PROTOCOLS
async def test_leaving_an_unfinished_upload_resets_it_and_raises(protocol):
    stored = []

    async def store(stream):
        stored.append([row async for row in stream])

    async with served(store, protocol=protocol) as peer:
        with pytest.raises(zt.Error, match=r"100 messages unacknowledged.*finish\(\)") as raised:
            await upload(peer, finish=False)
        assert raised.value.retry == "unknown"
        await upload(peer)
    assert stored == [ROWS]


async def test_an_unfinished_upload_is_reset_although_its_handler_has_finished():
    async def store(stream):
        stream.finish()
        with pytest.raises(zt.Error) as raised:
            async for _ in stream.batches(hold=True):
                pass
        errors.append(raised.value)

    async def cut_short():
        async with peer.open_stream(SUBJECT) as stream:
            await stream.send(b"half")
            await until(lambda: stream.is_peer_finished)

    errors = []
    async with served(store) as peer:
        with pytest.raises(zt.Error, match="unacknowledged"):
            await cut_short()
        await until(lambda: errors)


@PROTOCOLS
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_the_handler_goes_on_after_the_wait_has_ended(protocol, is_cancelled, monkeypatch):
    async def store(stream):
        if is_cancelled:
            await until(lambda: stream.is_peer_finished)
            scope.cancel()
        await resume.wait()
        async for row in stream:
            await stream.send(b"receipt")
            stored.append(row)

    stored, resume = [], trio.Event()
    async with served(store, protocol=protocol) as peer:
        if is_cancelled:
            with trio.CancelScope() as scope:
                await upload(peer)
            assert scope.cancelled_caught
        else:
            monkeypatch.setattr(uploads, "STALL_SECONDS", 0.01)
            with pytest.raises(zt.DeadlineExceeded, match="handler goes on") as raised:
                await upload(peer)
            assert raised.value.retry == "unknown"
        resume.set()
        await until(lambda: stored == ROWS)


async def test_waiting_for_only_some_acknowledgements_confirms_no_upload():
    async def take_one(stream):
        await anext(stream.batches(hold=True))
        stream.acknowledge(1)
        await trio.sleep_forever()

    async def send_ahead():
        async with peer.open_stream(SUBJECT) as stream:
            await stream.send_many(ROWS)
            await stream.acknowledged(1)

    async with served(take_one) as peer:
        with pytest.raises(zt.Error, match="99 of 100"):
            await send_ahead()


@pytest.mark.parametrize("end", ["read", "wait", "reset", "close"])
async def test_a_block_that_has_looked_for_the_outcome_or_given_up_ends_normally(end):
    async def give_up():  # A timer could expire before the wait has begun.
        await trio.testing.wait_all_tasks_blocked()
        scope.cancel()

    async with served(ignore) as peer, peer.open_stream(SUBJECT) as stream, TRIO.tasks() as tasks:
        await stream.send(b"query")
        with trio.CancelScope() as scope:
            tasks.start(give_up)
            if end == "read":
                await anext(stream)
            elif end == "wait":
                await stream.acknowledged(1)
            elif end == "reset":
                stream.reset(zt.Rejected(1, "given up"))
            else:
                stream.close()
    assert (stream.is_closed, stream.acknowledged_count) == (True, 0)


async def test_a_block_with_a_waiting_reader_has_not_only_sent():
    async with served(ignore) as peer, peer.open_stream(SUBJECT) as stream, TRIO.tasks() as tasks:
        stop_watching = tasks.start(stream.__anext__)
        await trio.testing.wait_all_tasks_blocked()
        await stream.send(b"heartbeat")
        stop_watching()
    assert (stream.is_closed, stream.acknowledged_count) == (True, 0)


async def test_a_read_that_was_given_up_confirms_no_later_upload():
    async def send_after_greeting():
        async with peer.open_stream(SUBJECT) as stream:
            with trio.move_on_after(0.01):
                await anext(stream)
            await stream.send(b"row")

    async with served(ignore) as peer:
        with pytest.raises(zt.Error, match="1 of 1"):
            await send_after_greeting()


async def test_a_failure_that_the_block_has_caught_is_not_raised_again():
    async with served(refuse) as peer, peer.open_stream(SUBJECT) as stream:
        await stream.send(b"row")
        await until(lambda: stream.is_closed)
        with pytest.raises(zt.Rejected):
            await stream.send(b"row")


def blocking_upload(peer, subject, *, finish=True):
    with peer.open_stream(subject) as stream:
        stream.send_many(ROWS)
        if finish:
            stream.finish()


def test_a_blocking_upload_follows_the_same_rule(monkeypatch):
    def store(stream):
        stored.extend(stream)

    def store_late(stream):
        resume.get(timeout=HANG_SECONDS)
        late.put(list(stream))

    stored, resume, late = [], queue.SimpleQueue(), queue.SimpleQueue()
    with connected() as (node, peer):
        for handler in (store, store_late, refuse):
            node.handle_stream(handler.__name__, handler)
        blocking_upload(peer, "store")
        assert stored == ROWS
        with pytest.raises(zt.Rejected):
            blocking_upload(peer, "refuse")
        monkeypatch.setattr(uploads, "STALL_SECONDS", 0.01)
        with pytest.raises(zt.DeadlineExceeded, match="handler goes on"):
            blocking_upload(peer, "store_late")
        resume.put(None)
        assert late.get(timeout=HANG_SECONDS) == ROWS
        node.handle_stream("hold", lambda stream: list(stream.batches(hold=True)))
        with pytest.raises(zt.Error, match=r"call finish\(\)"):
            blocking_upload(peer, "hold", finish=False)


async def store_with_receipts(stream, stored):
    async for row in stream:
        await stream.send(b"receipt")
        stored.append(row)


@every_backend
@PROTOCOLS
@pytest.mark.parametrize("reader", ["waiting", "busy", "cancelled"])
@pytest.mark.parametrize("rows", [ROWS, ROWS[:1]], ids=["many", "single"])
async def test_a_finished_upload_waits_whoever_else_reads_it(backend, protocol, reader, rows):
    async def store(stream):
        await until(lambda: stream.is_peer_finished)
        await stream.send(b"accepted")
        await until(lambda: is_leaving)
        await store_with_receipts(stream, stored)

    async def show_progress():
        async for message in stream:
            shown.append(message)
            if reader == "busy":
                await backend.sleep_forever()

    stored, shown, is_leaving = [], [], False
    async with served(store, backend, protocol) as peer, backend.tasks() as tasks:
        async with peer.open_stream(SUBJECT) as stream:
            stop_showing = tasks.start(show_progress)
            await stream.send_many(rows)
            stream.finish()
            await until(lambda: shown)
            if reader == "cancelled":
                stop_showing()
                await backend.checkpoint()
            is_leaving = True
        assert stored == rows
        stop_showing()


@every_backend
async def test_a_refusal_is_raised_although_another_task_has_read_it(backend):
    async def show_progress(stream):
        with pytest.raises(zt.Rejected):
            await anext(stream)
        shown.append("refused")

    async def upload_with_progress():
        async with peer.open_stream(SUBJECT) as stream:
            tasks.start(lambda: show_progress(stream))
            await stream.send_many(ROWS)
            stream.finish()
            await until(lambda: shown)

    shown = []
    async with served(refuse_when_finished, backend) as peer, backend.tasks() as tasks:
        with pytest.raises(zt.Rejected):
            await upload_with_progress()


async def refuse_when_finished(stream):
    await until(lambda: stream.is_peer_finished)
    refuse(stream)


@every_backend
@PROTOCOLS
@pytest.mark.parametrize("is_batched", [False, True])
async def test_a_refusal_that_an_awaited_task_has_caught_is_not_raised_again(
    backend, protocol, is_batched
):
    async def read():
        with pytest.raises(zt.Rejected):
            await anext(stream.batches() if is_batched else stream)

    async with (
        served(refuse_when_finished, backend, protocol) as peer,
        peer.open_stream(SUBJECT) as stream,
    ):
        await stream.send_many(ROWS)
        stream.finish()
        async with backend.tasks() as tasks:
            tasks.start(read)
    assert stream.is_closed


@pytest.mark.parametrize("wait", [asyncio.gather, lambda read: asyncio.wait_for(read, 3_600)])
def test_a_refusal_that_the_block_has_caught_from_a_task_is_not_raised_again(wait):
    async def main():
        async with (
            served(refuse_when_finished, backend) as peer,
            peer.open_stream(SUBJECT) as stream,
        ):
            await stream.send_many(ROWS)
            stream.finish()
            with pytest.raises(zt.Rejected):
                await wait(anext(stream))
        assert stream.is_closed

    backend = AsyncioBackend()
    backend.run(main)


async def watch(stream):
    await anext(stream)
    await stream.send(b"event")
    await trio.sleep_forever()


@pytest.mark.parametrize("end", ["reply", "timeout", "wait", "reply before", "helper task"])
async def test_a_finished_stream_whose_block_has_looked_for_the_outcome_ends_at_once(end):
    async with served(watch) as peer, peer.open_stream(SUBJECT) as stream:
        await stream.send_many(ROWS[: 1 if end in ("reply before", "helper task") else 9])
        if end == "reply before":
            await anext(stream)
        stream.finish()
        if end == "helper task":
            async with trio.open_nursery() as tasks:
                tasks.start_soon(anext, stream)
        elif end in ("reply", "timeout"):
            await anext(stream)
        with trio.move_on_after(0.01):
            if end == "timeout":
                await anext(stream)
            elif end == "wait":
                await stream.acknowledged(stream.sent_count)
    assert (stream.is_closed, stream.acknowledged_count) == (True, 0)


@pytest.mark.parametrize("is_own_read", [False, True])
def test_a_blocking_upload_waits_unless_its_own_thread_has_read(is_own_read):
    def store(stream):
        start.get(timeout=HANG_SECONDS)
        stream.send(b"accepted")
        start.get(timeout=HANG_SECONDS)
        stored.extend(stream)

    stored, start = [], queue.SimpleQueue()
    with connected() as (node, peer), ThreadPoolExecutor(1) as other:
        node.handle_stream("store", store)
        with peer.open_stream("store") as stream:
            stream.send_many(ROWS)
            stream.finish()
            start.put(None)
            if is_own_read:
                next(stream)
            else:
                other.submit(next, stream).result(HANG_SECONDS)
                start.put(None)
        assert stored == ([] if is_own_read else ROWS)
        start.put(None)
