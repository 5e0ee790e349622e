"""A graceful shutdown finishes the one-way messages that it has accepted, or reports them."""

import queue
import threading
from contextlib import suppress

import pytest
import trio
import trio.testing

import ztransport.sync
from tests.support.backends import (
    CLUSTER,
    HANG_SECONDS,
    TrioBackend,
    every_backend,
    open_node,
    pair,
)

EVENTS = [b"%d" % number for number in range(300)]


def open_blocking(address="127.0.0.1:0", **settings):
    return ztransport.sync.open_node(address, cluster=CLUSTER, node_id="n", tls=None, **settings)


@every_backend
@pytest.mark.parametrize("has_sender_left", [False, True])
def test_a_drain_waits_for_the_handlers_of_one_way_messages(backend, has_sender_left, caplog):
    async def main():
        may_end, stored = backend.Event(), []

        async def store(message):
            await may_end.wait()
            stored.append(message.payload)

        async with pair(backend) as (server, peer):
            server.handle("store", store)
            await peer.send_many("store", EVENTS)
            if has_sender_left:
                await peer.aclose()
            server._drain()
            while server.statistics().unfinished < len(EVENTS):
                await backend.checkpoint()
            may_end.set()
            assert await server.drain(HANG_SECONDS)
            assert sorted(stored) == sorted(EVENTS)
            assert server.statistics().unfinished == 0

    backend.run(main)
    assert "unfinished" not in caplog.text


@every_backend
async def test_a_one_way_handler_can_send_to_other_peers_during_the_drain(backend):
    began, may_continue = backend.Event(), backend.Event()

    async def store(message):
        began.set()
        await may_continue.wait()
        await database.send("insert", message.payload)

    async with open_node(backend) as other, pair(backend) as (server, peer):
        inserted = other.subscribe("insert")
        database = await server.connect(other.address)
        server.handle("store", store)
        await peer.send("store", b"event")
        await began.wait()
        server._drain()
        may_continue.set()
        assert await server.drain(HANG_SECONDS)
        assert (await anext(inserted)).payload == b"event"


@every_backend
@pytest.mark.parametrize("drain_timeout", [0, 0.05])
def test_closing_a_node_logs_its_unfinished_and_unread_one_way_messages(
    backend, drain_timeout, caplog
):
    async def main():
        async with pair(backend, drain_timeout=drain_timeout) as (server, peer):
            server.handle("hang", lambda _: backend.sleep_forever())
            server.handle("ping", lambda _: None)
            server.subscribe("unread")
            await peer.send_many("hang", EVENTS[:3])
            await peer.send_many("unread", EVENTS[:2])
            await peer.request("ping", b"")

    backend.run(main)
    assert "server: 3 one-way messages are unfinished" in caplog.text
    assert "server: 2 one-way messages are unread" in caplog.text


@every_backend
def test_a_one_way_handler_that_calls_drain_does_not_deadlock_on_itself(backend, caplog):
    async def main():
        ended, results = backend.Event(), []

        async def stop(_):
            results.append(await server.drain(HANG_SECONDS))
            ended.set()

        async with pair(backend) as (server, peer):
            server.handle("stop", stop)
            await peer.send("stop", b"")
            await ended.wait()
        assert results == [True]

    backend.run(main)
    assert "unfinished" not in caplog.text


@pytest.mark.parametrize("times_out", [False, True])
def test_a_drain_waits_for_handler_threads_or_counts_their_messages(times_out, caplog):
    may_end, stored = threading.Event(), []

    def store(message):
        may_end.wait(HANG_SECONDS)
        stored.append(message.payload)

    with open_blocking(handler_threads=1) as server:
        server.handle("store", store)
        with open_blocking(None) as client:
            client.connect(server.address).send_many("store", EVENTS)
            assert client.drain(HANG_SECONDS)
        if times_out:
            assert not server.drain(0.05)
        assert server.statistics().unfinished == len(EVENTS)
        may_end.set()
    assert stored == EVENTS[: len(stored)]
    assert len(stored) <= 1 if times_out else len(stored) == len(EVENTS)
    assert ("300 one-way messages are unfinished" in caplog.text) == times_out


