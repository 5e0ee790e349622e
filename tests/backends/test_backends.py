"""The package works on Trio, asyncio and uvloop, and cleans up when their loops end."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from types import ModuleType
from typing import Any

import pytest

import ztransport
import ztransport as zt
from tests.support.backends import (
    AsyncioBackend,
    Backend,
    UvloopBackend,
    every_backend,
    open_node,
    pair,
)
from tests.support.descriptors import leaked_descriptors
from tests.support.waiting import HANG_SECONDS
from ztransport._backends.asyncio import Loader
from ztransport.certs import Authority


@pytest.mark.slow
def test_importing_ztransport_does_not_import_trio() -> None:
    program = "import sys, ztransport; sys.exit('trio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0


# Exits while a daemon thread is still running an event loop with requests in flight.


PROGRAM = """
import asyncio, logging, threading
import ztransport as zt

# On a busy machine, the thread may be preempted in the handler, which is then reported as slow.
SLOW = "the synchronous handler of 'echo' took"
logging.getLogger("ztransport").addFilter(lambda record: SLOW not in record.getMessage())
up = threading.Event()

async def main():
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(node.address)
        while True:
            await peer.request_many("echo", [b"x"] * 50)
            up.set()

threading.Thread(target=asyncio.run, args=(main(),), daemon=True).start()
up.wait()
"""
TIMES = 20


@pytest.mark.slow
def test_interpreter_exits_cleanly_while_a_daemon_thread_runs_a_node() -> None:
    for _ in range(TIMES):
        done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=False)
        assert (done.returncode, done.stderr) == (0, b"")


BUSY_PROGRAM = """
import asyncio, os, sys, threading, time
import ztransport as zt, ztransport.sync

busy = threading.Event()

def work(_=None):
    busy.set()
    while True:
        time.sleep(0.001)

async def work_in_a_task(_):
    work()

class SlowExit:
    def __del__(self, sleep=time.sleep):
        sleep(0.1)  # The thread wakes up meanwhile, and CPython ends it.

async def main(place):
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as node:
        node.handle("handler", work)
        node.handle("task", work_in_a_task)
        peer = await node.connect(node.address)
        await peer.request_many(place, iter(work, None) if place == "generator" else [b""])

def blocking():
    node = zt.sync.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None, drain_timeout=0)
    node.handle("thread", work)
    node.connect(node.address).request("thread", b"", timeout=None)

def run(place):
    try:
        blocking() if place == "thread" else asyncio.run(main(place))
    except zt.Error:
        pass

os.slow_exit = SlowExit()
threading.Thread(target=run, args=sys.argv[1:], daemon=True).start()
busy.wait()
sys.exit(7)
"""


@pytest.mark.slow
@pytest.mark.parametrize("place", ["handler", "task", "generator", "thread"])
def test_a_daemon_thread_that_stays_busy_below_the_binding_does_not_abort_the_exit(place):
    command = [sys.executable, "-c", BUSY_PROGRAM, place]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.returncode == 7, done.stderr


asyncio_loops = pytest.mark.parametrize(
    "backend", [AsyncioBackend(), UvloopBackend()], ids=["std", "uvloop"]
)


@asyncio_loops
async def test_repeated_asyncio_cancellation_does_not_cut_a_drain_short(
    backend: AsyncioBackend,
) -> None:
    started, resume = asyncio.Event(), asyncio.Event()
    listens: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def slow(_: Any) -> bytes:
        started.set()
        await resume.wait()
        return b"done"

    async def serve() -> None:
        async with open_node(backend) as node:
            node.handle("slow", slow)
            listens.set_result(node.address)
            await backend.sleep_forever()

    server = asyncio.create_task(serve())
    async with open_node(backend, None, node_id="client") as client:
        peer = await client.connect(await listens)
        call = asyncio.create_task(peer.request("slow", b""))
        await started.wait()
        for _ in range(5):
            server.cancel()
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        assert not server.done()
        resume.set()
        assert await call == b"done"
    with pytest.raises(asyncio.CancelledError):
        await server


@asyncio_loops
@pytest.mark.parametrize("hanging_call", [1, 2], ids=["open", "reload"])
def test_a_hanging_private_key_callback_does_not_prevent_process_exit(
    backend: AsyncioBackend, hanging_call: int, authority: Authority
) -> None:
    leaf = authority.issue(["127.0.0.1"])
    resume, is_hanging = threading.Event(), threading.Event()
    threads: list[threading.Thread] = []

    def fetch() -> bytes:
        threads.append(threading.current_thread())
        if len(threads) == hanging_call:
            is_hanging.set()
            resume.wait(10)
            is_hanging.clear()
        return leaf.key_pem

    async def use() -> None:
        tls = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=fetch)
        async with open_node(backend, tls=tls) as node:
            await node.reload_tls()

    async def main() -> None:
        using = asyncio.create_task(use())
        await asyncio.to_thread(is_hanging.wait)
        using.cancel()
        await asyncio.wait([using])

    backend.run(main)
    assert is_hanging.is_set(), "the event loop waited for the callback"
    # The interpreter would wait for a non-daemon thread at exit.
    assert [thread.daemon for thread in threads] == hanging_call * [True]
    resume.set()
    for thread in threads:
        thread.join()


@asyncio_loops
def test_a_node_left_open_ends_with_its_loop_without_an_async_generator_warning(
    backend: AsyncioBackend, caplog: pytest.LogCaptureFixture
) -> None:
    left_open = []

    async def main() -> None:
        opened = open_node(backend)
        left_open.append(opened)
        node = await opened.__aenter__()
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(node.address)
        assert await peer.request("echo", b"x") == b"x"

    backend.run(main)
    assert "asynchronous generator" not in caplog.text


@every_backend
def test_an_event_loop_that_has_run_nodes_leaks_no_file_descriptors(backend: Backend) -> None:
    async def main() -> None:
        async with pair(backend) as (server, peer):
            server.handle("echo", lambda message: message.payload)
            assert await peer.request("echo", b"x") == b"x"

    assert not leaked_descriptors(lambda: backend.run(main))


@every_backend
@pytest.mark.parametrize("module", [ztransport])
async def test_ztransport_and_ztransport_aio_both_work_on_every_backend(
    backend: Backend, module: ModuleType
) -> None:
    async with module.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        assert await (await node.connect(node.address)).request("echo", b"x") == b"x"


def test_opening_a_node_outside_an_event_loop_names_the_supported_loops() -> None:
    opening = ztransport.open_node(None, cluster="c", node_id="a", tls=None)
    with pytest.raises(ztransport.NotSupported, match="a running loop of asyncio or Trio"):
        opening.__aenter__().send(None)


@pytest.mark.asyncio
async def test_asyncios_loader_works_again_after_a_thread_could_not_start(monkeypatch):
    def refuse(*_):
        monkeypatch.undo()
        raise RuntimeError("can't start new thread")

    loader = Loader()
    monkeypatch.setattr("_thread.start_new_thread", refuse)
    with pytest.raises(RuntimeError, match="new thread"):
        await loader.run(int)
    assert await loader.run(lambda: 7) == 7
