"""The pitfalls that the manual warns of exist, and its remedies avoid them."""

import pytest

import ztransport as zt
from tests.support.backends import TrioBackend, pair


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
