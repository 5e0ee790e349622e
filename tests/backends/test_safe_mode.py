"""Safe mode (``ZTRANSPORT_SAFE_MODE``). `make test` also runs this whole folder in it."""

import asyncio
import sys

import pytest
import trio
from trio._core import _run

import ztransport as zt
from tests.support.backends import TrioBackend, asyncio_only, every_backend, open_node, pair
from ztransport._backends import reuse, trio_poller
from ztransport._backends import trio as on_trio


def test_safe_mode_uses_only_the_public_functions_of_trio(monkeypatch):
    def refuse(*_, **__):
        raise AssertionError("this relies on Trio's internals")

    def reschedule(task):
        trio.lowlevel.reschedule(task)

    def look_up(task, name):
        # Record accesses by ztransport to private attributes of Trio's tasks. The Rust extension
        # has no Python frame, so its accesses are attributed to its Python caller.
        if name.startswith("_") and sys._getframe(1).f_globals["__name__"].startswith("ztransport"):
            private.append(name)
        return object.__getattribute__(task, name)

    private = []
    monkeypatch.setenv("ZTRANSPORT_SAFE_MODE", "1")
    monkeypatch.setattr(trio_poller, "drive", refuse)
    monkeypatch.setattr(on_trio, "_trap", refuse)
    monkeypatch.setattr(on_trio, "reschedule", reschedule)
    monkeypatch.setattr(reuse.TrioWatch, "begin", refuse)
    monkeypatch.setattr(_run.Task, "__getattribute__", look_up, raising=False)

    async def echo(message):
        return message.payload

    async def main():
        async with pair(TrioBackend()) as (server, peer):
            server.handle("echo", echo)
            server.handle("hang", lambda _: TrioBackend.sleep_forever())
            assert await peer.request("echo", b"1") == b"1"
            with pytest.raises(zt.DeadlineExceeded):
                await peer.request("hang", b"", timeout=0.01)
            with trio.move_on_after(0.01) as scope:
                await peer.request("hang", b"")
            assert scope.cancelled_caught

    TrioBackend().run(main)
    assert private == []


@asyncio_only
def test_safe_mode_neither_watches_asyncio_tasks_nor_reads_the_ready_queue(backend, monkeypatch):
    def look_up(loop, name):
        if name == "_ready" and sys._getframe(1).f_globals["__name__"].startswith("ztransport"):
            private.append(name)
        return object.__getattribute__(loop, name)

    private = []
    monkeypatch.setenv("ZTRANSPORT_SAFE_MODE", "1")
    monkeypatch.setattr(reuse.AsyncioWatch, "begin", lambda watch: private.append(watch))
    monkeypatch.setattr(asyncio.SelectorEventLoop, "__getattribute__", look_up, raising=False)

    async def echo(message):
        return message.payload

    async def main():
        async with pair(backend) as (server, peer):
            server.handle("echo", echo)
            for _ in range(50):
                assert await peer.request("echo", b"1") == b"1"

    backend.run(main)
    assert private == []


@every_backend
def test_an_invalid_safe_mode_value_is_rejected(backend, monkeypatch):
    monkeypatch.setenv("ZTRANSPORT_SAFE_MODE", "maybe")

    async def main():
        with pytest.raises(zt.ConfigurationError, match="set it to 1 or 0"):
            async with open_node(backend):
                pass

    backend.run(main)
