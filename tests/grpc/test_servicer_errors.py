"""What a client learns of a servicer's exception."""

import grpc
import pytest

import ztransport as zt
from tests.support.servicers import offering, unary
from ztransport import sync

Code = grpc.StatusCode
on_each_server = pytest.mark.parametrize("kind", ["server", "trio", "sync_server"])


def bug(*_):
    raise ValueError("boom")


def bug_while_iterating(*_):
    yield from ()
    raise ValueError("boom")


def status(kind, method, request=b"", **arguments):
    with offering(kind, method, **arguments) as channel:
        call = unary(channel, request)
        return call.code(), call.details()


@pytest.fixture(scope="module")
def backend():
    def refuse(message):
        raise zt.Overloaded("secret") if message.payload else zt.Rejected(14, "secret")

    with sync.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None) as node:
        node.handle("refuse", refuse)
        yield node.connect(node.address)


@pytest.mark.parametrize(
    ("kind", "original", "method"),
    [
        ("server", "grpc.aio", bug),
        ("sync_server", "grpc.server", bug),
        ("sync_server", "grpc.server", grpc.unary_stream_rpc_method_handler(bug_while_iterating)),
    ],
)
def test_the_text_is_sent_as_by_grpcio_only_with_expose_errors(kind, original, method):
    assert status(kind, method) == (Code.UNKNOWN, "the handler failed")
    assert status(kind, method, expose_errors=True) == status(original, method)


@on_each_server
def test_the_code_and_details_that_a_servicer_has_set_survive_its_exception(kind):
    def refuse(_, context):
        context.set_code(Code.INVALID_ARGUMENT)
        context.set_details("count must be positive")
        bug()

    assert status(kind, refuse) == (Code.INVALID_ARGUMENT, "count must be positive")


@on_each_server
@pytest.mark.parametrize(
    ("payload", "code"), [(b"", Code.UNAVAILABLE), (b"overload", Code.RESOURCE_EXHAUSTED)]
)
def test_a_nested_error_is_logged_and_unknown_unless_it_is_passed_on(
    kind, payload, code, backend, caplog
):
    def relay(request, _):
        try:
            backend.request("refuse", request)
        except zt.Error as error:
            raise error.passed_on() from None

    assert status(kind, relay, payload) == (code, "secret")
    assert "secret" not in caplog.text
    escaped = status(kind, lambda request, _: backend.request("refuse", request), payload)
    assert escaped == (Code.UNKNOWN, "the handler failed")
    assert "secret" in caplog.text
