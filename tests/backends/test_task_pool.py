"""Async handlers that do not suspend share tasks, and cannot observe the reuse."""

import asyncio
import contextvars
import functools
import itertools
import types
import weakref

import pytest
import trio

import ztransport as zt
from tests.support.backends import (
    HANG_SECONDS,
    AsyncioBackend,
    TrioBackend,
    UvloopBackend,
    asyncio_only,
    every_backend,
    pair,
)
from tests.support.threads import IS_FREE_THREADED
from tests.support.waiting import until
from ztransport._backends import asyncio as on_asyncio
from ztransport._backends import reuse
from ztransport._backends import trio as on_trio
from ztransport._backends.safe_mode import is_safe_mode

asyncio_backends = pytest.mark.parametrize(
    "backend", [AsyncioBackend(), UvloopBackend()], ids=["std", "uv"]
)

CALLER = contextvars.ContextVar("caller", default=b"nobody")
BURST = [b"%d" % number for number in range(300)]
SUBJECTS = itertools.count()


def is_reused(backend):
    return not is_safe_mode() and (backend.name == "trio" or not IS_FREE_THREADED)


@pytest.fixture
def spawned(monkeypatch):
    """Record every task that the handler pool spawns, without holding a reference to it."""
    workers = []
    for loop in (on_asyncio.Loop, on_trio.Loop):

        def work(self, worker, work=loop._work):
            workers.append(worker)
            return work(self, worker)

        monkeypatch.setattr(loop, "_work", work)
    return workers


def current_task(backend):
    return trio.lowlevel.current_task() if backend.name == "trio" else asyncio.current_task()


@every_backend
def test_a_burst_of_short_handlers_runs_in_order_in_few_tasks(backend, spawned):
    seen = []

    async def note(message):
        seen.append(message.payload)
        return message.payload

    async def main():
        async with pair(backend) as (server, peer):
            server.handle("note", note)
            for payload in BURST[:2]:
                await peer.request("note", payload)
            assert await peer.request_many("note", BURST[2:]) == BURST[2:]

    backend.run(main)
    assert seen == BURST
    assert len(spawned) < len(BURST) / 10 if is_reused(backend) else len(spawned) >= len(BURST)


async def meet_in_handlers(backend, server, peer):
    """Make a burst of requests whose handlers all wait for the last one."""
    arrived, all_arrived = [], backend.Event()

    async def meet(message):
        arrived.append(message.payload)
        if len(arrived) == len(BURST):
            all_arrived.set()
        await all_arrived.wait()
        return message.payload

    subject = f"meet-{next(SUBJECTS)}"
    server.handle(subject, meet)
    assert await peer.request_many(subject, BURST) == BURST


def pooled_tasks(server):
    loop = server._current_worker.__self__
    workers = loop._workers if isinstance(loop, on_trio.Loop) else loop._tasks
    return sum(worker is not None for worker in workers.values())


@every_backend
async def test_handlers_that_wait_for_each_other_all_run(backend):
    async with pair(backend) as (server, peer):
        await meet_in_handlers(backend, server, peer)


@pytest.mark.slow
@every_backend
async def test_the_tasks_of_a_burst_wait_for_the_next_one_and_then_end(backend):
    if not is_reused(backend):
        pytest.skip("no task is reused")
    async with pair(backend) as (server, peer):
        await meet_in_handlers(backend, server, peer)
        assert pooled_tasks(server) > len(BURST) / 2
        await until(lambda: pooled_tasks(server) == 0)
        await meet_in_handlers(backend, server, peer)


@pytest.mark.slow
@every_backend
async def test_a_trickle_of_requests_does_not_keep_the_tasks_of_a_burst(backend):
    async def echo(message):
        return message.payload

    async with pair(backend) as (server, peer):
        server.handle("echo", echo)
        await meet_in_handlers(backend, server, peer)
        while pooled_tasks(server) > 1:
            assert await peer.request("echo", b"x") == b"x"


