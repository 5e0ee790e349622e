"""Nodes and replies that are used from another thread."""

from __future__ import annotations

import threading
from typing import Any

import pytest

import ztransport as zt
from tests.support.backends import Face, every_face, pair

# Regression: A reply whose last reference went in another thread left its caller waiting for the
# time-out.


@every_face
def test_a_caller_learns_of_a_reply_that_a_thread_forgot(face: Face) -> None:
    def forget(message: zt.Message) -> None:
        work = [message.defer()]
        thread = threading.Thread(target=work.clear)
        thread.start()
        thread.join()

    async def main() -> None:
        async with pair(face) as (server, peer):
            server.handle("work", forget)
            with pytest.raises(zt.HandlerFailure):
                await peer.request("work", b"", timeout=None)
            assert server.statistics().unanswered == 1

    face.run(main)


# Regression: A thread that used a node made the loop's own thread be refused, which ended every
# node.


@every_face
def test_the_loop_goes_on_while_a_thread_is_refused(
    face: Face, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusing, go_on, raised = threading.Event(), threading.Event(), []
    make = face.zt.WrongThread.__init__

    def make_slowly(error: Any, *arguments: Any) -> None:
        refusing.set()
        go_on.wait(10)
        make(error, *arguments)

    monkeypatch.setattr(face.zt.WrongThread, "__init__", make_slowly)

    async def main() -> None:
        async with pair(face) as (server, peer):
            server.handle("echo", lambda message: message.payload)

            def read_metrics() -> None:
                try:
                    server.statistics()
                except face.zt.WrongThread as error:
                    raised.append(error)

            thread = threading.Thread(target=read_metrics)
            thread.start()
            try:
                refusing.wait()
                assert await peer.request("echo", b"on") == b"on"
            finally:
                go_on.set()
                thread.join()

    face.run(main)
    assert len(raised) == 1


@every_face
def test_a_thread_takes_nothing_that_is_for_the_loop(face: Face) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer):
            inbox = server.subscribe("news")
            server.handle("done", lambda _: None)
            await peer.send("news", b"first")
            await peer.request("done", b"")
            refused = []

            def steal() -> None:
                try:
                    inbox._messages()
                except face.zt.WrongThread as error:
                    refused.append(error)

            thread = threading.Thread(target=steal)
            thread.start()
            thread.join()
            assert len(refused) == 1
            assert [message.payload for message in await anext(inbox.batches())] == [b"first"]

    face.run(main)
