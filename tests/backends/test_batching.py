"""Tasks that are resumed together behave as if each had awaited a future of its own."""

import asyncio
import contextvars
import gc
import random
import subprocess
import sys
import weakref
from collections import deque
from contextlib import closing, suppress

import anyio
import pytest

import ztransport as zt
from tests.support.backends import HANG_SECONDS, AsyncioBackend, UvloopBackend, open_node, pair
from tests.support.waiting import until
from ztransport._backends import batching
from ztransport._backends.safe_mode import VARIABLE

both_loops = pytest.mark.parametrize(
    "backend", [AsyncioBackend(), UvloopBackend()], ids=["asyncio", "uvloop"]
)
CALLER = contextvars.ContextVar("caller")


@pytest.fixture(autouse=True)
def outside_safe_mode(monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)


def echo(message):
    return message.payload


def holding(count):
    """Return a handler that replies to `count` requests at once."""
    replies = []

    def hold(message):
        replies.append(message.defer())
        if len(replies) == count:
            for reply in replies:
                reply.send(b"")
            replies.clear()

    return hold


async def callbacks_behind_the_third(peer):
    """Count the callbacks that are ready when the third of 50 callers resumes."""

    async def call():
        await peer.request("hold", b"")
        return len(ready)

    ready = batching.ready_queue(asyncio.get_running_loop())
    return (await asyncio.gather(*(call() for _ in range(50))))[2]


@both_loops
@pytest.mark.skipif(not batching.IS_TESTED, reason="this Python keeps real futures")
async def test_tasks_share_a_callback_except_while_the_loop_is_debugged_or_wrapped(backend):
    loop = asyncio.get_running_loop()
    loop.set_debug(False)
    async with pair(backend) as (server, peer):
        server.handle("hold", holding(50))
        assert await callbacks_behind_the_third(peer) < 20
        loop.set_debug(True)
        assert await callbacks_behind_the_third(peer) >= 47
        loop.set_debug(False)
        loop.call_soon = loop.call_soon
        assert await callbacks_behind_the_third(peer) >= 47
        del loop.call_soon
        assert await callbacks_behind_the_third(peer) < 20


@both_loops
@pytest.mark.skipif(not batching.IS_TESTED, reason="this Python keeps real futures")
async def test_lone_callers_get_real_futures_until_a_burst_comes(backend):
    asyncio.get_running_loop().set_debug(False)
    async with pair(backend) as (server, peer):
        server.handle("echo", echo)
        server.handle("hold", holding(50))
        for _ in range(20):
            await peer.request("echo", b"")
        assert await callbacks_behind_the_third(peer) >= 47
        assert await callbacks_behind_the_third(peer) < 20


@both_loops
@pytest.mark.skipif(not batching.IS_TESTED, reason="this Python keeps real futures")
async def test_readers_of_streams_share_a_callback_and_a_cancelled_one_loses_nothing(backend):
    loop, served, resumed = asyncio.get_running_loop(), [], []
    loop.set_debug(False)
    ready = batching.ready_queue(loop)

    async def serve(stream):
        served.append(stream)
        await stream.wait_draining()

    async def read(stream):
        payload = await anext(stream)
        resumed.append(len(ready))
        readers[30].cancel()  # It has been woken, and waits in the batch.
        return payload

    async with pair(backend, drain_timeout=0) as (server, peer):
        server.handle_stream("feed", serve)
        streams = [await peer.open_stream("feed", bytes([number])) for number in range(50)]
        readers = [asyncio.create_task(read(stream)) for stream in streams]
        await until(lambda: len(served) == 50)
        for stream in served:
            await stream.send(stream.payload)
        await asyncio.wait(readers)
        assert resumed[10] < 20
        assert readers.pop(30).cancelled()
        payloads = [reader.result() for reader in readers]
        payloads.insert(30, await anext(streams[30]))
        assert payloads == [bytes([number]) for number in range(50)]


class Burst:
    """A seeded burst of replies and messages, and the order of the client's callbacks and tasks."""

    def __init__(self, seed):
        kinds = {"reply": 24, "error": 2, "soon": 1, "future": 1, "task": 1, "cancel": 1}
        self.steps = random.Random(seed).choices([*kinds], kinds.values(), k=80)
        self.loop = asyncio.get_running_loop()
        self.futures = [self.loop.create_future() for _ in self.steps]
        self.deferred = {}
        self.log = []
        self.is_split = False
        """Whether the burst took several turns, as it may on a busy machine."""

    async def run(self, backend):
        async with (
            open_node(backend, node_id="server") as server,
            open_node(backend, None, node_id="client") as client,
        ):
            server.handle("hold", self.hold)
            client.handle("act", self.act)
            peer = await client.connect(server.address)
            self.tasks = [asyncio.create_task(self.call(peer, n)) for n in range(len(self.steps))]
            await asyncio.gather(*self.tasks)
            await asyncio.sleep(0)

    async def call(self, peer, number):
        with suppress(zt.Rejected, asyncio.CancelledError):
            if self.steps[number] not in ("reply", "error"):
                await self.futures[number]
            elif number % 17:
                await peer.request("hold", bytes([number]))
            else:
                await peer.request_many("hold", [bytes([number])])
        await self.note(number)

    async def note(self, entry):
        self.log.append(entry)
        self.loop.call_soon(self.log.append, f"after {entry}")

    def hold(self, message):
        self.deferred[message.payload[0]] = message.defer()
        if len(self.deferred) < self.steps.count("reply") + self.steps.count("error"):
            return
        for number, step in enumerate(self.steps):
            if step == "reply":
                self.deferred[number].send(b"")
            elif step == "error":
                self.deferred[number].fault(zt.Rejected(5, "no"))
            else:
                message.peer.send_nowait("act", bytes([number]))

    def act(self, message):
        (number,) = message.payload
        self.is_split |= bool(self.log)
        match self.steps[number]:
            case "soon":
                self.loop.call_soon(self.log.append, f"soon {number}")
            case "task":
                self.tasks.append(asyncio.create_task(self.note(f"task {number}")))
            case "cancel":
                self.tasks[number].cancel()
        if not self.futures[number].done():
            self.futures[number].set_result(None)


