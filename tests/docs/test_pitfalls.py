"""The pitfalls that the manual warns of exist, and its remedies avoid them."""

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, pair
from tests.support.waiting import until


@pytest.mark.parametrize(("ending", "acknowledged"), [("finally", 3), ("reset", 2), ("close", 2)])
async def test_close_acknowledges_a_last_message_whose_failure_was_caught(ending, acknowledged):
    counts = []

    async def produce(stream):
        await stream.send_many([b"1", b"2", b"bad"])
        stream.finish()
        with trio.CancelScope(shield=True):
            await until(lambda: stream.is_closed)
        counts.append(stream.acknowledged_count)

    async with pair(TrioBackend()) as (server, peer):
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
    assert counts == [acknowledged]


@pytest.mark.parametrize(
    ("wrapped", "is_retry_safe"),
    [
        (lambda error: type(error)("no receipt"), True),
        (lambda error: type(error)("no receipt", retry="unknown"), False),
        (lambda error: error, False),
    ],
    ids=["recreated", "unknown", "uncaught"],
)
async def test_recreating_a_nested_calls_error_makes_it_retry_safe(wrapped, is_retry_safe):
    def refuse(_):
        raise zt.Overloaded("try later")

    async def pay(_):
        try:
            await peer.request("receipt", b"")
        except zt.Error as error:
            raise wrapped(error) from None

    async with pair(TrioBackend()) as (server, peer):
        server.handle("receipt", refuse)
        server.handle("pay", pay)
        with pytest.raises(zt.Overloaded) as raised:
            await peer.request("pay", b"")
    assert raised.value.retry_safe is is_retry_safe
