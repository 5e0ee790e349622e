"""While one Trio task can run, the extension runs its steps, which a program cannot notice."""

import asyncio
import contextvars
import itertools
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from types import SimpleNamespace, coroutine

import pytest
import trio
import trio.testing
from trio._core import _run

import ztransport as zt
from tests.support import tree
from tests.support.backends import HANG_SECONDS, TrioBackend, open_node
from ztransport import pubsub
from ztransport._backends import trio as on_trio
from ztransport._backends import trio_poller
from ztransport._backends.safe_mode import VARIABLE

TRIO = TrioBackend()
WHO = contextvars.ContextVar("who", default="nobody")

endless_or_stuck = pytest.mark.parametrize("subject", ["echo", "hang"])


async def serve(started):
    async def call_back(message):
        return await message.peer.request("who", b"")

    def notify(message):
        message.peer.send_nowait("who", b"")

    async def hold(_):
        held.append(released := trio.Event())
        await released.wait()

    held = []
    async with open_node(TRIO, node_id="server", drain_timeout=0) as node:
        node.handle("echo", lambda message: message.payload)
        node.handle("publish", lambda _: bytes(8))
        node.handle("hang", lambda _: TRIO.sleep_forever())
        node.handle("call back", call_back)
        node.handle("notify", notify)
        node.handle("hold", hold)
        node.handle("release", lambda _: held.pop().set() if held else None)
        stop, token = trio.Event(), trio.lowlevel.current_trio_token()
        started.put((node.address, partial(token.run_sync_soon, stop.set)))
        await stop.wait()


@pytest.fixture
def address(monkeypatch):
    """Run a server in another thread, so that its tasks do not run alongside the caller."""
    monkeypatch.delenv(VARIABLE, raising=False)
    started = queue.Queue()
    thread = threading.Thread(target=trio.run, args=(serve, started))
    thread.start()
    address, stop = started.get(timeout=HANG_SECONDS)
    yield address
    stop()
    thread.join()


@asynccontextmanager
async def connected(address, **settings):
    async with open_node(TRIO, None, node_id="client", **settings) as node:
        yield node, await node.connect(address)


def native_wait():
    """Return the frame of the wait that runs this step; `None` if Trio's loop runs it."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((frame for frame in frames if frame.f_code.co_name == "get_events"), None)


async def iterates(awaitable):
    """Await something, and return whether Trio's loop has had control meanwhile."""
    before = native_wait()
    await awaitable
    return before is None or native_wait() is not before


async def until_alone(call):
    """Repeat a call until it returns without an iteration of Trio's loop."""
    for _ in range(1_000):
        if not await iterates(call()):
            return
    pytest.fail("every call has needed an iteration")


def echo(peer):
    return partial(peer.request, "echo", b"")


async def request_for_ever(peer, subject="echo"):
    for number in itertools.count():
        assert await peer.request(subject, b"%d" % number, timeout=None) == b"%d" % number


async def assert_every_request_iterates(peer):
    assert all([await iterates(peer.request("echo", b"")) for _ in range(50)])


@pytest.fixture
def in_next_wait(monkeypatch):
    """Return a function that has its argument called during this thread's next wait for I/O."""
    due, thread = [], threading.current_thread()

    class Watched:
        """Trio's table of descriptors, whose length is read just before each wait."""

        def __init__(self, registered):
            self.registered = registered

        def __len__(self):
            if due and threading.current_thread() is thread:
                due.pop()()
            return len(self.registered)

    def watched(engine, *, registered, make=trio_poller.TrioWait, **keywords):
        return make(engine, registered=Watched(registered), **keywords)

    monkeypatch.setattr(trio_poller, "TrioWait", watched)
    return due.append


@contextmanager
def handling(number, handler):
    former = signal.signal(number, handler)
    try:
        yield partial(signal.raise_signal, number)
    finally:
        signal.signal(number, former)


