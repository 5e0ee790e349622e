"""Once a handler has started, only the handler can declare its failure safe to retry."""

import pickle
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

import ztransport as zt
import ztransport.sync
from tests.support import roles
from ztransport import _errors

CLASSES = {
    kind.__name__: kind
    for kind in vars(_errors).values()
    if isinstance(kind, type) and issubclass(kind, zt.Error)
}
SETTINGS = {"cluster": roles.CLUSTER, "tls": None, "drain_timeout": 0}
HANDLERS = ["synchronous", "async", "awaitable", "deferred", "thread"]
through = pytest.mark.parametrize("gateway", [False, True], ids=["direct", "gateway"])


def created(name, module):
    """Create an error with ``retry="not_started"`` as if code in ``module`` had created it."""
    arguments = (7, "no") if name == "Rejected" else ("no",)
    scope = {"__name__": module, "kind": CLASSES[name], "arguments": arguments}
    return eval("kind(*arguments, retry='not_started')", scope)


def handler_of(kind, work):
    async def awaited(message):
        await trio.lowlevel.checkpoint()
        return work(message)

    def deferred(message):
        reply = message.defer()
        try:
            reply.send(work(message))
        except zt.Error as error:
            reply.fault(error)

    kinds = {"async": awaited, "awaitable": lambda message: awaited(message), "deferred": deferred}
    return kinds.get(kind, work)


@asynccontextmanager
async def serving(kind, work, gateway):
    """Yield the peer of a node whose subject ``work`` has a handler of this kind."""
    async with AsyncExitStack() as stack:
        library = zt.sync if kind == "thread" else zt
        opened = library.open_node(roles.LOOPBACK, node_id="server", **SETTINGS)
        if kind == "thread":
            node = stack.enter_context(opened)
        else:
            node = await stack.enter_async_context(opened)
        node.handle("work", handler_of(kind, work))
        if gateway:
            node = (await stack.enter_async_context(roles.gateway(node.address))).node
        yield await stack.enter_async_context(roles.client(node.address, message_bytes_max=1 << 16))


@through
@pytest.mark.parametrize("kind", HANDLERS)
async def test_a_handlers_error_is_retry_safe_only_if_the_handler_created_or_forwarded_it(
    kind, gateway
):
    def work(message):
        name, origin = message.payload.decode().split()
        error = created(name, "shop" if origin == "own" else "ztransport.broker")
        raise error.passed_on() if origin == "passed_on" else error

    async with serving(kind, work, gateway) as peer:
        for origin, is_safe in {"own": True, "library": False, "passed_on": True}.items():
            errors = await peer.request_many(
                "work", [f"{one} {origin}".encode() for one in CLASSES]
            )
            found = {name: error.retry_safe for name, error in zip(CLASSES, errors, strict=True)}
            expected = dict.fromkeys(CLASSES, is_safe)
            if origin == "own":  # The caller gets a `HandlerFailure` in place of these.
                expected |= {"ConfigurationError": False, "ListenFailed": False}
            assert found == expected, origin


@through
@pytest.mark.parametrize("kind", HANDLERS)
async def test_library_errors_after_a_handler_has_started_are_not_retry_safe(kind, gateway):
    def work(message):
        match message.payload:
            case b"trailers":  # Fails, because only gRPC has trailers.
                message.set_trailers({"a": b"b"})
            case b"setting":
                message.forward(message.peer, "")
        return bytes(int(message.payload))

    async with serving(kind, work, gateway) as peer:
        payloads = [b"trailers", b"setting", b"%d" % (1 << 17), b"%d" % (5 << 20)]
        errors = await peer.request_many("work", payloads)
    assert [error.retry_safe for error in errors] == 4 * [False]
    assert [type(error) for error in errors] == 2 * [zt.HandlerFailure] + 2 * [zt.LimitExceeded]


@pytest.mark.parametrize("kind", ["synchronous", "async", "awaitable", "thread"])
@pytest.mark.parametrize(
    ("error", "expected"), [(ValueError(), zt.HandlerFailure), (zt.Rejected(7, "no"), zt.Rejected)]
)
async def test_an_exception_after_defer_answers_the_caller_unless_the_reply_was_sent(
    kind, error, expected
):
    replies = []

    def work(message):
        replies.append(reply := message.defer())
        if message.payload == b"sends":
            reply.send(b"sent")
        raise pickle.loads(pickle.dumps(error))

    async with serving(kind, work, gateway=False) as peer:
        with pytest.raises(expected):
            await peer.request("work", b"")
        replies[0].send(b"ignored")
        replies[0].fault(8, "ignored")
        assert await peer.request("work", b"sends") == b"sent"
        with pytest.raises(zt.AlreadyAnswered):
            replies[1].send(b"again")


@pytest.mark.parametrize("protocol", ["zt/1", "zeebe"])
@pytest.mark.parametrize("inner", ["rejects", "missing"])
async def test_an_error_from_a_call_made_by_a_handler_is_not_retry_safe_for_its_caller(
    protocol, inner
):
    def rejects(_):
        raise zt.Rejected(7, "later", retry="not_started")

    opened = zt.open_node(roles.LOOPBACK, node_id="n", protocols=("zt/1", "zeebe"), **SETTINGS)
    async with opened as node:
        own = await node.connect(node.address)
        node.handle("rejects", rejects)
        node.handle("work", lambda _: own.request(inner, b""))
        peer = await node.connect(node.address, protocol=protocol)
        [direct], [nested] = [
            await own.request_many(inner, [b""]),
            await peer.request_many("work", [b""]),
        ]
    assert (direct.retry_safe, nested.retry_safe) == (True, False)


async def test_a_request_that_could_not_be_forwarded_to_a_closed_peer_is_retry_safe():
    async with zt.open_node(roles.LOOPBACK, node_id="n", **SETTINGS) as node:
        gone = await node.connect(node.address, pooled=False)
        await gone.aclose()
        node.handle("work", lambda message: message.forward(gone))
        [error] = await (await node.connect(node.address)).request_many("work", [b""])
    assert error.retry_safe


@pytest.mark.parametrize("module", ["shop", "ztransport._cluster.native"])
def test_pickling_an_error_preserves_its_retry_safety_when_raised_by_a_handler(module):
    for name in CLASSES:
        error = created(name, module)
        copy = pickle.loads(pickle.dumps(error))
        assert copy._retry_after_handler() == error._retry_after_handler()