@asyncio_backends
@pytest.mark.parametrize("change", ["variable", "attribute"])
async def test_few_tasks_are_watched_while_every_handler_prevents_their_reuse(
    backend, spawned, monkeypatch, change
):
    if not is_reused(backend):
        pytest.skip("no task is reused")
    watched, probe = itertools.count(), reuse.getweakrefcount
    monkeypatch.setattr(reuse, "getweakrefcount", lambda task: (next(watched), probe(task))[1])

    async def swap(message):
        before = CALLER.get()
        if message.payload and change == "variable":
            CALLER.set(message.payload)
        elif message.payload:
            asyncio.current_task().user = message.payload
        return before

    CALLER.set(b"opener")
    async with pair(backend) as (server, peer):
        server.handle("swap", swap)
        assert await peer.request_many("swap", BURST) == [b"opener"] * len(BURST)
        # A watched task is probed twice, before and after its handler.
        assert next(watched) < len(BURST) / (10 if change == "variable" else 2)
        spawned.clear()
        for _ in BURST:
            assert await peer.request("swap", b"") == b"opener"
        assert len(spawned) < len(BURST) / 4


@asyncio_backends
@pytest.mark.parametrize("change", ["reference", "name", "attribute", "callback"])
async def test_a_task_that_is_changed_while_it_is_idle_runs_no_further_handler(backend, change):
    kept, marked = [], set()
    changes = {
        "reference": kept.append,
        "name": lambda task: task.set_name("changed"),
        "attribute": lambda task: setattr(task, "user", "ann"),
        "callback": lambda task: task.add_done_callback(id),
    }

    async def name(_):
        return asyncio.current_task().get_name().encode()

    def change_idle_tasks():
        for task in asyncio.all_tasks():
            if task.get_coro().__qualname__ == "Loop._work":
                changes[change](task)
                marked.add(task.get_name().encode())

    async with pair(backend) as (server, peer):
        server.handle("name", name)
        await meet_in_handlers(backend, server, peer)
        change_idle_tasks()
        assert bool(marked) == is_reused(backend)
        assert marked.isdisjoint(await peer.request_many("name", BURST))


@every_backend
@pytest.mark.parametrize("suspends", [False, True])
async def test_each_request_of_a_burst_has_its_own_context_variables(backend, suspends):
    async def swap(message):
        before = CALLER.get()
        if int(message.payload) % 3:
            CALLER.set(message.payload)
            if suspends:
                await backend.checkpoint()
            assert CALLER.get() == message.payload
        return before

    CALLER.set(b"opener")
    async with pair(backend) as (server, peer):
        server.handle("swap", swap)
        for _ in range(3):
            assert set(await peer.request_many("swap", BURST)) == {b"opener"}


@pytest.mark.skipif(is_safe_mode(), reason="no task is reused")
async def test_trio_switches_handler_contexts_without_an_extra_loop_iteration(spawned):
    passes = set()

    async def note(message):
        CALLER.set(message.payload)
        passes.add(server.statistics().turns)
        return trio.lowlevel.current_task().context[CALLER]

    async with pair(TrioBackend()) as (server, peer):
        server.handle("note", note)
        assert await peer.request_many("note", BURST) == BURST
        # An extra iteration would make one for each message. Preemption adds only a few dozen.
        assert len(passes) < len(BURST) / 4
        before = len(spawned)
        for _ in range(20):
            await peer.request_many("note", BURST[:3])
    assert len(spawned) - before < 5


@pytest.mark.parametrize("payload", [b"fail", b"thread", b"timeout", b"foreign"])
async def test_a_trio_handler_in_a_reused_task_can_fail_time_out_and_use_threads(
    caplog, monkeypatch, payload
):
    @types.coroutine
    def foreign():
        yield "not for Trio"

    async def choose(message):
        CALLER.set(message.payload)
        if message.payload == b"thread":
            return await trio.to_thread.run_sync(trio.from_thread.run_sync, CALLER.get)
        if message.payload == b"timeout":
            with trio.move_on_after(0):
                await trio.sleep_forever()
        if message.payload == b"foreign":
            with pytest.raises(TypeError):
                await foreign()
        if message.payload == b"fail":
            raise ValueError
        return CALLER.get()

    logged = []

    def note(record):
        if record.exc_info:
            logged.append(CALLER.get())
        return False

    monkeypatch.setattr(caplog.handler, "filters", [note])
    async with pair(TrioBackend()) as (server, peer):
        server.handle("choose", choose)
        replies = await peer.request_many("choose", [b"1", payload, b"2"])
    assert replies[::2] == [b"1", b"2"]
    assert (logged == [payload]) if payload == b"fail" else (replies[1] == payload)