async def order_of(backend, seed):
    for _ in range(20):
        burst = Burst(seed)
        await burst.run(backend)
        if not burst.is_split:
            return burst.log
    raise AssertionError("no burst arrived in one turn")


@both_loops
@pytest.mark.parametrize("seed", range(10))
async def test_callbacks_run_in_the_order_of_safe_mode(backend, seed, monkeypatch):
    batched = await order_of(backend, seed)
    monkeypatch.setenv(VARIABLE, "1")
    assert batched == await order_of(backend, seed)


@both_loops
@pytest.mark.parametrize("kind", [asyncio.Task, asyncio.tasks._PyTask], ids=["c", "python"])
async def test_each_caller_keeps_its_task_and_context(backend, kind):
    async def call(name):
        token = CALLER.set(name)
        task = asyncio.current_task()
        for _ in range(5):
            assert await peer.request("echo", name) == CALLER.get()
            assert asyncio.current_task() is task
        CALLER.reset(token)

    async with pair(backend) as (server, peer):
        server.handle("echo", echo)
        await asyncio.gather(*(kind(call(b"%d" % number)) for number in range(100)))


@both_loops
async def test_a_caller_can_cancel_those_that_were_woken_with_it(backend):
    async def call(number):
        try:
            await peer.request("hold", b"")
        except asyncio.CancelledError as error:
            return error.args
        return number == 4 and [task.cancel("late") for task in tasks[5:]]

    async with pair(backend) as (server, peer):
        server.handle("hold", holding(9))
        tasks = [asyncio.create_task(call(number)) for number in range(9)]
        assert await asyncio.gather(*tasks) == [False] * 4 + [[True] * 4] + [("late",)] * 4


@both_loops
async def test_anyio_lets_a_caller_have_the_reply_that_has_arrived(backend):
    replies = []

    async def call():
        replies.append(await peer.request("hold", b""))
        group.cancel_scope.cancel()

    async with pair(backend) as (server, peer), anyio.create_task_group() as group:
        server.handle("hold", holding(9))
        for _ in range(9):
            group.start_soon(call)
    assert len(replies) == 9


@both_loops
async def test_a_caller_shows_a_future_and_is_freed_after_a_timeout(backend):
    async def call():
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await peer.request("never", b"")
        await peer.request("echo", b"")

    async with pair(backend, drain_timeout=0) as (server, peer):
        server.handle("echo", echo)
        server.handle("never", lambda _: asyncio.Event().wait())
        task = weakref.ref(asyncio.create_task(call()))
        await asyncio.sleep(0)
        assert "wait_for=<Future pending" in repr(task())
        await task()
        await asyncio.sleep(0)
        gc.collect()
        assert task() is None


def test_a_loop_that_fails_the_self_test_keeps_real_futures():
    class Queue(deque):
        pass

    with closing(asyncio.new_event_loop()) as loop:
        loop.set_debug(False)
        assert (batching.resumer_for(loop) is not None) == batching.IS_TESTED
        loop._ready = Queue()
        assert batching.resumer_for(loop) is None


PROGRAM = """
import asyncio, sys
import uvloop
import ztransport as zt

async def call(peer, number):
    await peer.request("echo", b"")
    if number in (3, 4, 5) and sys.argv[1] == "nests":
        import nest_asyncio2
        nest_asyncio2.apply(loop)
        loop.run_until_complete(asyncio.gather(*tasks[number + 1:], peer.request("echo", b"")))
    elif number in (3, 4, 5):
        raise KeyboardInterrupt

async def main():
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(node.address)
        tasks.extend(asyncio.create_task(call(peer, number)) for number in range(9))
        print((await asyncio.gather(*tasks, return_exceptions=True)).count(None))

tasks = []
loop = (uvloop if sys.argv[1] == "uvloop" else asyncio).new_event_loop()
asyncio.set_event_loop(loop)
running = loop.create_task(main())
for _ in range(4):
    try:
        loop.run_until_complete(running)
    except KeyboardInterrupt:
        pass
"""


@pytest.mark.parametrize(("way", "count"), [("nests", 9), ("asyncio", 6), ("uvloop", 6)])
@pytest.mark.slow
def test_a_caller_that_leaves_or_reenters_the_loop_strands_no_other(way, count):
    if way == "nests":
        pytest.importorskip("nest_asyncio2")
    program = [sys.executable, "-c", PROGRAM, way]
    ended = subprocess.run(program, timeout=HANG_SECONDS, capture_output=True, text=True)
    assert ended.stdout == f"{count}\n", ended.stderr
