"""Failed and cancelled calls leak no frames, payloads or descriptors."""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from tests.support.backends import Backend, every_backend, pair
from tests.support.descriptors import leaked_descriptors


class Marker:
    """An object whose weak reference shows whether the frame that created it was freed."""


Failing = Callable[[Backend, Any, Any, list[weakref.ref[Marker]]], Awaitable[None]]


def _mark(marks: list[weakref.ref[Marker]]) -> Marker:
    marker = Marker()
    marks.append(weakref.ref(marker))
    return marker


async def refused(
    backend: Backend, server: Any, peer: Any, marks: list[weakref.ref[Marker]]
) -> None:
    async def send_request() -> None:
        _marker = _mark(marks)
        await peer.request("nobody handles it", b"")

    with pytest.raises(backend.zt.NoHandler):
        await send_request()


async def timed_out(
    backend: Backend, server: Any, peer: Any, marks: list[weakref.ref[Marker]]
) -> None:
    started, ended = backend.Event(), backend.Event()

    async def work(_: Any) -> None:
        _marker = _mark(marks)
        started.set()
        try:
            await backend.sleep_forever()
        finally:
            ended.set()

    server.handle("work", work)

    async def send_request() -> None:
        _marker = _mark(marks)
        await peer.request("work", b"", timeout=0.001)

    while not started.is_set():  # The deadline may pass before the handler starts.
        with pytest.raises(backend.zt.DeadlineExceeded):
            await send_request()
    await ended.wait()


async def given_up(
    backend: Backend, server: Any, peer: Any, marks: list[weakref.ref[Marker]]
) -> None:
    started, ended = backend.Event(), backend.Event()

    async def work(_: Any) -> None:
        _marker = _mark(marks)
        started.set()
        try:
            await backend.sleep_forever()
        finally:
            ended.set()

    server.handle("work", work)

    async def send_request() -> None:
        _marker = _mark(marks)
        await peer.request("work", b"")

    async with backend.tasks() as tasks:
        cancel = tasks.start(send_request)
        await started.wait()
        cancel()
    await ended.wait()


async def left_early(
    backend: Backend, server: Any, peer: Any, marks: list[weakref.ref[Marker]]
) -> None:
    ended = backend.Event()

    async def tail(stream: Any) -> None:
        _marker = _mark(marks)
        try:
            async for line in stream:
                await stream.send(line)
        finally:
            ended.set()

    server.handle_stream("tail", tail)

    async def read() -> None:
        _marker = _mark(marks)
        async with peer.open_stream("tail") as stream:
            await stream.send(b"line")
            await anext(stream)
        await anext(stream)

    with pytest.raises(backend.zt.Closed):
        await read()
    await ended.wait()


async def unreachable(
    backend: Backend, server: Any, peer: Any, marks: list[weakref.ref[Marker]]
) -> None:
    async def dial() -> None:
        _marker = _mark(marks)
        await server.connect("127.0.0.1:1", pooled=False)

    with pytest.raises(backend.zt.ConnectFailed):
        await dial()


@every_backend
@pytest.mark.parametrize("fail", [refused, timed_out, given_up, left_early, unreachable])
async def test_the_stack_frames_of_a_failed_call_are_freed_in_both_caller_and_handler(
    backend: Backend, fail: Failing
) -> None:
    marks: list[weakref.ref[Marker]] = []
    async with pair(backend) as (server, peer):
        server.handle("done", lambda _: None)
        await fail(backend, server, peer, marks)
        while [mark for mark in marks if mark() is not None]:
            # A cancelled handler unwinds in its own task, so let the loop run.
            await peer.request("done", b"")
            gc.collect()
    assert marks


@every_backend
@pytest.mark.parametrize("fail", [refused, timed_out, given_up, left_early, unreachable])
@pytest.mark.usefixtures("no_grace_period")
def test_an_event_loop_leaks_no_file_descriptors_after_a_failed_call(
    backend: Backend, fail: Failing
) -> None:
    async def main() -> None:
        async with pair(backend) as (server, peer):
            await fail(backend, server, peer, [])

    assert not leaked_descriptors(lambda: backend.run(main))


@every_backend
@pytest.mark.usefixtures("no_grace_period")
async def test_a_failed_request_releases_its_payload(backend: Backend) -> None:
    payload = bytes(100_000)
    async with pair(backend) as (_, peer):

        async def send_request(sent: bytes) -> None:
            with pytest.raises(backend.zt.NoHandler):
                await peer.request("nobody handles it", sent)

        before = sys.getrefcount(payload)
        await send_request(payload)
        gc.collect()
        assert sys.getrefcount(payload) == before


@every_backend
def test_a_cancelled_handler_is_freed_without_the_garbage_collector(backend: Backend) -> None:
    async def main() -> None:
        marks: list[weakref.ref[Marker]] = []
        async with pair(backend) as (server, peer):
            await given_up(backend, server, peer, marks)
            _, of_the_handler = marks
            while of_the_handler() is not None:
                await backend.checkpoint()

    gc.disable()
    try:
        backend.run(main)
    finally:
        gc.enable()