@pytest.mark.parametrize("idle", ["adaptive", "sleep", "spin"])
async def test_requests_of_peers_groups_and_publishers_need_no_loop_iteration(address, idle):
    async with connected(address, idle=idle) as (node, peer):
        await until_alone(echo(peer))
        await until_alone(partial(pubsub.publish, peer, "topic", b""))
        async with zt.open_group(node, [address]) as group:
            await until_alone(echo(group))
            await until_alone(partial(echo(group), idempotent=True))


async def test_a_task_that_the_caller_starts_runs_during_its_next_request(address):
    async def note():
        ran.append(None)

    ran = []
    async with connected(address) as (_, peer), trio.open_nursery() as nursery:
        for count in range(1, 20):
            await until_alone(echo(peer))
            nursery.start_soon(note)
            assert await iterates(peer.request("echo", b""))
            await peer.request("echo", b"")  # Trio runs the tasks of an iteration in any order.
            assert len(ran) == count


async def test_every_request_yields_to_a_task_that_is_always_runnable(address):
    async def keep_running():
        while True:
            steps.append(None)
            await trio.lowlevel.checkpoint()

    steps = []
    async with connected(address) as (_, peer), trio.open_nursery() as nursery:
        await until_alone(echo(peer))
        nursery.start_soon(keep_running)
        await assert_every_request_iterates(peer)
        assert len(steps) >= 49
        nursery.cancel_scope.cancel()


async def test_a_task_that_a_timer_adds_to_the_callers_iteration_is_not_held_up(address):
    async def sleep(scope):
        with scope:
            await trio.sleep_forever()
        woken.append(scope)

    def expire(_):
        scope.deadline = trio.current_time() + 1e-6

    woken = []
    async with connected(address) as (node, peer), trio.open_nursery() as nursery:
        node.handle("who", expire)
        for _ in range(20):
            nursery.start_soon(sleep, scope := trio.CancelScope())
            await until_alone(echo(peer))
            await peer.request("notify", b"")
            await peer.request("echo", b"")
            await peer.request("echo", b"")
            assert scope in woken


@endless_or_stuck
@pytest.mark.parametrize("idle", ["sleep", "spin"])
@pytest.mark.parametrize("source", ["timer", "socket", "thread"])
async def test_a_sleeping_task_wakes_during_requests(address, in_next_wait, source, idle, subject):
    async def call():
        await until_alone(echo(peer))
        timer.deadline = trio.current_time() + (0.01 if source == "timer" else 3600)
        in_next_wait(partial(left.send, b"."))
        await request_for_ever(peer, subject)

    (left, right), timer = socket.socketpair(), trio.CancelScope()
    waits = {
        "timer": trio.sleep_forever,
        "socket": partial(trio.lowlevel.wait_readable, right),
        "thread": partial(trio.to_thread.run_sync, right.recv, 1),
    }
    async with connected(address, idle=idle) as (_, peer), trio.open_nursery() as nursery:
        nursery.start_soon(call)
        with left, right, timer:
            await waits[source]()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("idle", ["sleep", "spin"])
@pytest.mark.parametrize("cause", ["timer", "callback", "instrument"])
async def test_the_very_next_request_iterates_once_trio_has_work(address, cause, idle):
    async def sleep():
        with timer:
            await trio.sleep_forever()

    timer = trio.CancelScope()
    async with connected(address, idle=idle) as (_, peer), trio.open_nursery() as nursery:
        nursery.start_soon(sleep)
        await until_alone(echo(peer))
        if cause == "timer":
            timer.deadline = trio.current_time() + 0.001
            time.sleep(0.002)  # noqa: ASYNC251
        elif cause == "callback":
            trio.lowlevel.current_trio_token().run_sync_soon(int)
        else:
            trio.lowlevel.add_instrument(trio.abc.Instrument())
        assert await iterates(peer.request("echo", b""))
        timer.cancel()


async def test_a_lone_caller_survives_a_clock_that_goes_back(address, monkeypatch):
    async with connected(address, idle="sleep") as (_, peer):
        await until_alone(echo(peer))
        # Trio's clock goes back by decades at the end of freezegun's `freeze_time`.
        with monkeypatch.context() as patch:
            patch.setattr(_run, "perf_counter", lambda: time.perf_counter() - 1e9)
            await until_alone(echo(peer))


