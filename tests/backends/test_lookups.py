"""Name lookups have a limited number of threads, which the program's jobs cannot occupy."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support.backends import (
    AsyncioBackend,
    TrioBackend,
    UvloopBackend,
    every_backend,
    open_node,
)
from tests.support.waiting import HANG_SECONDS, until
from ztransport._backends.base import running

standard_loops = pytest.mark.parametrize(
    "backend", [TrioBackend(), AsyncioBackend()], ids=["trio", "asyncio"]
)


def limit_shared_threads(backend, count):
    if backend.name == "trio":
        trio.to_thread.current_default_thread_limiter().total_tokens = count
    else:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(count))


@asynccontextmanager
async def shared_threads_busy(backend):
    limit_shared_threads(backend, 1)
    if backend.name == "trio":
        async with trio.to_thread.current_default_thread_limiter():
            yield
        return
    is_over = threading.Event()
    job = asyncio.get_running_loop().run_in_executor(None, is_over.wait)
    try:
        yield
    finally:
        is_over.set()
        await job


@every_backend
async def test_names_are_resolved_while_the_programs_threads_are_busy(backend):
    async with shared_threads_busy(backend), open_node(backend, "localhost:0") as node:
        node.handle("echo", lambda message: message.payload)
        name = f"localhost:{node.address.rpartition(':')[2]}"
        peer = await node.connect(name)
        assert await peer.request("echo", b"x") == b"x"
        async with zt.open_group(node, name) as group:
            assert await group.request("echo", b"x", timeout=HANG_SECONDS) == b"x"
        assert await running().Background.resolve("localhost", 1, socket.AF_INET)


@standard_loops
async def test_abandoned_lookups_count_against_the_limit_of_threads(backend, monkeypatch):
    has_recovered = threading.Event()
    hung = []

    def getaddrinfo(host, *_):
        hung.append(host)
        has_recovered.wait(HANG_SECONDS)
        return []

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr("ztransport._backends.asyncio.LOOKUPS_MAX", 1)
    monkeypatch.setattr("ztransport._backends.trio_threads.THREADS_MAX", 1)
    limit_shared_threads(backend, 1)
    for _ in range(5):
        async with backend.tasks() as tasks:
            cancel = tasks.start(lambda: running().look_up("hung.test", 1))
            await until(lambda: hung)
            for _ in range(10):
                await backend.checkpoint()
            cancel()
    has_recovered.set()
    await running().look_up("next.test", 1)
    assert hung == ["hung.test", "next.test"]


@standard_loops
async def test_a_program_that_allows_more_threads_gets_as_many_lookups(backend, monkeypatch):
    all_running = threading.Barrier(50, timeout=HANG_SECONDS)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [all_running.wait()])
    limit_shared_threads(backend, all_running.parties)
    async with backend.tasks() as tasks:
        for _ in range(all_running.parties - 1):
            tasks.start(lambda: running().look_up("slow.test", 1))
        assert await running().look_up("slow.test", 1)


@pytest.mark.parametrize("known", ["broker.test", b"broker.test"], ids=["str", "bytes"])
async def test_under_trio_a_replaced_getaddrinfo_may_expect_str_or_bytes(known, monkeypatch):
    def getaddrinfo(host, *_):
        if host != known:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return ["found"]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    assert await trio.socket.getaddrinfo("broker.test", 1) == ["found"]
    assert await running().look_up("broker.test", 1) == ["found"]


@standard_loops
async def test_a_programs_replacement_of_the_loops_resolver_applies(backend, monkeypatch):
    async def getaddrinfo(*_, **__):
        raise OSError("the program's resolver")

    owner = trio.socket if backend.name == "trio" else asyncio.BaseEventLoop
    monkeypatch.setattr(owner, "getaddrinfo", getaddrinfo)
    async with open_node(backend, None) as node:
        with pytest.raises(zt.ConnectFailed, match="the program's resolver"):
            await node.connect("localhost:1")


@pytest.mark.parametrize("backend", [UvloopBackend()], ids=["uvloop"])
async def test_uvloop_runs_many_lookups_at_once(backend, monkeypatch):
    all_running = threading.Barrier(8, timeout=HANG_SECONDS)

    def getaddrinfo(*_):
        all_running.wait()
        return []

    # uvloop would keep the lookups if the function in `socket` were replaced.
    monkeypatch.setattr("_socket.getaddrinfo", getaddrinfo)
    lookups = [running().look_up("localhost", 1) for _ in range(all_running.parties)]
    assert not any(await asyncio.gather(*lookups))


@pytest.mark.parametrize("backend", [UvloopBackend()], ids=["uvloop"])
async def test_uvloop_resolves_names_when_python_starts_no_more_threads(backend, monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr("_thread.start_new_thread", refuse)
    assert await running().look_up("localhost", 1)
