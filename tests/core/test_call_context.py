"""Each call runs in its own contextvars context, and exception groups reach callers correctly."""

import asyncio
import contextvars
import functools
import logging
import queue
from contextvars import ContextVar
from typing import Any

import pytest
import trio

import ztransport as zt
import ztransport.sync
from tests.support.backends import (
    CLUSTER,
    HANG_SECONDS,
    AsyncioBackend,
    Backend,
    every_backend,
    open_node,
    pair,
)

TENANT = contextvars.ContextVar("tenant", default=b"nobody")


@pytest.fixture
def logged(caplog, monkeypatch):
    """Return a function that waits for the next error record, and returns its TENANT value."""
    tenants = queue.SimpleQueue()

    def note(record):
        if record.levelno == logging.ERROR:
            tenants.put(TENANT.get())
        return False

    monkeypatch.setattr(caplog.handler, "filters", [note])
    return functools.partial(tenants.get, timeout=HANG_SECONDS)


@every_backend
@pytest.mark.parametrize("wraps", [False, True])
@pytest.mark.parametrize("tenant", [b"ann", b"opener"])
async def test_a_sync_decorator_and_its_async_handler_share_context_variables(
    backend, wraps, tenant
):
    async def whose(token):
        await backend.checkpoint()
        seen = TENANT.get()
        TENANT.reset(token)  # Raises ValueError if the token was created in another context.
        return seen

    def decorated(message):
        assert TENANT.get() == b"opener"
        return whose(TENANT.set(message.payload))

    TENANT.set(b"opener")
    async with pair(backend) as (server, peer):
        server.handle("whose", functools.wraps(whose)(decorated) if wraps else decorated)
        assert await peer.request("whose", tenant) == tenant
        assert await peer.request_many("whose", [tenant] * 200) == [tenant] * 200


@every_backend
async def test_a_wrapping_decorator_runs_in_the_task_of_its_handler(backend):
    current_task = trio.lowlevel.current_task if backend.name == "trio" else asyncio.current_task

    async def compare(task):
        return b"same" if task is current_task() else b"another"

    @functools.wraps(compare)
    def decorated(message):
        return b"cached" if message.payload else compare(current_task())

    async with pair(backend) as (server, peer):
        server.handle("compare", decorated)
        assert await peer.request_many("compare", [b"", b"hit"]) == [b"same", b"cached"]


@pytest.mark.asyncio
async def test_context_variables_set_by_a_decorator_survive_a_custom_task_factory():
    async def whose():
        return TENANT.get()

    def decorated(message):
        TENANT.set(message.payload)
        return whose()

    async with pair(AsyncioBackend()) as (server, peer):
        server.handle("whose", decorated)
        loop = asyncio.get_running_loop()
        loop.set_task_factory(lambda loop, steps: asyncio.Task(steps, loop=loop))
        assert await peer.request("whose", b"ann") == b"ann"


def raises(message):
    TENANT.set(message.payload)
    raise ValueError


def returns_no_payload(message):
    TENANT.set(message.payload)
    return object()


async def raises_in_a_task(message):
    raises(message)


def raises_after_its_decorator(message):
    async def fail():
        raise ValueError

    TENANT.set(message.payload)
    return fail()


@every_backend
@pytest.mark.parametrize(
    "handler", [raises, returns_no_payload, raises_in_a_task, raises_after_its_decorator]
)
def test_a_handler_failure_is_logged_with_the_context_variables_of_its_call(
    backend, handler, logged
):
    async def main():
        async with pair(backend) as (server, peer):
            server.handle("fail", handler)
            with pytest.raises(zt.HandlerFailure):
                await peer.request("fail", b"ann")

    backend.run(main)
    assert logged() == b"ann"


def test_a_failure_in_a_handler_thread_is_logged_with_the_context_variables_of_its_call(logged):
    with ztransport.sync.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="n", tls=None) as node:
        node.handle("raises", raises)
        node.handle("returns", returns_no_payload)
        node.handle_stream("stream", raises)
        peer = node.connect(node.address)
        for subject in ("raises", "returns"):
            with pytest.raises(zt.HandlerFailure):
                peer.request(subject, subject.encode())
            assert logged() == subject.encode()
        with pytest.raises(zt.HandlerFailure), peer.open_stream("stream", b"ann") as stream:
            next(stream)
        assert logged() == b"ann"


def group(*errors):
    return ExceptionGroup("of tasks", errors)


GROUPS = {
    "one": (lambda: group(zt.Rejected(404, "no")), zt.Rejected),
    "nested": (lambda: group(group(zt.Overloaded("later"))), zt.Overloaded),
    "two": (lambda: group(zt.Rejected(404, "no"), zt.Rejected(403, "no")), zt.HandlerFailure),
    "with a bug": (lambda: group(zt.Rejected(404, "no"), ValueError()), zt.HandlerFailure),
    "a bug": (lambda: group(ValueError()), zt.HandlerFailure),
}


