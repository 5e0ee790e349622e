"""A drain waits for every handler except its caller, and none starts after the node has closed."""

import asyncio
import queue
import socket
import threading
import time

import pytest

import ztransport as zt
import ztransport.sync
from tests.support.backends import (
    CLUSTER,
    HANG_SECONDS,
    AsyncioBackend,
    asyncio_only,
    every_backend,
    open_node,
    pair,
)
from tests.support.waiting import until
from ztransport._backends import asyncio as on_asyncio


def open_blocking(address="127.0.0.1:0", **settings):
    return ztransport.sync.open_node(address, cluster=CLUSTER, node_id="n", tls=None, **settings)


@every_backend
async def test_a_drain_waits_for_a_stream_handler_whose_client_has_left(backend):
    began, may_store, stored = backend.Event(), backend.Event(), []

    async def store(stream):
        rows = [row async for row in stream]
        began.set()
        await may_store.wait()
        for _ in range(100):
            await backend.checkpoint()
        stored.extend(rows)

    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        async with peer.open_stream("store") as stream:
            await stream.send(b"row")
            stream.finish()
            await began.wait()
            await stream.acknowledged(1)
            stream.close()
        await peer.aclose()
        may_store.set()
        assert await server.drain(HANG_SECONDS)
        assert stored == [b"row"]


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_drain_waits_for_a_thread_whose_caller_has_left(is_stream):
    began, has_left, steps = threading.Event(), threading.Event(), []

    def transfer(_):
        began.set()
        has_left.wait(HANG_SECONDS)
        time.sleep(0.1)
        steps.append("credited")

    async def call_and_leave():
        async with open_node(AsyncioBackend(), None, drain_timeout=0) as client:
            peer = await client.connect(server.address)
            opening = peer.open_stream if is_stream else peer.request
            call = asyncio.ensure_future(opening("transfer", b""))
            await asyncio.to_thread(began.wait, HANG_SECONDS)
            call.cancel()

    with open_blocking() as server:
        server.handle("transfer", transfer)
        server.handle_stream("transfer", transfer)
        asyncio.run(call_and_leave())
        has_left.set()
        assert server.drain(HANG_SECONDS)
        assert steps == ["credited"]


@every_backend
@pytest.mark.parametrize("is_async", [False, True])
async def test_no_handler_starts_after_its_node_has_closed_and_the_rest_is_safe_to_retry(
    backend, is_async
):
    began, results = [], []

    def work(message):
        began.append(message.payload)
        time.sleep(0.011)

    async def in_a_task(message):
        work(message)

    async with open_node(backend, None) as client, backend.tasks() as tasks:
        async with open_node(backend, drain_timeout=0) as server:
            server.handle("work", in_a_task if is_async else work)
            peer = await client.connect(server.address)

            async def call():
                results.extend(await peer.request_many("work", [b"request"] * 30))

            tasks.start(call)
            while not began or server.peers[0].statistics().received.requests.messages < 30:
                await backend.checkpoint()
        count = len(began)
        for _ in range(20):
            await backend.checkpoint()
    assert len(began) == count < 30
    assert [(type(error), error.retry_safe) for error in results[count:]] == [
        (zt.ShuttingDown, True)
    ] * (30 - count)


@every_backend
async def test_closing_a_node_cancels_its_handlers_and_no_others(backend):
    began, cancelled, may_end = backend.Event(), backend.Event(), backend.Event()

    async def hang(_):
        try:
            began.set()
            await backend.sleep_forever()
        finally:
            cancelled.set()

    async def wait(_):
        await may_end.wait()

    async with pair(backend) as (other, to_other):
        other.handle("wait", wait)
        await to_other.send("wait", b"")
        async with pair(backend, drain_timeout=0) as (server, peer):
            server.handle("hang", hang)
            await peer.send("hang", b"")
            await began.wait()
        await cancelled.wait()
        may_end.set()
        assert await other.drain(HANG_SECONDS)
        assert other.statistics().unfinished == 0


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_call_that_waits_for_a_thread_at_the_close_is_safe_to_retry(is_stream):
    began, may_end = queue.SimpleQueue(), threading.Event()

    def work(call):
        began.put(call.payload)
        may_end.wait(HANG_SECONDS)

    async def call(peer, payload):
        if not is_stream:
            return await peer.request("work", payload)
        async with peer.open_stream("work", payload) as stream:
            return await anext(stream)

    async def main():
        async with open_node(AsyncioBackend(), None) as client:
            peer = await client.connect(server.address)
            calls = asyncio.gather(call(peer, b"1"), call(peer, b"2"), return_exceptions=True)
            await asyncio.to_thread(began.get, timeout=HANG_SECONDS)
            with pytest.raises(zt.NoHandler):
                await peer.request("zt/probe", b"")
            await asyncio.to_thread(server.close)
            return await calls

    with open_blocking(handler_threads=1, stream_threads=1, drain_timeout=0.05) as server:
        server.handle("work", work)
        server.handle_stream("work", work)
        running, waiting = asyncio.run(main())
    may_end.set()
    assert not running.retry_safe
    assert (type(waiting), waiting.retry_safe) == (zt.ShuttingDown, True)
    assert began.empty()


