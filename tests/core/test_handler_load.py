"""Handlers under load: peers take turns, the loop keeps running, and no message is dropped."""

import asyncio
import contextlib
import threading
import time

import pytest

import ztransport as zt
import ztransport.sync
from tests.support.backends import (
    CLUSTER,
    HANG_SECONDS,
    AsyncioBackend,
    every_backend,
    open_node,
    pair,
)
from tests.support.waiting import until

EVENTS = [b"%d" % number for number in range(200)]
SLICE_SECONDS = 0.011

every_kind = pytest.mark.parametrize("kind", ["def", "async def", "suspending"])


def as_kind(backend, kind, function):
    async def in_a_task(message):
        result = function(message)
        if kind == "suspending":
            await backend.checkpoint()
        return result

    return function if kind == "def" else in_a_task


class SlowStore:
    """A handler that uses up a time slice with each call, until it is told to hurry."""

    def __init__(self):
        self.stored, self.is_slow = [], True

    def __call__(self, message):
        if self.is_slow:
            time.sleep(SLICE_SECONDS)
        self.stored.append(message.payload)


@contextlib.asynccontextmanager
async def other_peer(backend, server, node_id="other"):
    async with open_node(backend, None, node_id=node_id) as node:
        yield await node.connect(server.address)


@every_backend
@every_kind
@pytest.mark.parametrize("is_request", [False, True])
def test_a_burst_does_not_delay_another_peers_calls(backend, kind, is_request):
    store = SlowStore()

    async def main():
        async with pair(backend) as (server, peer), backend.tasks() as tasks:
            server.handle("store", as_kind(backend, kind, store))
            server.handle("ping", as_kind(backend, kind, lambda _: b"pong"))
            async with other_peer(backend, server) as other:
                send = peer.request_many if is_request else peer.send_many
                tasks.start(lambda: send("store", EVENTS))
                await until(lambda: store.stored)
                assert await other.request("ping", b"") == b"pong"
                assert len(store.stored) < 32
                store.is_slow = False

    backend.run(main)
    assert store.stored == EVENTS


def test_a_burst_does_not_delay_another_peers_calls_for_threads():
    order, may_go_on = [], threading.Event()

    def note(message):
        may_go_on.wait(HANG_SECONDS)
        order.append(message.payload)

    def node(node_id, **settings):
        settings |= {"cluster": CLUSTER, "node_id": node_id, "tls": None}
        return ztransport.sync.open_node("127.0.0.1:0", **settings)

    with node("server", handler_threads=1) as server:
        server.handle("note", note)
        for name, events in {"busy": EVENTS, "other": [b"other"]}.items():
            with node(name) as client:
                client.connect(server.address).send_many("note", events)
        may_go_on.set()
    assert order.index(b"other") <= 2
    assert [event for event in order if event != b"other"] == EVENTS


@every_backend
@every_kind
def test_queued_messages_are_not_overtaken_on_their_senders_next_connection(backend, kind):
    store = SlowStore()

    async def main():
        async with open_node(backend) as server:
            server.handle("store", as_kind(backend, kind, store))
            for events in (EVENTS[:100], EVENTS[100:]):
                async with other_peer(backend, server) as peer:
                    await peer.send_many("store", events)
            store.is_slow = False

    backend.run(main)
    assert store.stored == EVENTS


@every_backend
@pytest.mark.parametrize("follower", ["request", "stream", "subscription", "reply"])
def test_what_follows_on_a_connection_sees_its_synchronous_handlers_done(backend, follower):
    store = SlowStore()

    async def count(_):
        return b"%d" % len(store.stored)

    async def send_count(stream):
        await stream.send(await count(stream))

    async def main():
        async with open_node(backend) as server, open_node(backend, None) as client:
            server.handle("store", store)
            server.handle("count", count)
            server.handle_stream("count", send_count)
            marks = server.subscribe("mark")
            client.handle("burst", lambda message: burst(message.peer))
            peer = await client.connect(server.address)
            await peer.request("count", b"")
            if follower == "reply":
                await server.peers[0].request("burst", b"")
                assert len(store.stored) == 8
                return
            await burst(peer)
            if follower == "request":
                assert await peer.request("count", b"") == b"8"
            elif follower == "stream":
                async with peer.open_stream("count") as stream:
                    assert await anext(stream) == b"8"
            else:
                await peer.send("mark", b"")
                await anext(marks)
                assert len(store.stored) == 8

    async def burst(peer):
        await peer.send_many("store", EVENTS[:8])

    backend.run(main)


@every_backend
def test_a_request_that_is_cancelled_in_the_backlog_never_runs(backend):
    store = SlowStore()

    async def main():
        async with pair(backend) as (server, peer):
            server.handle("store", store)
            await peer.send_many("store", EVENTS)
            with pytest.raises(zt.DeadlineExceeded):
                await peer.request("store", b"late", timeout=2 * SLICE_SECONDS)
            stored = len(store.stored)
            await until(lambda: len(store.stored) > stored + 8)
            store.is_slow = False
            await peer.request("store", b"last")

    backend.run(main)
    assert store.stored == [*EVENTS, b"last"]


