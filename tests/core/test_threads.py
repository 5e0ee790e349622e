"""Nodes and replies that are used from another thread."""

from __future__ import annotations

import threading
from typing import Any

import pytest

import ztransport as zt
from tests.support.backends import Backend, every_backend, pair


@every_backend
async def test_a_deferred_reply_dropped_in_another_thread_raises_handler_failure(
    backend: Backend,
) -> None:
    def forget(message: zt.Message) -> None:
        work = [message.defer()]
        thread = threading.Thread(target=work.clear)
        thread.start()
        thread.join()

    async with pair(backend) as (server, peer):
        server.handle("work", forget)
        with pytest.raises(zt.HandlerFailure):
            await peer.request("work", b"", timeout=None)
        assert server.statistics().unanswered == 1


@every_backend
def test_the_loop_keeps_running_while_another_thread_raises_wrong_thread(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusing, resume, raised = threading.Event(), threading.Event(), []
    make = backend.zt.WrongThread.__init__

    def make_slowly(error: Any, *arguments: Any) -> None:
        refusing.set()
        resume.wait(10)
        make(error, *arguments)

    monkeypatch.setattr(backend.zt.WrongThread, "__init__", make_slowly)

    async def main() -> None:
        async with pair(backend) as (server, peer):
            server.handle("echo", lambda message: message.payload)

            def read_metrics() -> None:
                try:
                    server.statistics()
                except backend.zt.WrongThread as error:
                    raised.append(error)

            thread = threading.Thread(target=read_metrics)
            thread.start()
            try:
                refusing.wait()
                assert await peer.request("echo", b"on") == b"on"
            finally:
                resume.set()
                thread.join()

    backend.run(main)
    assert len(raised) == 1


@every_backend
async def test_a_read_from_the_wrong_thread_consumes_no_message(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        inbox = server.subscribe("events")
        server.handle("done", lambda _: None)
        await peer.send("events", b"first")
        await peer.request("done", b"")
        refused = []

        def steal() -> None:
            try:
                anext(inbox.batches()).send(None)
            except backend.zt.WrongThread as error:
                refused.append(error)

        thread = threading.Thread(target=steal)
        thread.start()
        thread.join()
        assert len(refused) == 1
        assert [message.payload for message in await anext(inbox.batches())] == [b"first"]


@every_backend
async def test_a_reply_from_the_wrong_thread_can_still_be_sent(backend: Backend) -> None:
    refused = []

    def attempt(reply: zt.Reply) -> None:
        for answer in (lambda: reply.send(b"thread"), lambda: reply.fault(1)):
            with pytest.raises(zt.WrongThread):
                answer()
            refused.append(answer)

    def work(message: zt.Message) -> None:
        reply = message.defer()
        thread = threading.Thread(target=attempt, args=(reply,))
        thread.start()
        thread.join()
        reply.send(b"loop")

    async with pair(backend) as (server, peer):
        server.handle("work", work)
        assert await peer.request("work", b"", timeout=None) == b"loop"
    assert len(refused) == 2