@pytest.mark.parametrize("method", ["drain", "close"])
@pytest.mark.parametrize("kind", ["send", "request"])
def test_a_handler_thread_that_drains_or_closes_its_node_does_not_wait_for_itself(method, kind):
    results = queue.SimpleQueue()
    with open_blocking(drain_timeout=3 * HANG_SECONDS) as server, open_blocking(None) as client:
        server.handle("stop", lambda _: results.put(getattr(server, method)()))
        with suppress(ztransport.Error):
            getattr(client.connect(server.address), kind)("stop", b"")
        assert results.get(timeout=HANG_SECONDS) is not False


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
def test_an_interrupt_in_a_trio_handler_exits_open_node_after_a_drain(kind, is_async):
    backend, replies = TrioBackend(), []

    def interrupt(_):
        raise kind

    async def interrupt_in_a_task(message):
        interrupt(message)

    async def main():
        began, block_ended = trio.Event(), trio.Event()

        async def slow(_):
            began.set()
            await block_ended.wait()
            await trio.sleep(0.01)
            return b"done"

        async def call():
            with trio.CancelScope(shield=True):
                replies.append(await peer.request("slow", b""))

        async with open_node(backend, None) as client, trio.open_nursery() as nursery:
            with trio.CancelScope(shield=True), pytest.raises(kind):  # noqa: PT012
                async with open_node(backend) as server:
                    server.handle("slow", slow)
                    server.handle("interrupt", interrupt_in_a_task if is_async else interrupt)
                    peer = await client.connect(server.address)
                    nursery.start_soon(call)
                    await began.wait()
                    await peer.send("interrupt", b"")
                    try:
                        await trio.sleep_forever()
                    finally:
                        block_ended.set()

    with pytest.raises(kind):
        backend.run(main)
    assert replies == [b"done"]


def test_an_interrupt_in_a_trio_handler_during_the_drain_is_raised():
    async def main():
        async def interrupt(_):
            await trio.sleep(0.05)
            raise KeyboardInterrupt

        async with open_node(TrioBackend()) as node:
            node.handle("interrupt", interrupt)
            await (await node.connect(node.address)).send("interrupt", b"")

    with pytest.raises(KeyboardInterrupt):
        TrioBackend().run(main)


@pytest.mark.parametrize(("drain_timeout", "seconds"), [(0, 5), (5, 5), (30, 30)])
def test_a_bare_drain_waits_for_drain_timeout_and_at_least_five_seconds(drain_timeout, seconds):
    async def main():
        async with pair(backend := TrioBackend(), drain_timeout=drain_timeout) as (server, peer):
            server.handle("hang", lambda _: backend.sleep_forever())
            server.handle("ping", lambda _: None)
            await peer.send("hang", b"")
            await peer.request("ping", b"", timeout=None)
            clock.autojump_threshold, began = 0.001, trio.current_time()
            assert not await server.drain()
            assert trio.current_time() - began == pytest.approx(seconds)
            clock.autojump_threshold = 0.1

    trio.run(main, clock=(clock := trio.testing.MockClock()))


@every_backend
@pytest.mark.parametrize("cancel", [False, True])
async def test_a_drains_timeout_cancels_handlers_and_logs_that_unless_cancel_is_false(
    backend, cancel, caplog
):
    began, may_end, steps = backend.Event(), backend.Event(), []

    async def pay(_):
        began.set()
        await may_end.wait()
        steps.append("credited")

    async with pair(backend) as (server, peer):
        server.handle("pay", pay)
        await peer.send("pay", b"")
        await began.wait()
        assert not await server.drain(0.01, cancel=cancel)
        may_end.set()
        await server.drain(HANG_SECONDS)
    assert steps == ([] if cancel else ["credited"])
    assert caplog.text.count("pass cancel=False") == cancel
    assert ("unfinished" in caplog.text) == cancel


def test_queued_handler_threads_still_start_after_a_timeout_with_cancel_false():
    may_end, stored = threading.Event(), []

    def store(message):
        may_end.wait(HANG_SECONDS)
        stored.append(message.payload)

    with open_blocking(handler_threads=1) as server, open_blocking(None) as client:
        server.handle("store", store)
        client.connect(server.address).send_many("store", EVENTS)
        assert client.drain()
        assert not server.drain(0.01, cancel=False)
        may_end.set()
        assert server.drain(HANG_SECONDS, cancel=False)
    assert stored == EVENTS