async def test_another_caller_gets_its_reply_during_requests(address):
    async def release():
        while True:
            await peer.request("release", b"")

    async with connected(address) as (_, peer), trio.open_nursery() as nursery:
        nursery.start_soon(release)
        for _ in range(20):
            assert await peer.request("hold", b"") == b""
        nursery.cancel_scope.cancel()


async def test_a_request_in_a_cancelled_scope_raises_unless_it_is_shielded(address):
    async with connected(address) as (_, peer):
        for _ in range(20):
            with trio.CancelScope() as scope:
                with trio.CancelScope(shield=True):
                    scope.cancel()
                    await until_alone(echo(peer))
                await peer.request("echo", b"")
            assert scope.cancelled_caught


@endless_or_stuck
async def test_a_deadline_cancels_requests(address, subject):
    async with connected(address) as (_, peer):
        await until_alone(echo(peer))
        with trio.move_on_after(0.01) as scope:
            await request_for_ever(peer, subject)
        assert scope.cancelled_caught


async def test_a_deadline_that_passes_during_the_wait_wins_over_the_reply(address, in_next_wait):
    async with connected(address) as (_, peer):
        await until_alone(echo(peer))
        in_next_wait(partial(time.sleep, 0.02))
        with trio.move_on_after(0.01) as scope:
            await peer.request("echo", b"")
        assert scope.cancelled_caught


async def test_a_lone_caller_gets_its_errors(address):
    async with connected(address) as (_, peer):
        await until_alone(echo(peer))
        with pytest.raises(zt.NoHandler):
            await peer.request("unknown", b"")
        await until_alone(echo(peer))
        with pytest.raises(zt.DeadlineExceeded):
            await peer.request("hang", b"", timeout=0.01)


@endless_or_stuck
def test_ctrl_c_during_the_wait_goes_to_the_main_task(address, in_next_wait, subject):
    async def call(peer):
        await until_alone(echo(peer))
        in_next_wait(ctrl_c)
        await request_for_ever(peer, subject)

    async def main():
        async with connected(address) as (_, peer), trio.open_nursery() as nursery:
            with pytest.raises(KeyboardInterrupt):
                await call(peer)
            nursery.start_soon(call, peer)
            with pytest.raises(KeyboardInterrupt):
                await trio.sleep_forever()
            nursery.cancel_scope.cancel()

    with handling(signal.SIGINT, signal.default_int_handler) as ctrl_c:
        TRIO.run(main)


def test_a_pending_ctrl_c_is_raised_by_the_next_request(address):
    async def main():
        async with connected(address) as (_, peer):
            await until_alone(echo(peer))
            ctrl_c()
            with pytest.raises(KeyboardInterrupt):
                await peer.request("echo", b"")

    with handling(signal.SIGINT, signal.default_int_handler) as ctrl_c:
        trio.run(main, restrict_keyboard_interrupt_to_checkpoints=True)


def exit_during_the_wait(address):
    """Run in a process of its own, because Trio abandons its tasks."""

    async def main():
        async with connected(address) as (_, peer), trio.open_nursery():
            await until_alone(echo(peer))
            signal.setitimer(signal.ITIMER_REAL, 0.2)
            await peer.request("hang", b"", timeout=None)

    signal.signal(signal.SIGALRM, lambda *_: sys.exit(7))
    trio.run(main)


@pytest.mark.slow
def test_an_exit_by_a_signal_handler_during_the_wait_keeps_its_status(address):
    program = f"import {__name__} as tests; tests.exit_during_the_wait({address!r})"
    command = [sys.executable, "-c", program]
    assert subprocess.call(command, cwd=tree.ROOT, timeout=HANG_SECONDS) == 7


async def test_a_caller_that_overflows_its_stack_gets_the_error(address):
    async def recurse(depth):
        if depth > sys.getrecursionlimit() - 150:
            await peer.request("echo", b"")
        await recurse(depth + 1)

    async with connected(address) as (_, peer):
        with pytest.raises(RecursionError):
            await recurse(0)
        await until_alone(echo(peer))


