"""`Stream.forward` moves messages without its task, which wakes only to wait or to end."""

from contextlib import asynccontextmanager

import pytest

import ztransport as zt
from tests.support.backends import every_backend, pair
from tests.support.waiting import until


@asynccontextmanager
async def two_echoes(backend):
    """Yield two streams whose handlers return each message, and a group of tasks."""

    async def echo(stream):
        async for batch in stream.batches():
            await stream.send_many(batch)

    async with pair(backend) as (server, peer):
        server.handle_stream("echo", echo)
        async with (
            peer.open_stream("echo") as source,
            peer.open_stream("echo") as sink,
            backend.tasks() as tasks,
        ):
            yield source, sink, tasks


@every_backend
async def test_lone_messages_do_not_wake_the_forwarding_task(backend, monkeypatch):
    steps, step = [], zt.Stream._forward
    monkeypatch.setattr(zt.Stream, "_forward", lambda *given: steps.append(None) or step(*given))
    async with two_echoes(backend) as (source, sink, tasks):
        tasks.start(lambda: source.forward(sink))
        for number in range(20):
            await source.send(b"%d" % number)
            assert await anext(sink) == b"%d" % number
        source.finish()
    assert len(steps) <= 3


@every_backend
async def test_a_sink_that_runs_out_of_credit_gets_everything_in_order(backend, monkeypatch):
    waits, wait = [], zt.Stream.wait_room
    monkeypatch.setattr(zt.Stream, "wait_room", lambda stream: waits.append(stream) or wait(stream))
    messages = [bytes([number]) * 50_000 for number in range(40)]
    async with two_echoes(backend) as (source, sink, tasks):
        for _ in range(3):  # The source's window must outgrow the sink's, or the sender would wait.
            await source.send(bytes(1 << 20))
            await anext(source)
        tasks.start(lambda: source.forward(sink))
        tasks.start(lambda: source.send_many(messages))
        # Nobody reads the sink's echo yet, so it fills up. How many messages fit depends on timing.
        await until(lambda: sink in waits)
        assert [await anext(sink) for _ in messages] == messages
        source.finish()


@every_backend
async def test_the_sinks_error_is_raised_in_the_task_and_takes_no_message(backend):
    async with two_echoes(backend) as (source, sink, _):
        sink.finish()
        await source.send(b"kept")
        with pytest.raises(zt.Closed):
            await source.forward(sink)
        assert await anext(source) == b"kept"


@every_backend
async def test_a_cancelled_call_forwards_nothing_more(backend):
    async with two_echoes(backend) as (source, sink, tasks):
        cancel = tasks.start(lambda: source.forward(sink))
        await source.send(b"forwarded")
        await anext(sink)
        cancel()
        await source.send(b"kept")
        await source.acknowledged(2)
        assert await anext(source) == b"kept"
        await source.send(b"read")
        assert await anext(source) == b"read"
        assert sink.sent_count == 1