@every_backend
async def test_a_handler_that_closes_its_node_is_not_cancelled(backend):
    ended = backend.Event()

    async def stop(_):
        await server.aclose()
        await backend.checkpoint()
        ended.set()

    async with pair(backend, drain_timeout=2 * HANG_SECONDS) as (server, peer):
        server.handle("stop", stop)
        await peer.send("stop", b"")
        await ended.wait()


@asyncio_only
async def test_a_one_way_message_whose_handler_is_cancelled_is_counted_and_logged_at_once(
    backend, caplog
):
    async def cancel(_):
        asyncio.current_task().cancel()
        await backend.sleep_forever()

    async with pair(backend) as (server, peer):
        server.handle("event", cancel)
        await peer.send("event", b"")
        while "a one-way message on 'event' is unfinished" not in caplog.text:
            await backend.checkpoint()
        assert server.statistics().unfinished == 1


def test_a_drain_does_not_wait_for_a_request_that_was_cancelled_before_any_thread_existed():
    async def call_and_cancel():
        async with open_node(AsyncioBackend(), None, drain_timeout=0) as client:
            peer = await client.connect(server.address)
            # The server's loop is blocked, so it reads the request with its cancellation.
            server._loop.soon(lambda: is_sent.wait(HANG_SECONDS))
            with pytest.raises(zt.DeadlineExceeded):
                await peer.request("work", b"", timeout=0.05)
            await asyncio.sleep(0.01)
            is_sent.set()

    is_sent = threading.Event()
    with open_blocking() as server:
        server.handle("work", lambda _: None)
        asyncio.run(call_and_cancel())
        assert server.drain(HANG_SECONDS)


@pytest.mark.parametrize("how", ["cancelled", "returns", "twice"])
@asyncio_only
async def test_a_drain_that_a_handler_began_still_waits_for_the_last_other_handler(backend, how):
    may_end, drains = backend.Event(), []

    async def slow(_):
        await may_end.wait()

    async def stop(_):
        count = 2 if how == "twice" else 1
        drains.extend(asyncio.create_task(server.drain(HANG_SECONDS)) for _ in range(count))
        if how == "cancelled":
            asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        await asyncio.wait(drains, timeout=0.01 if how == "returns" else None)

    async with pair(backend) as (server, peer):
        server.handle("slow", slow)
        server.handle("stop", stop)
        await peer.send("slow", b"")
        await peer.send("stop", b"")
        while not drains:
            await backend.checkpoint()
        ended, _ = await asyncio.wait(drains, timeout=0.2)
        may_end.set()
        assert not ended
        assert all(await asyncio.gather(*drains))


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe", "grpc"])
@pytest.mark.parametrize("replies", ["before", "during", "after"])
async def test_a_handlers_drain_waits_for_deferred_replies_except_its_own(
    backend, replies, protocol
):
    began, ended, deferred, outcomes = backend.Event(), backend.Event(), [], []

    async def stop(message):
        deferred.append(reply := message.defer())
        if replies == "before":
            reply.send(b"stopping")
        began.set()
        outcomes.append(await server.drain(HANG_SECONDS))
        if replies == "after":
            reply.send(b"stopped")
        else:
            for _ in range(20):
                await backend.checkpoint()
        ended.set()

    async def call(subject):
        assert await peer.request(subject, b"")

    async with (
        open_node(backend, protocols=("zt/1", "zeebe", "grpc")) as server,
        open_node(backend, None) as client,
        backend.tasks() as tasks,
    ):
        server.handle("a.B/Later", lambda message: deferred.append(message.defer()))
        server.handle("a.B/Stop", stop)
        peer = await client.connect(server.address, protocol=protocol)
        tasks.start(lambda: call("a.B/Later"))
        while not deferred:
            await backend.checkpoint()
        tasks.start(lambda: call("a.B/Stop"))
        await began.wait()
        if replies == "during":
            deferred[1].send(b"stopping")
        for _ in range(200):
            await backend.checkpoint()
        assert not outcomes
        deferred[0].send(b"late")
        await ended.wait()
    assert outcomes == [True]


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe", "grpc"])
async def test_a_handler_that_has_drained_and_replied_outlives_its_connection(backend, protocol):
    ended, steps = backend.Event(), []

    async def stop(message):
        try:
            await server.drain(HANG_SECONDS)
            message.defer().send(b"stopped")
            await until(lambda: server.statistics().closed)
            for _ in range(20):
                await backend.checkpoint()
            steps.append("cleaned up")
        finally:
            ended.set()

    async with (
        open_node(backend, protocols=("zt/1", "zeebe", "grpc")) as server,
        open_node(backend, None) as client,
    ):
        server.handle("a.B/Stop", stop)
        peer = await client.connect(server.address, protocol=protocol)
        assert await peer.request("a.B/Stop", b"") == b"stopped"
        await ended.wait()
    assert steps == ["cleaned up"]