@every_backend
@pytest.mark.parametrize(("make", "expected"), GROUPS.values(), ids=GROUPS)
def test_an_exception_group_is_unwrapped_only_if_it_holds_a_single_ztransport_error(
    backend, make, expected, caplog
):
    def fail(_):
        raise make()

    async def fail_later(message):
        fail(message)

    async def main():
        async with pair(backend) as (server, peer):
            server.handle("sync", fail)
            server.handle("async", fail_later)
            server.handle_stream("stream", fail_later)
            for subject in ("sync", "async"):
                with pytest.raises(expected):
                    await peer.request(subject, b"")
            async with peer.open_stream("stream") as stream:
                with pytest.raises(expected):
                    await anext(stream)

    backend.run(main)
    failures = [record.exc_info[0] for record in caplog.records if record.exc_info]
    assert failures == ([ExceptionGroup] * 3 if expected is zt.HandlerFailure else [])


def test_an_exception_group_with_one_ztransport_error_is_unwrapped_in_a_handler_thread():
    def fail(_):
        raise group(zt.Rejected(404, "no"))

    with ztransport.sync.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="n", tls=None) as node:
        node.handle("fail", fail)
        with pytest.raises(zt.Rejected):
            node.connect(node.address).request("fail", b"")


@every_backend
def test_an_exception_group_raised_inside_async_with_propagates_unchanged(backend):
    raised = group(zt.Rejected(404, "no"))

    async def main():
        async with pair(backend) as (server, peer), peer, server.subscribe("events"):
            raise raised

    with pytest.raises(ExceptionGroup) as caught:
        backend.run(main)
    assert caught.value is raised


user: ContextVar[str] = ContextVar("user", default="nobody")
service: ContextVar[str] = ContextVar("service", default="none")


def swap_user(message: Any) -> bytes:
    before = f"{service.get()} {user.get()}"
    if message.payload:
        user.set(message.payload.decode())
    return before.encode()


async def swap_user_async(message: Any) -> bytes:
    return swap_user(message)


async def swap_user_on_stream(stream: Any) -> None:
    async for payload in stream:
        before = user.get()
        user.set(payload.decode())
        await stream.send(before.encode())


@every_backend
@pytest.mark.parametrize("handler", [swap_user, swap_user_async])
async def test_each_handler_starts_with_the_context_variables_from_when_its_node_opened(
    backend: Backend, handler: Any
) -> None:
    service.set("orders")
    async with pair(backend) as (server, peer):
        service.set("what came later")
        server.handle("who", handler)
        for name in (b"alice", b"bob", b"", b""):
            assert await peer.request("who", name) == b"orders nobody"
        assert await peer.request_many("who", [b"alice"] * 100) == [b"orders nobody"] * 100
    assert user.get() == "nobody"


@every_backend
async def test_each_stream_handler_has_its_own_context_variables(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        server.handle_stream("who", swap_user_on_stream)
        for name in (b"alice", b"bob"):
            async with peer.open_stream("who") as stream:
                await stream.send(name)
                assert await anext(stream) == b"nobody"
                await stream.send(b"")
                assert await anext(stream) == name


@every_backend
@pytest.mark.parametrize("handler", [swap_user, swap_user_async])
async def test_each_node_of_a_loop_has_its_own_context_variables(
    backend: Backend, handler: Any
) -> None:
    service.set("first")
    async with open_node(backend, node_id="a") as a:
        service.set("second")
        async with open_node(backend, node_id="b") as b:
            for node in (a, b):
                node.handle("who", handler)
            for _ in range(3):
                for node, expected in ((a, b"first nobody"), (b, b"second nobody")):
                    peer = await node.connect(node.address)
                    assert await peer.request("who", b"") == expected
        peer = await a.connect(a.address)
        assert await peer.request("who", b"") == b"first nobody"


class Incomparable:
    def __eq__(self, other):
        pytest.fail("the values of context variables must not be compared")

    __hash__ = None


@every_backend
@pytest.mark.parametrize("kind", ["def", "async def", "decorated"])
@pytest.mark.parametrize("make", [list, Incomparable])
@pytest.mark.parametrize("others", [0, 20])
async def test_a_value_that_equals_the_nodes_reaches_no_other_call(backend, kind, make, others):
    def replace(_):
        is_own = notes.get() is original
        notes.set(make())
        return b"%d" % is_own

    async def replace_in_task(message):
        return replace(message)

    async def read(reply):
        assert notes.get() is not original
        return reply

    handlers = {
        "def": replace,
        "async def": replace_in_task,
        "decorated": lambda message: read(replace(message)),
    }
    (notes := ContextVar("notes")).set(original := make())
    for number in range(others):
        ContextVar("other").set(number)
    async with pair(backend) as (server, peer):
        server.handle("replace", handlers[kind])
        assert [await peer.request("replace", b"") for _ in range(5)] == [b"1"] * 5
        assert await peer.request_many("replace", [b""] * 20) == [b"1"] * 20


@pytest.mark.asyncio
async def test_a_variable_that_a_task_factory_sets_reaches_no_other_call():
    def factory(loop, coroutine, **settings):
        TENANT.set(TENANT.get() + b"+")
        return asyncio.Task(coroutine, loop=loop, **settings)

    async def whose(_):
        return TENANT.get()

    TENANT.set(b"opener")
    async with pair(AsyncioBackend()) as (server, peer):
        server.handle("whose", whose)
        asyncio.get_running_loop().set_task_factory(factory)
        assert await peer.request_many("whose", [b""] * 3) == [b"opener+"] * 3
