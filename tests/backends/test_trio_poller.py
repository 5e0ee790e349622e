"""The hook in Trio's I/O step, and the fallback for a Trio whose internals differ."""

import asyncio
import time

import pytest
import trio
import trio.testing
from trio._core import _io_epoll, _run

import ztransport as zt
from tests.support.backends import TrioBackend, pair
from ztransport._backends.safe_mode import is_safe_mode

FACE = TrioBackend()


def is_hooked():
    return not hasattr(type(_run.GLOBAL_RUN_CONTEXT.runner.io_manager), "get_events")


async def exercise(*, hooked):
    """Run requests, one-way messages, timeouts and Trio's own I/O.

    ``hooked`` says whether ztransport is expected to have replaced Trio's I/O manager.
    """
    tasks, cancelled = [], trio.Event()

    async def hang(_):
        try:
            await trio.sleep_forever()
        finally:
            cancelled.set()

    async with pair(FACE) as (server, peer):
        server.handle("task", lambda _: tasks.append(trio.lowlevel.current_task()))
        server.handle("hang", hang)
        events = server.subscribe("events")
        await peer.request("task", b"")
        assert isinstance(tasks[0], trio.lowlevel.Task)
        assert is_hooked() == hooked
        await peer.send_many("events", [b"1", b"2"])
        await peer.send("events", b"3")
        assert [(await anext(events)).payload for _ in range(3)] == [b"1", b"2", b"3"]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer.request, "hang", b"")
            await trio.testing.wait_all_tasks_blocked()
            await peer.request("task", b"")
            nursery.cancel_scope.cancel()
        await cancelled.wait()
        with pytest.raises(zt.DeadlineExceeded):
            await peer.request("hang", b"", timeout=0.01)
        left, right = trio.socket.socketpair()
        with left, right:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(right.recv, 1)
                await peer.request("task", b"")
                await left.send(b"x")
        assert await trio.to_thread.run_sync(int, "7") == 7
    assert not is_hooked()


@pytest.mark.skipif(is_safe_mode(), reason="safe mode does not hook into Trio")
def test_ztransport_hooks_into_trios_io_manager_only_while_a_node_is_open():
    FACE.run(lambda: exercise(hooked=True))


@pytest.mark.parametrize("change", ["renamed", "replaced"])
def test_a_trio_with_different_internals_uses_the_fallback_poller(change, monkeypatch):
    if change == "renamed":
        monkeypatch.delattr(_io_epoll, "EpollIOManager")
    else:
        monkeypatch.setattr(_run, "TheIOManager", type("Other", (_io_epoll.EpollIOManager,), {}))
    FACE.run(lambda: exercise(hooked=False))


def test_a_trio_that_ignores_the_io_hook_uses_the_fallback_poller(monkeypatch):
    class Runner(_run.Runner):
        """A Trio runner that ignores attempts to replace its I/O manager."""

        def __setattr__(self, name, value):
            if name != "io_manager" or not hasattr(self, name):
                object.__setattr__(self, name, value)

    monkeypatch.setattr(_run, "Runner", Runner)
    FACE.run(lambda: exercise(hooked=False))


@pytest.mark.asyncio
async def test_trio_guest_mode_uses_the_fallback_poller():
    loop, done = asyncio.get_running_loop(), asyncio.Future()
    trio.lowlevel.start_guest_run(
        lambda: exercise(hooked=False),
        run_sync_soon_threadsafe=loop.call_soon_threadsafe,
        done_callback=done.set_result,
        host_uses_signal_set_wakeup_fd=True,
    )
    (await done).unwrap()


def test_a_trio_cancel_scope_wins_over_a_request_timeout_that_expires_at_the_same_time():
    async def stall():
        time.sleep(0.1)  # noqa: ASYNC251

    async def main():
        async with pair(FACE) as (server, peer), trio.open_nursery() as nursery:
            server.handle("hang", lambda _: FACE.sleep_forever())
            nursery.start_soon(stall)
            with trio.move_on_after(0.02) as scope:
                await peer.request("hang", b"")
            assert scope.cancelled_caught

    FACE.run(main)
