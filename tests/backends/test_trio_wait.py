"""While the extension waits for I/O in Trio's place, it starves nothing that Trio serves."""

import errno
import os
import signal
import socket
import threading
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from trio._core import _io_epoll, _run

from tests.support.backends import TrioBackend, open_node, pair
from ztransport._backends import trio as on_trio
from ztransport._backends.safe_mode import is_safe_mode

TRIO = TrioBackend()


@asynccontextmanager
async def bouncing(at_each=lambda _count: None, connections=1):
    """Keep the engine busy with messages between synchronous handlers, which wake no task."""
    count, is_over = 0, False

    def bounce(message):
        nonlocal count
        if not is_over:
            message.peer.send_nowait("bounce", b"")
            at_each(count := count + 1)

    async with open_node(TRIO) as server, open_node(TRIO, None, node_id="client") as client:
        server.handle("bounce", bounce)
        client.handle("bounce", bounce)
        peers = [await client.connect(server.address, pooled=False) for _ in range(connections)]
        for peer in peers:
            peer.send_nowait("bounce", b"")
        try:
            yield
        finally:
            is_over = True


@pytest.mark.parametrize("connections", [1, pytest.param(300, marks=pytest.mark.slow)])
@pytest.mark.parametrize("source", ["timer", "new deadline", "socket", "thread", "signal"])
async def test_a_task_wakes_although_the_engine_always_has_work(source, connections):
    def at_each(count):
        if count == 600 and source == "new deadline":
            scope.deadline = trio.current_time() + 0.001
        elif count == 600 and source == "signal":
            signal.raise_signal(signal.SIGUSR1)
        elif count == 600:
            left.send(b".")

    (left, right), scope = socket.socketpair(), trio.CancelScope()
    waits = {
        "timer": partial(trio.sleep, 0.01),
        "new deadline": trio.sleep_forever,
        "socket": partial(trio.lowlevel.wait_readable, right),
        "thread": lambda: trio.to_thread.run_sync(right.recv, 1),
        "signal": lambda: anext(signals),
    }
    with left, right, trio.open_signal_receiver(signal.SIGUSR1) as signals:
        async with bouncing(at_each, connections):
            with scope:
                await waits[source]()
    assert scope.cancelled_caught == (source == "new deadline")


async def test_requests_are_served_although_trios_own_sockets_are_always_ready():
    async def spin(source):
        while True:
            await trio.lowlevel.wait_writable(source)
            woken.add(source)

    woken = set()
    with ExitStack() as stack:
        sources = [stack.enter_context(end) for _ in range(150) for end in socket.socketpair()]
        async with pair(TRIO) as (server, peer), trio.open_nursery() as nursery:
            server.handle("echo", lambda message: message.payload)
            for source in sources:
                nursery.start_soon(spin, source)
            assert [await peer.request("echo", b"x") for _ in range(3)] == [b"x"] * 3
            nursery.cancel_scope.cancel()
    assert woken == set(sources)


@pytest.mark.slow
async def test_a_handler_that_moves_a_deadline_for_each_message_does_not_grow_trios_heap():
    def at_each(count):
        watchdog.deadline = trio.current_time() + 3600
        sizes.append(len(_run.GLOBAL_RUN_CONTEXT.runner.deadlines._heap))
        if count == 3 * _run.DEADLINE_HEAP_MIN_PRUNE_THRESHOLD:
            done.set()

    sizes, done = [], trio.Event()
    with trio.fail_after(1800), trio.CancelScope() as watchdog:
        async with bouncing(at_each):
            await done.wait()
    assert max(sizes) < 2 * _run.DEADLINE_HEAP_MIN_PRUNE_THRESHOLD


async def test_an_instrument_that_a_handler_adds_sees_the_next_wait():
    class Waits(trio.abc.Instrument):
        def before_io_wait(self, _):
            seen.set()

    def at_each(count):
        if count == 100:
            trio.lowlevel.add_instrument(Waits())

    seen = trio.Event()
    async with bouncing(at_each):
        await seen.wait()
    assert seen.is_set()


def test_ctrl_c_in_an_idle_server_goes_to_the_main_task_and_leaves_the_node_open():
    async def main():
        async with pair(TRIO) as (server, peer):
            server.handle("echo", lambda message: message.payload)
            with pytest.raises(KeyboardInterrupt):
                await press_and_sleep()
            assert await peer.request("echo", b"x") == b"x"

    async def press_and_sleep():
        threading.Timer(0.01, signal.pthread_kill, (threading.get_ident(), signal.SIGINT)).start()
        await trio.sleep_forever()

    former = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        trio.run(main, restrict_keyboard_interrupt_to_checkpoints=True)
    finally:
        signal.signal(signal.SIGINT, former)


async def test_the_last_node_closes_every_epoll_descriptor_that_it_has_opened():
    def epolls():
        links = Path("/proc/self/fd").iterdir()
        return {link for link in links if link.resolve().name == "anon_inode:[eventpoll]"}

    before = epolls()
    async with open_node(TRIO) as node:
        at_first = epolls() - before
        await node.connect(node.address)
        assert epolls() - before == at_first != set()
    assert not epolls() - before


@pytest.mark.skipif(is_safe_mode(), reason="safe mode uses no internals")
def test_a_trio_whose_wait_does_more_than_poll_keeps_that_wait(monkeypatch):
    def get_events(manager, timeout, former=_io_epoll.EpollIOManager.get_events):
        return former(manager, min(timeout, 0.5))

    monkeypatch.setattr(_io_epoll.EpollIOManager, "get_events", get_events)
    assert trio.run(on_trio.find_fallbacks) == ["polling"]


async def test_a_node_works_without_a_descriptor_for_the_native_wait(monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(os, "dup2", refuse)
        async with pair(TRIO) as (server, peer):
            server.handle("echo", lambda message: message.payload)
            assert await peer.request("echo", b"x") == b"x"
