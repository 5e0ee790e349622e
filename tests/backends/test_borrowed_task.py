"""Under Trio, synchronous handlers run as the engine's task, which they must not stop silently."""

import pytest
import trio
from trio.lowlevel import current_task

from tests.support.backends import TrioBackend, pair
from ztransport._backends.safe_mode import VARIABLE

TRIO = TrioBackend()


@pytest.fixture(autouse=True, params=["0", "1"], ids=["native", "safe mode"])
def _mode(request, monkeypatch):
    monkeypatch.setenv(VARIABLE, request.param)


def poll_a_time_limit():
    with trio.move_on_after(0.001) as scope:  # noqa: ASYNC100
        while not scope.cancel_called:
            pass


def enter_an_expired_scope():
    with trio.fail_after(0):  # noqa: ASYNC100
        pass


def cancel_a_shielded_scope():
    with trio.CancelScope(shield=True) as scope:  # noqa: ASYNC100
        scope.cancel()


async def serve_after(act):
    async with pair(TRIO) as (server, peer):
        server.handle("act", lambda _: act() and None)
        server.handle("deadline", lambda _: b"%r" % trio.current_effective_deadline())
        for _ in range(3):
            assert await peer.request("act", b"") == b""
            assert await peer.request("deadline", b"") == b"inf"


@pytest.mark.parametrize(
    "act", [poll_a_time_limit, enter_an_expired_scope, cancel_a_shielded_scope]
)
async def test_a_cancel_scope_concerns_only_its_handler(act, caplog):
    await serve_after(act)
    assert "cancel scope" not in caplog.text


@pytest.mark.parametrize("settings", [{"deadline": 0}, {"shield": True}, {}], ids=str)
async def test_a_scope_that_is_left_open_stops_neither_serving_nor_closing(settings, caplog):
    await serve_after(lambda: trio.CancelScope(**settings).__enter__())
    assert "left a cancel scope open" in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
async def test_the_block_raises_if_a_handler_cancels_the_engines_nursery(is_async):
    def cancel(_):
        current_task().parent_nursery.cancel_scope.cancel()

    async def cancel_in_task(message):
        cancel(message)

    async def main():
        async with pair(TRIO) as (server, peer):
            server.handle("cancel", cancel_in_task if is_async else cancel)
            await peer.send("cancel", b"")
            await trio.sleep_forever()

    with pytest.raises(RuntimeError, match="the engine has stopped"):
        await main()
    await serve_after(lambda: None)