@pytest.mark.parametrize("kind", ["send", "request", "open_stream"])
def test_closing_the_last_node_lets_a_cancelled_handler_clean_up(kind, monkeypatch):
    monkeypatch.setattr(on_asyncio, "CLEANUP_SECONDS", HANG_SECONDS)
    cleaned = []

    async def main():
        began = asyncio.Event()

        async def handler(_):
            try:
                began.set()
                await asyncio.Event().wait()
            finally:
                for _ in range(100):
                    await asyncio.sleep(0)
                cleaned.append(kind)

        async with pair(AsyncioBackend(), drain_timeout=0) as (server, peer):
            server.handle("work", handler)
            server.handle_stream("work", handler)
            call = asyncio.ensure_future(getattr(peer, kind)("work", b""))
            await began.wait()
            await server.aclose()
        await asyncio.gather(call, return_exceptions=True)

    AsyncioBackend().run(main)
    assert cleaned == [kind]


def test_closing_the_last_node_ends_a_handler_whose_cleanup_hangs(monkeypatch):
    monkeypatch.setattr(on_asyncio, "CLEANUP_SECONDS", 0.01)
    tasks = []

    async def main():
        began = asyncio.Event()

        async def handler(_):
            tasks.append(asyncio.current_task())
            try:
                began.set()
                await asyncio.Event().wait()
            finally:
                await asyncio.Event().wait()

        async with pair(AsyncioBackend(), drain_timeout=0) as (server, peer):
            server.handle("work", handler)
            await peer.send("work", b"")
            await began.wait()
            await server.aclose()
        assert tasks[0].cancelled()

    AsyncioBackend().run(main)


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_threads_group_call_stops_waiting_for_a_connection_at_the_drains_timeout(is_waiting):
    began, may_call, errors = threading.Event(), threading.Event(), queue.Queue()

    def relay(_):
        began.set()
        may_call.wait(HANG_SECONDS)
        try:
            group.request("onward", b"", timeout=HANG_SECONDS)
        except zt.Error as error:
            errors.put(error)

    with socket.socket() as unreachable, open_blocking() as server, open_blocking(None) as client:
        unreachable.bind(("127.0.0.1", 0))
        group = ztransport.sync.open_group(server, [f"127.0.0.1:{unreachable.getsockname()[1]}"])
        server.handle("relay", relay)
        client.connect(server.address).send("relay", b"")
        assert began.wait(HANG_SECONDS)
        if is_waiting:
            may_call.set()
        assert not server.drain(0.05)
        may_call.set()
        error = errors.get(timeout=2 * HANG_SECONDS)
        assert (type(error), error.retry_safe) == (zt.ShuttingDown, True)
