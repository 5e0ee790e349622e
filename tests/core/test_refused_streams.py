"""A stream that is refused before any work is `retry_safe` exactly where a request is."""

import pytest

import ztransport as zt
from tests.support.backends import every_backend, pair


async def shed(_):
    raise zt.Overloaded("try later")


async def reject(_):
    raise zt.Rejected(404, "no such order")


async def reject_unstarted(_):
    raise zt.Rejected(429, "slow down", "not_started")


async def give_up(_):
    raise zt.Overloaded("half done", "unknown")


async def fail_in_a_nested_call(call):
    await call.peer.request("missing", b"")


async def error_of_stream(peer, messages=()):
    with pytest.raises(zt.Error) as raised:  # noqa: PT012
        async with peer.open_stream("work") as stream:
            await stream.send_many(messages)
            async for _ in stream:
                pass
    return raised.value


@every_backend
@pytest.mark.parametrize(
    ("handler", "is_safe"),
    [
        (None, True),
        (shed, True),
        (reject_unstarted, True),
        (reject, False),
        (give_up, False),
        (fail_in_a_nested_call, False),
    ],
)
@pytest.mark.usefixtures("no_grace_period")
async def test_a_refused_stream_is_as_retry_safe_as_a_request(backend, handler, is_safe):
    async with pair(backend) as (server, peer):
        if handler:
            server.handle("work", handler)
            server.handle_stream("work", handler)
        with pytest.raises(zt.Error) as of_request:
            await peer.request("work", b"")
        of_stream = await error_of_stream(peer, [b"unread"])
        assert type(of_stream) is type(of_request.value)
        assert of_stream.retry_safe == of_request.value.retry_safe == is_safe


@every_backend
@pytest.mark.parametrize("work", [anext, lambda stream: stream.send(b"")], ids=["read", "sent"])
async def test_a_stream_whose_handler_has_read_or_sent_is_not_retry_safe(backend, work):
    async def handler(stream):
        await work(stream)
        raise zt.Overloaded("enough")

    async with pair(backend) as (server, peer):
        server.handle_stream("work", handler)
        error = await error_of_stream(peer, [b"job"])
        assert (type(error), error.retry_safe) == (zt.Overloaded, False)