@every_backend
async def test_a_full_pool_holds_messages_back_and_refuses_requests(backend):
    began, stored, may_end = [], [], backend.Event()

    async def store(message):
        began.append(message.payload)
        await may_end.wait()
        stored.append(message.payload)

    async def ping(_):
        return b"pong"

    async with pair(backend) as (server, peer), other_peer(backend, server) as other:
        server.engine._limit_tasks(64)
        server.handle("store", store)
        server.handle("ping", ping)
        await peer.send_many("store", EVENTS)
        await until(lambda: len(began) == 64)
        for caller, subject in ((peer, "ping"), (other, "store")):
            with pytest.raises(zt.Overloaded) as refused:
                await caller.request(subject, b"")
            assert refused.value.retry_safe
        assert await other.request("ping", b"") == b"pong"
        assert len(began) == 64
        may_end.set()
    assert began == EVENTS
    assert len(stored) == len(EVENTS)


@every_backend
async def test_a_call_that_began_in_a_synchronous_handler_is_not_refused_as_safe_to_retry(backend):
    may_end = backend.Event()
    async with pair(backend) as (server, peer):
        server.engine._limit_tasks(1)
        server.handle("wait", lambda _: may_end.wait())
        await peer.send("wait", b"")
        with pytest.raises(zt.Overloaded) as refused:
            await peer.request("wait", b"")
        assert not refused.value.retry_safe
        may_end.set()


@every_backend
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_one_way_message_is_counted_as_lost_unless_a_later_forward_takes_it(backend, kind):
    def forward(message):
        try:
            message.forward(closed)
        except zt.Error:
            if message.payload == b"lost":
                raise
            message.forward(onward)

    async def main():
        nonlocal closed, onward
        async with open_node(backend) as target, pair(backend) as (server, peer):
            events = target.subscribe("event")
            onward = await server.connect(target.address)
            closed = await server.connect(target.address, pooled=False)
            await closed.aclose()
            server.handle("event", as_kind(backend, kind, forward))
            await peer.send_many("event", [b"lost", b"saved"])
            assert (await anext(events)).payload == b"saved"
            assert server.statistics().undelivered == 1

    closed = onward = None
    backend.run(main)


def test_a_reply_in_the_backlog_is_delivered_when_the_last_node_closes():
    async def burst(message):
        await message.peer.send_many("store", EVENTS)
        return b"done"

    async def main():
        async with open_node(backend, drain_timeout=0) as node:
            node.handle("store", SlowStore())
            node.handle("burst", burst)
            peer = await node.connect(node.address)
            call = asyncio.ensure_future(peer.request("burst", b""))
            await until(lambda: peer.statistics().received.replies.messages)
            assert not call.done()
        assert await call == b"done"

    (backend := AsyncioBackend()).run(main)


@every_backend
def test_an_open_stream_and_the_end_of_a_connection_do_not_overtake_a_burst(backend):
    store, seen = SlowStore(), []

    async def read(stream):
        await stream.send(b"open")
        seen.extend([len(store.stored) async for _ in stream])

    async def send_and_leave():
        async with other_peer(backend, server) as peer, peer.open_stream("read") as stream:
            await anext(stream)
            await peer.send_many("store", EVENTS[:20])
            await stream.send(b"commit")
            await stream.finish()

    async def main():
        nonlocal server
        async with open_node(backend) as server, backend.tasks() as tasks:
            server.handle("store", store)
            server.handle_stream("read", read)
            tasks.start(send_and_leave)
            await until(lambda: server.peers)
            await server.peers[0].wait_closed()
            assert len(store.stored) == 20
        assert seen == [20]

    server = None
    backend.run(main)


@every_backend
def test_closing_a_peer_delivers_its_reply_from_the_backlog_at_once(backend):
    store, replies = SlowStore(), []

    async def burst(message):
        await message.peer.send_many("store", EVENTS)
        return b"done"

    async def main():
        async def call():
            replies.append(await peer.request("burst", b"", timeout=HANG_SECONDS))

        async with open_node(backend) as node, backend.tasks() as tasks:
            node.handle("store", store)
            node.handle("burst", burst)
            peer = await node.connect(node.address)
            tasks.start(call)
            await until(lambda: peer.statistics().received.replies.messages)
            await peer.aclose()
            await until(lambda: replies)
            assert len(store.stored) < len(EVENTS)
            store.is_slow = False

    backend.run(main)


@every_backend
def test_a_sender_gets_the_reason_of_a_reset_that_waits_in_the_backlog(backend):
    store = SlowStore()

    async def reject(stream):
        await stream.peer.send_many("store", EVENTS)
        await stream.send(b"last")
        raise zt.Rejected(7, "no")

    async def send_until_refused(stream):
        while True:
            await stream.send(b"row")
            await backend.checkpoint()

    async def main():
        async with open_node(backend) as node:
            node.handle("store", store)
            node.handle_stream("reject", reject)
            peer = await node.connect(node.address)
            async with peer.open_stream("reject") as stream:
                with pytest.raises(zt.Rejected):
                    await send_until_refused(stream)
                store.is_slow = False
                assert await anext(stream) == b"last"
                assert store.stored == EVENTS

    backend.run(main)


def test_the_backlog_is_served_after_a_handler_has_raised_into_the_event_loop():
    class Abort(BaseException):
        pass

    store, errors = SlowStore(), []

    def work(message):
        store(message)
        if len(store.stored) == 20:
            raise Abort

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        async with open_node(backend) as server:
            server.handle("work", work)
            # The sender leaves at once, so that no later event of its own causes a turn.
            async with open_node(backend, None, drain_timeout=0) as client:
                peer = await client.connect(server.address)
                await peer.send_many("work", EVENTS[:22])
                await until(lambda: store.stored)
            await until(lambda: errors)
            for _ in range(50):
                await backend.checkpoint()
            assert len(store.stored) == 22

    (backend := AsyncioBackend()).run(main)
    assert [type(error["exception"]) for error in errors] == [Abort]