@every_backend
@pytest.mark.parametrize("sets_variable", [False, True])
@pytest.mark.slow
async def test_a_failure_or_a_cancellation_ends_only_its_own_request(backend, sets_variable):
    cancelled = backend.Event()

    async def choose(message):
        if sets_variable:
            CALLER.set(message.payload)
        if message.payload == b"fail":
            raise zt.Rejected(1, "no")
        if message.payload == b"hang":
            try:
                await backend.sleep_forever()
            finally:
                cancelled.set()
        return message.payload

    async with pair(backend) as (server, peer):
        server.handle("choose", choose)
        replies = await peer.request_many("choose", [b"1", b"fail", b"2", b"hang", b"3"], timeout=1)
        assert replies[::2] == [b"1", b"2", b"3"]
        assert [type(reply) for reply in replies[1::2]] == [zt.Rejected, zt.DeadlineExceeded]
        await cancelled.wait()
        assert await peer.request_many("choose", BURST) == BURST


def call_in_every_way(backend, handler, prepare=lambda: None):
    """Call a handler singly and in a burst, once the pool has idle tasks. Return the call count."""

    async def echo(message):
        return message.payload

    async def main():
        async with pair(backend) as (server, peer):
            server.handle("echo", echo)
            server.handle("call", handler)
            for _ in range(3):
                await peer.request("echo", b"")
            prepare()
            for _ in range(5):
                assert await peer.request("call", b"") == b""
            assert await peer.request_many("call", [b""] * 50) == [b""] * 50

    backend.run(main)
    return 55


@every_backend
@pytest.mark.parametrize("suspends", [False, True])
@pytest.mark.parametrize("kind", [set, weakref.WeakSet])
def test_a_task_that_a_handler_keeps_a_reference_to_is_not_reused(backend, kind, suspends):
    tasks = kind()

    async def keep(_):
        assert current_task(backend) not in tasks
        tasks.add(current_task(backend))
        if suspends:
            await backend.checkpoint()

    call_in_every_way(backend, keep)


@every_backend
def test_a_task_name_set_by_one_handler_is_not_seen_by_the_next(backend):
    async def rename(_):
        task = current_task(backend)
        if backend.name == "trio":
            before, task.name = task.name, "mine"
        else:
            before = task.get_name()
            task.set_name("mine")
        assert before != "mine"

    call_in_every_way(backend, rename)


@asyncio_backends
def test_a_task_attribute_set_by_one_handler_is_not_seen_by_the_next(backend):
    async def mark(_):
        assert not hasattr(asyncio.current_task(), "user")
        asyncio.current_task().user = "ann"

    call_in_every_way(backend, mark)


@asyncio_backends
def test_a_task_done_callback_added_by_a_handler_runs_when_that_call_ends(backend):
    noted, done = itertools.count(), []

    async def note(_):
        number = next(noted)
        asyncio.current_task().add_done_callback(lambda _: done.append(number))
        if number < 5:
            assert done == list(range(number))

    count = call_in_every_way(backend, note)
    assert sorted(done) == list(range(count))


@asyncio_backends
@pytest.mark.parametrize("is_eager", [False, True])
def test_a_task_factory_creates_a_task_for_each_call(backend, is_eager):
    if is_eager and not hasattr(asyncio, "eager_task_factory"):
        pytest.skip("needs Python 3.12")
    number, numbers, seen = contextvars.ContextVar("number"), itertools.count(), []

    def factory(loop, coroutine, **_):
        context = contextvars.copy_context()
        context.run(number.set, next(numbers))
        eager = {"eager_start": True} if is_eager else {}
        return asyncio.Task(coroutine, loop=loop, context=context, **eager)

    async def note(_):
        seen.append(number.get())

    count = call_in_every_way(
        backend, note, lambda: asyncio.get_running_loop().set_task_factory(factory)
    )
    assert len(set(seen)) == count


@pytest.mark.skipif(not hasattr(asyncio, "eager_task_factory"), reason="needs Python 3.12")
@asyncio_only
async def test_a_handler_in_an_eager_task_can_drain_its_own_node(backend):
    async def stop(_):
        drained.set_result(await server.drain(HANG_SECONDS / 2))

    loop = asyncio.get_running_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    drained = loop.create_future()
    async with pair(backend) as (server, peer):
        server.handle("stop", stop)
        await peer.send("stop", b"")
        assert await drained


