"""The pitfalls that the manual warns of exist, and its remedies avoid them."""

import asyncio

import pytest

import ztransport as zt
from tests.support import tree
from tests.support.backends import AsyncioBackend, TrioBackend, pair
from tests.support.pages import BLOCK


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


@pytest.mark.parametrize("backend", [AsyncioBackend()], ids=["asyncio"])
async def test_the_shielded_commit_outlasts_its_caller_and_holds_up_a_drain(backend):
    has_begun, may_end, committed = asyncio.Event(), asyncio.Event(), []

    async def commit(order):
        has_begun.set()
        await may_end.wait()
        committed.append(order)

    blocks = BLOCK.findall(tree.text_of("docs/guide/handlers.md"))
    names = {"asyncio": asyncio, "zt": zt, "commit": commit}
    exec(next(text for _, _, text in blocks if "asyncio.shield" in text), names)
    async with pair(backend) as (server, peer):
        server.handle("place", names["place"])
        server.handle("ping", lambda _: None)
        call = asyncio.create_task(peer.request("place", b"tea"))
        await has_begun.wait()
        call.cancel()
        await asyncio.wait([call])
        await peer.request("ping", b"")  # The cancellation has arrived before it.
        assert not await server.drain(0.02, cancel=False)
        may_end.set()
        assert await server.drain()
    assert committed == [b"tea"]


@pytest.mark.parametrize("backend", [AsyncioBackend()], ids=["asyncio"])
async def test_a_handler_whose_task_the_program_cancels_is_not_safe_to_retry(backend):
    async def work(_):
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async with pair(backend) as (server, peer):
        server.handle("work", work)
        with pytest.raises(zt.ShuttingDown) as raised:
            await peer.request("work", b"")
    assert not raised.value.retry_safe
