"""Leaving a stream acknowledges nothing, and does not cancel its handler."""

from contextlib import suppress

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, every_backend, open_node, pair
from tests.support.blocking import connected
from tests.support.waiting import block_until, until

TRIO = TrioBackend()


def relay_to(backend, peer):
    """Return the handler of a gateway that forwards a stream and its acknowledgements."""

    async def relay(client):
        async def upward():
            await client.forward(onward)
            onward.finish()

        async def acknowledge():
            async for count in client.acknowledgements():
                onward.acknowledge(count)

        async with peer.open_stream("jobs") as onward, backend.tasks() as tasks:
            tasks.start(upward)
            tasks.start(acknowledge)
            await onward.forward(client)
            client.finish()

    return relay


@every_backend
@pytest.mark.parametrize("subject", ["jobs", "relayed"])
@pytest.mark.parametrize("has_finished", [False, True])
async def test_the_last_message_stays_unacknowledged_and_the_handler_works_on(
    backend, subject, has_finished
):
    async def hand_out(stream):
        await stream.send_many([b"done", b"cut short"])
        if has_finished:
            stream.finish()
        await resume.wait()
        with pytest.raises(zt.HandlerFailure, match="without processing all"):
            await stream.acknowledged(2)
        counts.append(stream.acknowledged_count)

    counts, resume = [], backend.Event()
    async with pair(backend) as (server, peer):
        server.handle_stream("jobs", hand_out)
        server.handle_stream("relayed", relay_to(backend, await server.connect(server.address)))
        server.handle("echo", lambda _: b"")
        async with peer.open_stream(subject) as stream:
            stream.finish()
            assert [await anext(stream), await anext(stream)] == [b"done", b"cut short"]
        for _ in range(20):  # A cancellation would arrive within a few iterations.
            await peer.request("echo", b"")
        resume.set()
        await until(lambda: counts)
    assert counts == [1]


@pytest.mark.parametrize("hold", [False, True])
async def test_a_sender_that_waits_learns_that_the_reader_has_left(hold):
    async def hand_out(stream):
        await stream.send(b"job")
        stream.finish()
        try:
            outcomes.append([count async for count in stream.acknowledgements()])
        except zt.HandlerFailure:
            outcomes.append("left")

    outcomes = []
    async with pair(TRIO) as (server, peer):
        server.handle_stream("jobs", hand_out)
        async with peer.open_stream("jobs") as stream:
            await anext(stream.batches(hold=hold))
            await until(lambda: stream.is_peer_finished)
        await until(lambda: outcomes)
    assert outcomes == ["left"]


@pytest.mark.parametrize("ending", ["finally", "reset", "close"])
async def test_close_does_not_acknowledge_a_last_message_whose_failure_was_caught(ending):
    counts = []

    async def produce(stream):
        await stream.send_many([b"1", b"2", b"bad"])
        stream.finish()
        with trio.CancelScope(shield=True):
            await until(lambda: stream.is_closed)
        counts.append(stream.acknowledged_count)

    async with pair(TRIO) as (server, peer):
        server.handle_stream("numbers", produce)
        stream = await peer.open_stream("numbers")
        await until(lambda: stream.is_peer_finished)
        try:
            async for number in stream:
                int(number)
        except ValueError:
            if ending == "close":
                stream.close()
            if ending == "reset":
                stream.reset(zt.Rejected(1, "not a number"))
        finally:
            stream.close()
        await until(lambda: counts)
    assert counts == [2]


@pytest.mark.parametrize("ending", ["leave", "acknowledge", "read on"])
async def test_leaving_with_an_unacknowledged_message_logs_the_remedy(ending, caplog):
    async with pair(TRIO) as (server, peer):
        server.handle_stream("ask", lambda _: b"answer")
        async with peer.open_stream("ask") as stream:
            stream.finish()
            await anext(stream)
            if ending == "acknowledge":
                stream.acknowledge(1)
            elif ending == "read on":
                await anext(stream, None)
    assert ("acknowledge(1)" in caplog.text) == (ending == "leave")


def test_leaving_a_blocking_stream_acknowledges_nothing_and_logs_the_remedy(caplog):
    def answer(stream):
        stream.send(b"answer")
        with suppress(zt.HandlerFailure):
            stream.acknowledged(1)
        counts.append(stream.acknowledged_count)

    counts = []
    with connected() as (node, peer):
        node.handle_stream("ask", answer)
        with peer.open_stream("ask") as stream:
            stream.finish()
            next(stream)
        block_until(lambda: counts and "acknowledge(1)" in caplog.text)
    assert counts == [0]


async def test_left_streams_free_their_slots():
    async with pair(TRIO, limits=zt.Limits(streams_max=4)) as (server, peer):
        server.handle_stream("ask", lambda _: b"answer")
        for _ in range(50):
            async with peer.open_stream("ask") as stream:
                stream.finish()
                assert await anext(stream) == b"answer"
                await until(lambda stream=stream: stream.is_peer_finished)
        assert await server.drain()


@pytest.mark.parametrize("has_failed", [False, True])
async def test_a_handler_acknowledges_by_returning_and_not_by_leaving_its_block(has_failed):
    async def work(stream):
        async with stream:
            await anext(stream)
            await until(lambda: stream.is_peer_finished)
        await resume.wait()
        if has_failed:
            raise zt.Rejected(507, "the disk is full")

    resume = TRIO.Event()
    async with open_node(TRIO) as node:
        node.handle_stream("jobs", work)
        async with (await node.connect(node.address)).open_stream("jobs") as stream:
            await stream.send(b"job")
            stream.finish()
            assert [each async for each in stream] == []
            assert stream.acknowledged_count == 0
            resume.set()
            with suppress(zt.Rejected):
                await stream.acknowledged(1)
    assert stream.acknowledged_count == (0 if has_failed else 1)