def test_a_trio_instrument_sees_a_task_for_each_call():
    fresh = set()

    class Spawns(trio.abc.Instrument):
        def task_spawned(self, task):
            fresh.add(id(task))

    async def note(_):
        task = id(trio.lowlevel.current_task())
        assert task in fresh
        fresh.remove(task)

    call_in_every_way(TrioBackend(), note, lambda: trio.lowlevel.add_instrument(Spawns()))


@every_backend
def test_task_reuse_is_disabled_if_references_to_a_task_cannot_be_detected(
    backend, spawned, monkeypatch
):
    monkeypatch.setattr(reuse, "_is_watchable", {})
    monkeypatch.setattr(reuse, "getweakrefcount", lambda _: 0)

    async def nothing(_):
        pass

    assert call_in_every_way(backend, nothing) + 3 <= len(spawned)


@asyncio_backends
@pytest.mark.parametrize("is_idle", [False, True])
async def test_a_message_is_still_handled_if_its_pool_task_is_cancelled_before_it_runs(
    backend, is_idle
):
    async def echo(message):
        return message.payload

    own = asyncio.current_task()

    def cancel_others(_):
        for task in asyncio.all_tasks() - {own}:
            task.cancel()

    async with pair(backend) as (server, peer):
        server.handle("echo", echo)
        server.handle("cancel", cancel_others)
        for _ in range(3 * is_idle):
            await peer.request("echo", b"")
        for _ in range(10):  # All but the first message of a burst arrive in one loop iteration.
            peer.send_nowait("echo", b"")
            peer.send_nowait("cancel", b"")
        assert await peer.request("echo", b"served") == b"served"
        assert server.statistics().unfinished == 0


@every_backend
@pytest.mark.parametrize("is_decorated", [False, True])
def test_handlers_that_suspend_start_in_the_order_of_their_messages(backend, is_decorated):
    seen = []

    async def note(message):
        seen.append(message.payload)
        await backend.checkpoint()

    def decorated(message):
        if int(message.payload) % 3:
            CALLER.set(message.payload)
        return note(message)

    async def main():
        async with pair(backend) as (server, peer):
            server.handle("note", decorated if is_decorated else note)
            for _ in range(10):
                await peer.send_many("note", BURST)
                await peer.request("note", b"0")

    backend.run(main)
    assert seen == [*BURST, b"0"] * 10


@every_backend
def test_a_request_starts_although_the_handlers_before_it_stay_suspended(backend):
    """A queued request may wait for a busy pool task to finish, but here no task ever does."""
    started = []

    async def wait(message):
        started.append(message.payload)
        await backend.sleep_forever()

    async def main():
        async with pair(backend) as (server, peer), backend.tasks() as tasks:
            server.handle("wait", wait)
            cancels = []
            for end in range(10, len(BURST) + 1, 10):
                batch = functools.partial(peer.request_many, "wait", BURST[end - 10 : end])
                cancels.append(tasks.start(batch))
                while len(started) < end:
                    await backend.checkpoint()
            for cancel in cancels:
                cancel()

    backend.run(main)
    assert started == BURST


@asyncio_backends
def test_a_task_that_cannot_be_created_fails_only_its_own_message(backend):
    events, seen, errors = [b"%d" % number for number in range(20)], [], []

    def fail_once(loop, coroutine, **_):
        loop.set_task_factory(None)
        coroutine.close()
        raise RuntimeError("no task")

    async def note(message):
        seen.append(message.payload)

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, error: errors.append(error["exception"]))
        async with pair(backend) as (server, peer):
            server.handle("note", note)
            loop.set_task_factory(fail_once)
            await peer.send_many("note", events)
            await peer.request("note", b"end")
            assert seen == [*events[1:], b"end"]
            assert server.statistics().unfinished == 1

    backend.run(main)
    assert [str(error) for error in errors] == ["no task"]


@asyncio_backends
def test_a_task_name_that_resembles_a_default_one_is_not_seen_by_the_next_handler(backend):
    async def rename(_):
        assert asyncio.current_task().get_name() != "Task-0"
        asyncio.current_task().set_name("Task-0")

    call_in_every_way(backend, rename)


@asyncio_backends
async def test_a_task_is_reused_after_a_log_record_has_read_its_name(backend, spawned):
    async def named(_):
        return asyncio.current_task().get_name().encode()

    async with pair(backend) as (server, peer):
        server.handle("named", named)
        for _ in range(20):
            await peer.request("named", b"")
    assert (len(spawned) < 10) == is_reused(backend)