async def test_an_instrument_sees_a_step_for_every_request(address):
    class Steps(trio.abc.Instrument):
        count = 0

        def before_task_step(self, stepped):
            self.count += stepped is task

    task = trio.lowlevel.current_task()
    async with connected(address) as (_, peer):
        await until_alone(echo(peer))
        trio.lowlevel.add_instrument(steps := Steps())
        for count in range(1, 30):
            await peer.request("echo", b"")
            assert steps.count == count
        trio.lowlevel.remove_instrument(steps)
        await until_alone(echo(peer))


async def test_trios_assertions_count_a_request_as_a_checkpoint(address):
    async def expected():
        with trio.testing.assert_checkpoints():
            await peer.request("echo", b"")

    async def forbidden():
        with pytest.raises(AssertionError), trio.testing.assert_no_checkpoints():
            await peer.request("echo", b"")

    async with connected(address) as (_, peer):
        await until_alone(expected)
        await until_alone(forbidden)


async def test_wait_all_tasks_blocked_sees_every_wait_for_a_reply(address):
    async with connected(address) as (_, peer), trio.open_nursery() as nursery:
        await until_alone(echo(peer))
        nursery.start_soon(trio.testing.wait_all_tasks_blocked, 3600)
        await assert_every_request_iterates(peer)
        for subject in ("hang", "echo"):
            nursery.start_soon(request_for_ever, peer, subject)
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


@endless_or_stuck
def test_a_mock_clock_jumps_during_requests(address, subject):
    async def main():
        async with connected(address) as (_, peer), trio.open_nursery() as nursery:
            await assert_every_request_iterates(peer)
            nursery.start_soon(request_for_ever, peer, subject)
            clock.autojump_threshold = 0
            await trio.sleep(100)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=(clock := trio.testing.MockClock()))


@pytest.mark.asyncio
async def test_the_host_of_a_guest_run_keeps_running_during_requests(address):
    async def main():
        async with connected(address) as (_, peer):
            await assert_every_request_iterates(peer)
            with trio.CancelScope() as scope:
                loop.call_later(0.01, scope.cancel)
                await request_for_ever(peer)

    loop, done = asyncio.get_running_loop(), asyncio.Future()
    trio.lowlevel.start_guest_run(
        main,
        run_sync_soon_threadsafe=loop.call_soon_threadsafe,
        done_callback=done.set_result,
        host_uses_signal_set_wakeup_fd=True,
    )
    (await done).unwrap()


@pytest.mark.parametrize("subject", ["call back", "notify"])
async def test_no_handler_runs_on_the_callers_stack_or_after_a_later_reply(address, subject):
    def who(_):
        is_nested = any(frame is own for frame, _ in traceback.walk_stack(sys._getframe()))
        seen.append((is_nested, trio.lowlevel.current_task() is task, WHO.get()))

    seen, own, task = [], sys._getframe(), trio.lowlevel.current_task()
    async with connected(address) as (node, peer):
        node.handle("who", who)
        WHO.set("caller")
        for count in range(1, 20):
            await until_alone(echo(peer))
            await peer.request(subject, b"")
            assert seen == [(False, False, "nobody")] * count


async def test_a_handler_can_be_a_lone_caller(address):
    async def who(_):
        await until_alone(echo(peer))
        return b"alone"

    async with connected(address) as (node, peer):
        node.handle("who", who)
        for _ in range(5):
            assert await peer.request("call back", b"") == b"alone"


async def test_async_handlers_run_in_lone_steps_and_reuse_their_task(address):
    async def who(_):
        seen.append((native_wait() is not None, trio.lowlevel.current_task()._counter))

    seen = []
    async with connected(address) as (node, peer):
        node.handle("who", who)
        for _ in range(50):
            await peer.request("call back", b"")
    assert any(is_lone for is_lone, _ in seen)
    assert len({task for _, task in seen}) < 10


