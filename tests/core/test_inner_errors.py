"""The error that a caller receives when a nested call made by its handler fails."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

import ztransport as zt
from tests.support.backends import Backend, TrioBackend, every_backend, open_node, pair
from ztransport.grpc import Status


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
async def test_the_error_text_of_a_call_made_by_a_handler_reaches_its_caller_only_by_opt_in(
    outer_call, inner_call, choice, caplog
):
    async def handler(_):
        try:
            await inner_call(await server.connect(inner.address), "work")
        except zt.Error as error:
            if choice == "passed_on":
                error.passed_on()
            raise

    outer = pair(TrioBackend(), expose_errors=choice == "expose_errors")
    async with open_node(TrioBackend()) as inner, outer as (server, peer):
        serve(inner, "work", overloaded)
        serve(server, "work", handler)
        with pytest.raises(zt.Overloaded) as raised:
            await outer_call(peer, "work")
    assert ("inner secret" in str(raised.value)) == (choice is not None)
    assert ("inner secret" in caplog.text) == (choice != "passed_on")


async def batch(peer, subject):
    raise (await peer.request_many(subject, [b""]))[0]


async def in_a_group(peer, subject):
    raise ExceptionGroup("tasks", await peer.request_many(subject, [b""]))


@pytest.mark.parametrize("outer_call", [request, stream])
@pytest.mark.parametrize("inner_call", [request, stream, batch, in_a_group])
@pytest.mark.parametrize("kind", [partial(zt.Rejected, 14), zt.NotAuthorized, zt.NoHandler])
async def test_a_verdict_on_a_nested_call_is_logged_and_becomes_a_handler_failure(
    outer_call, inner_call, kind, caplog
):
    def refuse(_):
        raise kind("inner secret")

    async with pair(TrioBackend()) as (server, peer):
        serve(server, "inner", refuse)
        serve(server, "outer", lambda _: inner_call(peer, "inner"))
        with pytest.raises(zt.HandlerFailure) as raised:
            await outer_call(peer, "outer")
    assert ("secret" in str(raised.value), raised.value.retry_safe) == (False, False)
    assert "inner secret" in caplog.text


@pytest.mark.parametrize("expose_errors", [False, True])
@pytest.mark.parametrize("outer_call", [request, stream])
@pytest.mark.parametrize("kind", [partial(zt.Rejected, 14), zt.Overloaded, zt.DeadlineExceeded])
async def test_a_grpc_caller_gets_unknown_for_a_nested_error_also_through_another_hop(
    outer_call, kind, expose_errors
):
    def refuse(_):
        raise kind("inner secret")

    async def relay(_):
        try:
            await outer_call(peer, "a.B/Outer")
        except zt.Error as error:
            raise error.passed_on() from None

    settings = {"protocols": ("zt/1", "grpc"), "expose_errors": expose_errors}
    async with open_node(TrioBackend(), **settings) as node:
        peer = await node.connect(node.address)
        node.handle("inner", refuse)
        register = node.handle if outer_call is request else node.handle_stream
        register("a.B/Outer", lambda _: request(peer, "inner"))
        register("a.B/Relay", relay)
        client = await node.connect(node.address, protocol="grpc")
        for method in ("a.B/Outer", "a.B/Relay"):
            with pytest.raises(zt.Rejected) as raised:
                await outer_call(client, method)
            assert raised.value.code == Status.UNKNOWN
            assert ("secret" in raised.value.text) == expose_errors


@pytest.mark.parametrize("address", ["unix:/nowhere/inner", "inner..test:1"])
async def test_an_address_that_a_handler_fails_to_connect_to_is_hidden_from_its_caller(address):
    async with pair(TrioBackend()) as (server, peer):
        server.handle("work", lambda _: server.connect(address))
        with pytest.raises(zt.ConnectionLost) as raised:
            await request(peer, "work")
    assert "inner" not in str(raised.value)


@pytest.mark.parametrize("call", [request, stream])
async def test_the_addresses_of_a_group_that_is_down_are_logged_and_hidden_from_the_caller(
    call, caplog
):
    async with (
        pair(TrioBackend()) as (server, peer),
        zt.open_group(server, ["unix:/nowhere/inner"], name="inner") as group,
    ):
        serve(server, "work", lambda _: group.peer_for("key").address)
        with pytest.raises(zt.ConnectionLost) as raised:
            await call(peer, "work")
    assert "inner" not in str(raised.value)
    assert not raised.value.retry_safe
    assert "the handler of 'work' failed" in caplog.text


async def test_a_forward_that_fails_at_once_is_retry_safe_and_names_no_next_hop():
    async with pair(TrioBackend()) as (server, peer):
        closed = await server.connect(server.address, pooled=False)
        await closed.aclose()
        server.handle("work", lambda message: message.forward(closed))
        with pytest.raises(zt.ConnectionLost) as raised:
            await peer.request("work", b"")
    assert (raised.value.text, raised.value.retry_safe) == ("this side closed the connection", True)


def created_by_the_library(kind, *arguments):
    """Create an error as a new `raise` in the library would, which marks nothing."""
    return eval("kind(*arguments)", {"__name__": "ztransport.new"}, locals())


@pytest.mark.parametrize("call", [request, stream])
@pytest.mark.parametrize(
    "arguments", [(zt.Rejected, 2), (zt.Error,), (zt.LimitExceeded,), (zt.Overloaded,)]
)
async def test_an_error_of_the_library_that_nobody_has_marked_is_logged_and_hidden(
    call, arguments, caplog
):
    def fail(_):
        raise created_by_the_library(*arguments, "inner secret")

    async with pair(TrioBackend()) as (server, peer):
        serve(server, "work", fail)
        with pytest.raises((zt.HandlerFailure, zt.Overloaded)) as raised:
            await call(peer, "work")
    assert "inner secret" not in str(raised.value)
    assert not raised.value.retry_safe
    assert "inner secret" in caplog.text


@pytest.mark.parametrize("call", [request, stream])
async def test_a_handlers_configuration_error_is_logged_and_hidden_from_the_caller(call, caplog):
    async with pair(TrioBackend()) as (server, peer):
        serve(server, "work", lambda _: server.connect("inner.example"))
        with pytest.raises(zt.HandlerFailure) as raised:
            await call(peer, "work")
    assert ("inner" in str(raised.value), raised.value.retry_safe) == (False, False)
    assert "inner.example" in caplog.text


def ledger_overloaded(_: zt.Message) -> None:
    raise zt.Overloaded("not now")


@every_backend
@pytest.mark.parametrize("relays", [False, True])
@pytest.mark.parametrize("kind", [zt.Overloaded, zt.ConnectionLost])
async def test_a_failed_call_inside_a_handler_is_retry_safe_only_if_the_handler_forwards_the_error(
    backend: Backend,
    relays: bool,
    kind: type[zt.Error],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with pair(backend) as (server, peer):

        async def pay(_: zt.Message) -> None:
            address = server.address if kind is zt.Overloaded else f"unix:{tmp_path}/none"
            try:
                await (await server.connect(address)).request("ledger", b"")
            except zt.Error as error:
                raise error.passed_on() if relays else error from None

        server.handle("pay", pay)
        server.handle("ledger", ledger_overloaded)
        with pytest.raises(kind) as raised:
            await peer.request("pay", b"")
        assert raised.value.retry_safe == relays
        assert server.statistics().handler_failures == (not relays)
    assert ("the handler of 'pay' failed" in caplog.text) != relays


@every_backend
def test_a_configuration_error_inside_a_handler_is_logged_as_a_handler_failure(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with pair(backend) as (server, peer):
            server.handle("join", lambda _: server.subscribe(""))
            with pytest.raises(zt.HandlerFailure):
                await peer.request("join", b"")

    backend.run(main)
    assert "the handler of 'join' failed: ConfigurationError" in caplog.text


class SoldOut(zt.Rejected):
    def __init__(self):
        self.code, self.text, self.retry = 404, "sold out", "failed"
        self.fault_code = zt.Rejected(404).fault_code


class Textless(zt.Error):
    def __init__(self):
        pass


@pytest.mark.parametrize("call", [request, stream])
@pytest.mark.parametrize(
    ("kind", "expected", "text"),
    [(SoldOut, zt.Rejected, "sold out"), (Textless, zt.HandlerFailure, "the handler failed")],
)
async def test_a_subclass_that_skips_the_constructor_is_its_handlers_reply(
    call, kind, expected, text
):
    def handler(_):
        raise kind

    async with pair(TrioBackend()) as (server, peer):
        serve(server, "work", handler)
        with pytest.raises(expected, match=text):
            await call(peer, "work")
