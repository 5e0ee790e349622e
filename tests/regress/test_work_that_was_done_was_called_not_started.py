"""A handler's own call failed: its caller was told that a retry is safe, and nothing was logged."""

from __future__ import annotations

from pathlib import Path

import pytest

import ztransport as zt
from tests.test_api_faces import Face, every_face, pair


def overloaded(_: zt.Message) -> None:
    raise zt.Overloaded("not now")


@every_face
@pytest.mark.parametrize("relays", [False, True])
@pytest.mark.parametrize("kind", [zt.Overloaded, zt.ConnectionLost])
def test_only_a_handler_that_relays_has_not_started(
    face: Face, relays: bool, kind: type[zt.Error], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer):

            async def pay(_: zt.Message) -> None:
                address = server.address if kind is zt.Overloaded else f"unix:{tmp_path}/none"
                try:
                    await (await server.connect(address)).request("ledger", b"")
                except zt.Error as error:
                    raise error.passed_on() if relays else error from None

            server.handle("pay", pay)
            server.handle("ledger", overloaded)
            with pytest.raises(kind) as raised:
                await peer.request("pay", b"")
            assert raised.value.retry_safe == relays
            assert server.statistics().handler_failures == (not relays)
        assert ("the handler of 'pay' failed" in caplog.text) != relays

    face.run(main)


@every_face
def test_a_wrong_argument_in_a_handler_is_logged(
    face: Face, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with pair(face) as (server, peer):
            server.handle("join", lambda _: server.subscribe(""))
            with pytest.raises(zt.HandlerFailure):
                await peer.request("join", b"")

    face.run(main)
    assert "the handler of 'join' failed: ConfigurationError" in caplog.text