async def test_a_new_context_or_coroutine_takes_effect_at_the_next_step(address):
    def send(value):
        sent.append(value)
        return own.send(value)

    sent, task = [], trio.lowlevel.current_task()
    async with connected(address) as (_, peer):
        await until_alone(echo(peer))
        own, task.context = task.coro, contextvars.copy_context()
        task.context.run(WHO.set, "new")
        task.coro = SimpleNamespace(send=send, cr_frame=own.cr_frame)  # as greenback's portals do
        await peer.request("echo", b"")
        assert (WHO.get(), len(sent)) == ("new", 1)


async def test_a_deadline_expires_when_a_step_advances_a_patched_clock(address, monkeypatch):
    async with connected(address) as (_, peer):
        with monkeypatch.context() as patch, trio.move_on_after(HANG_SECONDS / 2) as scope:
            await until_alone(echo(peer))
            patch.setattr(_run, "perf_counter", lambda: time.perf_counter() + HANG_SECONDS / 2)
            await trio.lowlevel.checkpoint()
        assert scope.cancelled_caught


async def test_lone_steps_do_not_grow_trios_heap_of_deadlines(address):
    deadlines = trio.lowlevel.current_task()._runner.deadlines
    async with connected(address):
        with trio.fail_after(1800):
            for _ in range(3 * _run.DEADLINE_HEAP_MIN_PRUNE_THRESHOLD):
                with trio.fail_after(3600):
                    await trio.lowlevel.checkpoint()
                assert len(deadlines._heap) < 2 * _run.DEADLINE_HEAP_MIN_PRUNE_THRESHOLD


async def test_a_tasks_exception_keeps_its_traceback_and_context(address):
    async def fail():
        await until_alone(echo(peer))
        try:
            raise cause
        finally:
            raise KeyError

    cause = OSError()
    async with connected(address) as (_, peer):
        with pytest.raises(ExceptionGroup) as raised:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail)
    (error,) = raised.value.exceptions
    assert [frame.name for frame in traceback.extract_tb(error.__traceback__)] == ["fail"]
    assert error.__context__ is cause


async def test_a_foreign_awaitable_gets_trios_error(address):
    async with connected(address) as (_, peer):
        await until_alone(echo(peer))
        with pytest.raises(TypeError, match="unrecognized yield"):
            await coroutine(lambda: (yield "an asyncio future"))()


@pytest.mark.parametrize("cause", ["cancel", "deadline"])
async def test_a_task_has_ended_before_any_that_its_last_step_wakes(address, cause):
    async def wake(scope):
        await until_alone(echo(peer))
        scope.deadline = trio.current_time() + (0.001 if cause == "deadline" else -1)
        time.sleep(0.001)  # noqa: ASYNC251

    async with connected(address) as (_, peer), trio.open_nursery() as nursery:
        for _ in range(20):
            with trio.CancelScope() as scope:
                nursery.start_soon(wake, scope)
                await trio.sleep_forever()
            assert not nursery.child_tasks


async def test_an_instrument_first_sees_the_end_of_the_step_that_added_it(address):
    def note(hook, *_):
        seen.append(hook)

    seen, hooks = [], ["after_task_step", "before_io_wait", "after_io_wait", "before_task_step"]
    instrument = type("Notes", (), {hook: staticmethod(partial(note, hook)) for hook in hooks})()
    async with connected(address) as (_, peer):
        await until_alone(echo(peer))
        trio.lowlevel.add_instrument(instrument)
        await trio.lowlevel.checkpoint()
        assert seen[:4] == hooks


@pytest.mark.parametrize("cause", ["safe mode", "untested Trio", "failed self-test"])
def test_every_request_iterates_in_a_fallback(address, cause, monkeypatch):
    async def main():
        async with connected(address) as (_, peer):
            await assert_every_request_iterates(peer)

    if cause == "safe mode":
        monkeypatch.setenv(VARIABLE, "1")
    elif cause == "untested Trio":
        monkeypatch.setattr(trio, "__version__", "0.99.0")
    else:
        monkeypatch.setattr(_run.Task, "_cancel_points", property(lambda _: 0, lambda *_: None))
        assert trio.run(on_trio.find_fallbacks) == ["lone steps"]
    TRIO.run(main)
