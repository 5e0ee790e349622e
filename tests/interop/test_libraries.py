"""Libraries that keep state per task or per context do not leak it between calls."""

import asyncio
import logging
import subprocess
import sys

import anyio
import grpc
import pytest
import sentry_sdk
import sqlalchemy
import structlog
from opentelemetry.instrumentation.grpc import aio_server_interceptor, server_interceptor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.grpc.aio.server import ServerInterceptor as AioSentry
from sentry_sdk.integrations.grpc.server import ServerInterceptor as Sentry
from sentry_sdk.integrations.logging import EventHandler
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

import ztransport as zt
from tests.support import tree
from tests.support.backends import AsyncioBackend, UvloopBackend, every_backend, pair
from tests.support.pages import BLOCK
from tests.support.servicers import service, unary

USERS = [b"user-%d" % number for number in range(50)]


async def call_each(peer, subject):
    """Send requests one at a time and then in a burst, to exercise both kinds of task reuse.

    A single request may reuse an idle handler task, and a burst a task that is still running.
    """
    singly = [await peer.request(subject, user) for user in USERS[:5]]
    return singly + await peer.request_many(subject, USERS[5:])


@pytest.mark.parametrize("backend", [AsyncioBackend(), UvloopBackend()], ids=["std", "uv"])
async def test_a_task_scoped_sqlalchemy_session_does_not_commit_a_failed_calls_rows_with_the_next(
    backend, tmp_path
):
    class Base(sqlalchemy.orm.DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        item = sqlalchemy.Column(sqlalchemy.String, primary_key=True)

    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/orders.db")
    session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

    async def order(message):
        session.add(Order(item=message.payload.decode()))
        if message.payload.startswith(b"gold"):
            raise zt.Rejected(403, "not for sale")
        await session.commit()

    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    async with pair(backend) as (server, peer):
        server.handle("order", order)
        for number in range(3):
            with pytest.raises(zt.Rejected):
                await peer.request("order", b"gold %d" % number)
            await peer.request("order", b"tea %d" % number)
    async with engine.connect() as connection:
        items = list(await connection.scalars(sqlalchemy.select(Order.item)))
    await engine.dispose()
    assert sorted(items) == ["tea 0", "tea 1", "tea 2"]


@every_backend
def test_structlog_context_is_per_call_and_reaches_its_failure_log(backend, caplog):
    caplog.handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[structlog.contextvars.merge_contextvars],
            processors=[structlog.processors.KeyValueRenderer()],
        )
    )

    async def whose():
        await backend.checkpoint()
        if (user := structlog.contextvars.get_contextvars()["user"]) == b"mallory":
            raise ValueError
        return user

    def bind(message):
        assert structlog.contextvars.get_contextvars() == {}
        structlog.contextvars.bind_contextvars(user=message.payload)
        return whose()

    async def main():
        async with pair(backend) as (server, peer):
            server.handle("whose", bind)
            assert await call_each(peer, "whose") == USERS
            with pytest.raises(zt.HandlerFailure):
                await peer.request("whose", b"mallory")

    backend.run(main)
    assert "user=b'mallory'" in caplog.text


@every_backend
async def test_anyio_cancel_scopes_task_groups_and_limiters_are_not_shared_between_calls(backend):
    async def reject():
        raise zt.Rejected(404, "not on the menu")

    async def in_group(_):
        async with anyio.create_task_group() as group:
            group.start_soon(reject)

    limiter = anyio.CapacityLimiter(len(USERS))

    async def borrow(message):
        await limiter.acquire()  # Raises if an earlier call ran in this same task.
        with anyio.move_on_after(0) as scope:
            await anyio.sleep_forever()
        assert scope.cancelled_caught
        return message.payload

    async with pair(backend) as (server, peer):
        server.handle("borrow", borrow)
        server.handle("group", in_group)
        assert await call_each(peer, "borrow") == USERS
        with pytest.raises(zt.Rejected):
            await peer.request("group", b"")


@pytest.fixture
def reported():
    """Collect the user id of each event from a Sentry client that sends nothing."""
    users = []

    class Keeping(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            if event := envelope.get_event():
                users.append(event.get("user", {}).get("id"))

    # Sentry's logging integration would patch `logging` for later tests, so add only its handler.
    sentry_sdk.init(
        transport=Keeping(),
        default_integrations=False,
        integrations=[DedupeIntegration()],
        auto_session_tracking=False,
    )
    logging.getLogger("ztransport").addHandler(handler := EventHandler(logging.ERROR))
    yield users
    logging.getLogger("ztransport").removeHandler(handler)
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


SENTRY_PROGRAM = """
import anyio, sentry_sdk, ztransport.sync
from ztransport.testing import loopback_cluster

def fail(message):
    if message.payload:
        sentry_sdk.set_user({"id": message.payload.decode()})
        raise KeyError
    raise ValueError

async def fail_in_a_task(message):
    await anyio.lowlevel.checkpoint()
    fail(message)

async def main(handler):
    async with loopback_cluster(["n"]) as (node,):
        node.handle("fail", with_sentry_scope(handler))
        for user in (b"ann", b""):
            await (await node.connect(node.address)).request_many("fail", [user])

class Printing(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            print(event.get("user", {}).get("id"))

sentry_sdk.get_client().transport = Printing()
for backend, options in ("trio", {}), ("asyncio", {}), ("asyncio", {"use_uvloop": True}):
    for handler in fail, fail_in_a_task:
        anyio.run(main, handler, backend=backend, backend_options=options)
with ztransport.sync.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None) as node:
    node.handle("fail", with_sentry_scope(fail))
    for user in (b"ann", b""):
        node.connect(node.address).request_many("fail", [user])
"""


@pytest.mark.slow
def test_sentry_as_the_guide_sets_it_up_gets_each_failure_with_its_own_user(monkeypatch):
    """It has its own process, because Sentry patches `logging` and other libraries for good."""
    monkeypatch.setenv("SENTRY_DSN", "")
    blocks = BLOCK.findall((tree.ROOT / "docs/guide/recipes.md").read_text())
    guide = next(text for _, _, text in blocks if "sentry_sdk" in text)
    users = subprocess.check_output([sys.executable, "-c", guide + SENTRY_PROGRAM], text=True)
    assert users.split() == ["ann", "None"] * 7


@pytest.mark.parametrize("is_async", [False, True])
def test_a_failed_grpc_call_produces_one_span_and_one_sentry_event(is_async, reported):
    provider, spans = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))

    def fail(*_):
        raise ValueError("boom")

    async def fail_async(*_):
        fail()

    async def main():
        if is_async:
            server = zt.grpc.server(interceptors=[aio_server_interceptor(provider), AioSentry()])
        else:
            server = zt.grpc.sync_server(
                None, interceptors=[server_interceptor(provider), Sentry()]
            )
        server.add_generic_rpc_handlers([service(M=fail_async if is_async else fail)])
        with grpc.insecure_channel(
            f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        ) as channel:
            await server.start() if is_async else server.start()
            assert await asyncio.to_thread(unary(channel).code) == grpc.StatusCode.UNKNOWN
            await server.stop(None) if is_async else server.stop(None)

    asyncio.run(main())
    assert ([span.name for span in spans.get_finished_spans()], len(reported)) == (
        ["/t.T/M"],
        1,
    )
