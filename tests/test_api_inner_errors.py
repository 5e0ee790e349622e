"""What a caller learns when a call that its handler made has failed."""

import pytest

import ztransport as zt
from tests.test_api_faces import TrioFace, open_node, pair


async def request(peer, subject):
    await peer.request(subject, b"")


async def stream(peer, subject):
    async with peer.open_stream(subject) as opened:
        await anext(opened)


def serve(node, subject, handler):
    node.handle(subject, handler)
    node.handle_stream(subject, handler)


def overloaded(_):
    raise zt.Overloaded("inner secret")


@pytest.mark.parametrize("outer_call", [request, stream])
@pytest.mark.parametrize("inner_call", [request, stream])
@pytest.mark.parametrize("choice", [None, "expose_errors", "passed_on"])
async def test_the_inner_text_is_sent_only_by_choice(outer_call, inner_call, choice, caplog):
    async def handler(_):
        try:
            await inner_call(await server.connect(inner.address), "work")
        except zt.Error as error:
            if choice == "passed_on":
                error.passed_on()
            raise

    outer = pair(TrioFace(), expose_errors=choice == "expose_errors")
    async with open_node(TrioFace()) as inner, outer as (server, peer):
        serve(inner, "work", overloaded)
        serve(server, "work", handler)
        with pytest.raises(zt.Overloaded) as raised:
            await outer_call(peer, "work")
    assert ("inner secret" in str(raised.value)) == (choice is not None)
    assert ("inner secret" in caplog.text) == (choice != "passed_on")


@pytest.mark.parametrize("address", ["unix:/nowhere/inner", "inner..test:1"])
async def test_an_unreachable_inner_address_is_not_sent(address):
    async with pair(TrioFace()) as (server, peer):
        server.handle("work", lambda _: server.connect(address))
        with pytest.raises(zt.ConnectionLost) as raised:
            await request(peer, "work")
    assert "inner" not in str(raised.value)
