"""Handlers: set by a decorator, replaced, and removed."""

from __future__ import annotations

import asyncio
import functools
from typing import Any

import pytest

import ztransport as zt
from tests.support.backends import Backend, every_backend, pair


@every_backend
async def test_handlers_are_set_by_decorators(backend: Backend) -> None:
    async with pair(backend) as (node, peer):
        server: zt.Node = node

        @server.handle("echo")
        async def echo(message: zt.Message) -> bytes:
            return message.payload

        @server.handle_prefix("numbers.")
        def subject(message: zt.Message) -> bytes:
            return message.subject.encode()

        @server.handle_stream("rows")
        async def rows(stream: zt.Stream) -> None:
            await stream.send(b"row")

        assert await peer.request("echo", b"x") == b"x"
        assert await peer.request("numbers.7", b"") == b"numbers.7"
        async with peer.open_stream("rows") as stream:
            assert [row async for row in stream] == [b"row"]


@every_backend
async def test_a_removed_handler_no_longer_receives_requests(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        server.handle("a", lambda _: b"own")
        server.handle_prefix("", lambda _: b"prefix")
        assert await peer.request("a", b"") == b"own"
        server.remove_handler("a")
        assert await peer.request("a", b"") == b"prefix"
        server.remove_prefix_handler("")
        with pytest.raises(zt.NoHandler):
            await peer.request("a", b"")


@every_backend
async def test_removing_a_stream_handler_refuses_new_streams_and_keeps_open_ones(
    backend: Backend,
) -> None:
    async with pair(backend) as (server, peer):

        async def serve(stream: zt.Stream) -> None:
            async for data in stream:
                await stream.send(data)

        server.handle_stream("s", serve)
        async with peer.open_stream("s") as stream:
            await stream.send(b"1")
            assert await anext(stream) == b"1"
            server.remove_stream_handler("s")
            await stream.send(b"2")
            assert await anext(stream) == b"2"
        with pytest.raises(zt.NoHandler):
            async with peer.open_stream("s") as stream:
                await anext(stream)


@every_backend
async def test_removing_an_unregistered_handler_is_an_error(backend: Backend) -> None:
    async with pair(backend) as (server, _):
        for remove in (
            server.remove_handler,
            server.remove_prefix_handler,
            server.remove_stream_handler,
        ):
            with pytest.raises(zt.ConfigurationError, match="no handler to remove"):
                remove("nothing")


async def work(message: Any, number: int = 1) -> bytes:
    return b"%d %b" % (number, message.payload)


@every_backend
@pytest.mark.parametrize(
    "handler", [lambda message: work(message, 2), functools.partial(work, number=2)]
)
async def test_a_synchronous_handler_may_return_an_awaitable(
    backend: Backend, handler: Any
) -> None:
    async with pair(backend) as (server, peer):
        server.handle("work", handler)
        assert await peer.request("work", b"a") == b"2 a"
        assert await peer.request_many("work", [b"b"] * 100) == [b"2 b"] * 100


@every_backend
async def test_one_way_credit_is_returned_when_a_handlers_awaitable_finishes(
    backend: Backend,
) -> None:
    limits = backend.zt.Limits(subject_window_count=256)
    count = 3 * limits.subject_window_count
    done, all_done = [], backend.Event()

    async def note(message: Any) -> None:
        await backend.checkpoint()
        done.append(message.payload)
        if len(done) == count:
            all_done.set()

    async with pair(backend, limits=limits) as (server, peer):
        server.handle("note", lambda message: note(message))
        await peer.send_many("note", [b"x"] * count)
        await all_done.wait()
        assert done == [b"x"] * count


@every_backend
async def test_a_handlers_returned_awaitable_is_cancelled_with_its_request(
    backend: Backend,
) -> None:
    began, ended = backend.Event(), backend.Event()

    async def wait(_: Any) -> None:
        began.set()
        try:
            await backend.sleep_forever()
        finally:
            ended.set()

    async with pair(backend) as (server, peer), backend.tasks() as tasks:
        server.handle("wait", lambda message: wait(message))
        give_up = tasks.start(lambda: peer.request("wait", b"", timeout=None))
        await began.wait()
        give_up()
        await ended.wait()


@every_backend
async def test_a_handler_that_is_not_callable_is_rejected(backend: Backend) -> None:
    async with pair(backend) as (server, _):
        for method in (server.handle, server.handle_prefix, server.handle_stream):
            for wrong in (None, "orders", 7):
                with pytest.raises(
                    backend.zt.ConfigurationError, match="a handler must be a function"
                ):
                    method("orders", wrong)


@every_backend
def test_prefix_handlers_never_receive_reserved_subjects(backend: Backend) -> None:
    seen: list[str] = []

    def note(message: Any) -> None:
        seen.append(message.subject)

    async def main() -> None:
        async with pair(backend) as (server, peer):
            for prefix in ("zt/", "zt/gossip"):
                with pytest.raises(backend.zt.ConfigurationError, match="are reserved"):
                    server.handle_prefix(prefix, note)
            server.handle_prefix("", note)
            await peer.request("orders", b"")
            with pytest.raises(backend.zt.NoHandler):
                await peer.request("zt/anything", b"")

    backend.run(main)
    assert seen == ["orders"]


@every_backend
async def test_a_connection_can_use_more_than_subjects_max_subjects_over_time(
    backend: Backend,
) -> None:
    noted, all_noted = [], backend.Event()

    async def note(message: Any) -> None:
        await backend.checkpoint()
        noted.append((message.subject, message.payload))
        if len(noted) == 200:
            all_noted.set()

    async with pair(backend, limits=backend.zt.Limits(subjects_max=16)) as (server, peer):
        server.handle_prefix("orders.", lambda message: message.subject.encode())
        server.handle_prefix("notes.", note)
        for number in range(200):
            subject = f"orders.{number}.paid"
            assert await peer.request(subject, b"") == subject.encode()
            await peer.send(f"notes.{number}", b"%d" % number)
        await all_noted.wait()
    assert noted == [(f"notes.{number}", b"%d" % number) for number in range(200)]


@every_backend
async def test_a_stream_handler_may_be_a_synchronous_function(backend: Backend) -> None:
    async def serve(_: Any, stream: Any) -> None:
        await stream.send(b"row")

    async with pair(backend) as (server, peer):
        server.handle_stream("async", functools.partial(serve, None))
        server.handle_stream("returns", lambda stream: serve(None, stream))
        server.handle_stream("plain", lambda stream: stream.send_nowait(b"row"))
        for subject in ("async", "returns", "plain"):
            async with peer.open_stream(subject) as rows:
                assert [row async for row in rows] == [b"row"]


@every_backend
@pytest.mark.parametrize(("text", "start"), [(ValueError("no id"), "no id"), ("no \udc80", "no ")])
async def test_a_rejection_reaches_its_caller_whatever_its_text_is(
    backend: Backend, text: Any, start: str
) -> None:
    def reject(_: zt.Message) -> None:
        raise zt.Rejected(400, text)

    async with pair(backend) as (server, peer):
        server.handle("reject", reject)
        with pytest.raises(zt.Rejected) as raised:
            await peer.request("reject", b"")
        assert raised.value.code == 400
        assert raised.value.text.startswith(start)


@every_backend
async def test_a_synchronous_handler_that_reads_a_cancelled_future_fails(backend: Backend) -> None:
    def read(_: zt.Message) -> None:
        raise asyncio.CancelledError

    async with pair(backend) as (server, peer):
        server.handle("read", read)
        with pytest.raises(zt.HandlerFailure):
            await peer.request("read", b"")
        assert server.statistics().handler_failures == 1


@every_backend
@pytest.mark.parametrize("change", ["replace", "remove", "subscribe"])
async def test_a_handler_that_changes_its_route_gets_no_more_of_its_burst(backend, change):
    burst, first, rest = [b"%d" % number for number in range(20)], [], []

    def handle(message):
        nonlocal subscription
        first.append(message.payload)
        if len(first) == 10:
            server.remove_handler("note")
            if change == "replace":
                server.handle("note", lambda message: rest.append(message.payload))
            elif change == "subscribe":
                subscription = server.subscribe("note")

    subscription = None
    async with pair(backend) as (server, peer):
        server.handle("note", handle)
        server.handle("end", lambda _: None)
        await peer.send_many("note", burst)
        await peer.request("end", b"")
        if subscription is not None:
            rest = [(await anext(subscription)).payload for _ in range(10)]
        assert (first, rest) == (burst[:10], [] if change == "remove" else burst[10:])
        assert server.statistics().unroutable == 10 * (change == "remove")
