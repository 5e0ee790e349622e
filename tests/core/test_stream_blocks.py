"""What a caller gets from a stream handler that closes its stream, or returns bytes."""

from contextlib import closing

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node, pair
from tests.support.blocking import connected
from tests.support.waiting import until

SUBJECT = "a.B/Call"
ERRORS = {
    "rejected": lambda: zt.Rejected(5, "no such file"),
    "not authorized": lambda: zt.NotAuthorized("not yours"),
    "overloaded": lambda: zt.Overloaded("no worker is free"),
    "grouped": lambda: ExceptionGroup("tasks", [zt.Rejected(5, "no such file")]),
    "unexpected": lambda: OSError("secret"),
    "misconfigured": lambda: zt.ConfigurationError("secret"),
}


async def bare(_stream, fail):
    await fail()


async def in_a_block(stream, fail):
    async with stream:
        await fail()


async def with_finally(stream, fail):
    try:
        await fail()
    finally:
        stream.close()


async def error_of(peer):
    with pytest.raises(zt.Error) as caught:
        async with peer.open_stream(SUBJECT) as stream:
            await anext(stream)
    return caught.value


@pytest.mark.parametrize("expose_errors", [False, True])
@pytest.mark.parametrize("protocol", ["zt/1", "grpc"])
async def test_closing_sends_the_same_error_but_never_as_retry_safe(protocol, expose_errors):
    async def fail():
        if name == "nested":
            await peer.request("a.B/Secret", b"")
        raise ERRORS[name]()

    settings = {"protocols": ("zt/1", "grpc"), "expose_errors": expose_errors}
    async with open_node(TrioBackend(), **settings) as node:
        node.handle_stream(SUBJECT, lambda stream: style(stream, fail))
        peer = await node.connect(node.address, protocol=protocol)
        for name in [*ERRORS, "nested"]:
            style = bare
            wanted = await error_of(peer)
            for style in (in_a_block, with_finally):
                error = await error_of(peer)
                assert (type(error), error.fault_code) == (type(wanted), wanted.fault_code), name
                assert not error.retry_safe, (name, style)
                assert error.text == wanted.text, (name, style)


@pytest.mark.parametrize("is_passed_on", [False, True])
async def test_a_block_withholds_a_nested_rejection(is_passed_on):
    def reject(_):
        raise zt.Rejected(9, "secret")

    async def fail():
        try:
            await (await server.connect(server.address)).request("inner", b"")
        except zt.Rejected as error:
            raise (error.passed_on() if is_passed_on else error) from None

    async with pair(TrioBackend()) as (server, peer):
        server.handle("inner", reject)
        server.handle_stream(SUBJECT, lambda stream: in_a_block(stream, fail))
        error = await error_of(peer)
        assert type(error) is (zt.Rejected if is_passed_on else zt.HandlerFailure)
        assert ("secret" in error.text) == is_passed_on


async def test_an_error_that_another_task_handles_does_not_reach_the_caller():
    streams = []

    async def watch(stream):
        streams.append(stream)
        await trio.sleep_forever()

    async with pair(TrioBackend(), drain_timeout=0) as (server, peer):
        server.handle_stream(SUBJECT, watch)
        async with peer.open_stream(SUBJECT) as stream:
            await until(lambda: streams)
            try:
                raise ERRORS["rejected"]()
            except zt.Rejected:
                streams[0].close()
            with pytest.raises(zt.HandlerFailure, match="has left the stream"):
                await anext(stream)


@pytest.mark.parametrize("has_block", [False, True])
def test_a_blocking_handler_that_closes_its_stream_keeps_its_error(has_block):
    def refuse(stream):
        with stream if has_block else closing(stream):
            raise zt.NotAuthorized("not yours")

    with connected() as (node, peer):
        node.handle_stream(SUBJECT, refuse)
        with pytest.raises(zt.NotAuthorized, match="not yours") as caught:
            list(peer.open_stream(SUBJECT))
        assert not caught.value.retry_safe


@pytest.mark.parametrize("protocol", ["zt/1", "grpc"])
@pytest.mark.parametrize("has_finished", [False, True])
async def test_returned_bytes_are_the_last_message_unless_the_handler_has_finished(
    protocol, has_finished
):
    async def store(stream):
        await stream.send(b"accepted")
        if has_finished:
            stream.finish()
        return bytearray(b"receipt")

    async with open_node(TrioBackend(), protocols=("zt/1", "grpc")) as node:
        node.handle_stream(SUBJECT, store)
        peer = await node.connect(node.address, protocol=protocol)
        async with peer.open_stream(SUBJECT) as stream:
            stream.finish()
            messages = [each async for each in stream]
    assert messages == ([b"accepted"] if has_finished else [b"accepted", b"receipt"])


@pytest.mark.parametrize(("returned", "messages"), [(b"receipt", [b"receipt"]), (b"", [])])
def test_a_blocking_handlers_returned_bytes_are_sent_unless_empty(returned, messages):
    with connected() as (node, peer):
        node.handle_stream(SUBJECT, lambda _: returned)
        with peer.open_stream(SUBJECT) as stream:
            assert list(stream) == messages
