"""Tracing, checked with the OpenTelemetry SDK's in-memory exporter."""

from __future__ import annotations

import gc
import logging
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import grpc
import pytest
import trio
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import ztransport.sync as zt
from tests.support import roles
from tests.support.backends import Backend, TrioBackend, every_backend, open_node, pair, trio_only
from tests.support.blocking import connected
from tests.support.waiting import block_until, until
from ztransport import open_group, tracing
from ztransport.grpc import sync_server
from ztransport.pubsub import publish
from ztransport.tracing._conventions import endpoint


@pytest.fixture
def recorded() -> Iterator[InMemorySpanExporter]:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracing.instrument(provider)
    yield exporter
    tracing.uninstrument()


def by_kind(recorded: InMemorySpanExporter) -> dict[SpanKind, ReadableSpan]:
    return {span.kind: span for span in recorded.get_finished_spans()}


def assert_parent_of(client: ReadableSpan, server: ReadableSpan) -> None:
    assert server.parent is not None
    assert client.context is not None
    assert server.parent.span_id == client.context.span_id
    assert server.parent.trace_id == client.context.trace_id


@every_backend
@pytest.mark.parametrize("is_async", [False, True])
def test_a_handler_runs_in_the_trace_of_its_caller(
    backend: Backend, is_async: bool, recorded: InMemorySpanExporter
) -> None:
    seen = []

    def sync_handler(message: Any) -> bytes:
        seen.append((trace.get_current_span().get_span_context().span_id, message.metadata))
        return b"done"

    async def async_handler(message: Any) -> bytes:
        await backend.checkpoint()
        return sync_handler(message)

    async def main() -> None:
        async with pair(backend) as (server, peer):
            server.handle("orders", async_handler if is_async else sync_handler)
            assert await peer.request("orders", payload=b"", metadata={"own": b"1"}) == b"done"

    backend.run(main)
    spans = by_kind(recorded)
    client, server = spans[SpanKind.CLIENT], spans[SpanKind.SERVER]
    assert client.name == server.name == "orders"
    assert_parent_of(client, server)
    assert server.context is not None
    [(span_id, metadata)] = seen
    assert span_id == server.context.span_id
    assert metadata.keys() == {"own", "traceparent"}


@every_backend
def test_a_streams_span_lasts_until_the_stream_is_closed(
    backend: Backend, recorded: InMemorySpanExporter
) -> None:
    async def double(stream: Any) -> None:
        async for number in stream:
            await stream.send(number * 2)

    async def main() -> None:
        async with pair(backend) as (server, peer):
            server.handle_stream("double", double)
            async with peer.open_stream("double") as stream:
                await stream.send(b"ab")
                assert await anext(stream) == b"abab"
                assert not recorded.get_finished_spans()
                stream.finish()
                async for _ in stream:
                    pass
            with pytest.raises(zt.NoHandler):
                async with peer.open_stream("nothing") as stream:
                    await anext(stream)

    backend.run(main)
    spans = {(span.name, span.kind): span for span in recorded.get_finished_spans()}
    client, server = spans["double", SpanKind.CLIENT], spans["double", SpanKind.SERVER]
    assert_parent_of(client, server)
    assert spans["nothing", SpanKind.CLIENT].status.status_code is StatusCode.ERROR


def test_handlers_in_threads_and_errors_are_traced(recorded: InMemorySpanExporter) -> None:
    def refuse(message: zt.Message) -> None:
        with trace.get_tracer("own").start_as_current_span("inner"):
            message.peer.send("told", b"")
        raise zt.Rejected(1, "no")

    with zt.open_node("127.0.0.1:0", cluster="tests", node_id="n", tls=None) as node:
        node.handle("refuse", refuse)
        events = node.subscribe("told")
        with pytest.raises(zt.Rejected):
            node.connect(node.address).request("refuse", b"")
        assert "traceparent" in next(events).metadata
    spans = by_kind(recorded)
    assert_parent_of(spans[SpanKind.CLIENT], spans[SpanKind.SERVER])
    assert_parent_of(spans[SpanKind.SERVER], spans[SpanKind.PRODUCER])
    assert spans[SpanKind.CLIENT].status.status_code is StatusCode.ERROR


def test_no_trace_context_is_sent_after_uninstrument() -> None:
    tracing.instrument(TracerProvider())
    tracing.uninstrument()
    with zt.open_node("127.0.0.1:0", cluster="tests", node_id="n", tls=None) as node:
        node.handle("metadata", lambda message: b",".join(message.metadata.values()))
        assert node.connect(node.address).request("metadata", b"") == b""


@every_backend
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_handler_sees_only_its_own_callers_baggage(backend, is_async, recorded):
    def tenant(_):
        return (baggage.get_baggage("tenant") or "").encode()

    async def later(message):
        await backend.checkpoint()
        return tenant(message)

    async with pair(backend) as (server, peer):
        server.handle("tenant", later if is_async else tenant)
        token = context.attach(baggage.set_baggage("tenant", "blue"))
        assert await peer.request("tenant", b"") == b"blue"
        context.detach(token)
        assert await peer.request("tenant", b"") == b""


@pytest.mark.parametrize("grouped", [False, True])
@pytest.mark.parametrize(
    ("limit", "own", "carried", "expected"),
    [
        (4_096, 0, 2_000, {"traceparent", "baggage"}),
        (4_096, 2_500, 2_000, {"traceparent"}),
        (1_024, 0, 2_000, {"traceparent"}),
        (4_096, 4_090, 10, set()),
    ],
)
@pytest.mark.usefixtures("recorded")
async def test_trace_context_that_exceeds_the_receivers_limit_is_left_out(
    grouped, limit, own, carried, expected
):
    backend = TrioBackend()
    async with (
        open_node(backend, limits=zt.Limits(metadata_bytes_max=limit)) as server,
        open_node(backend, None) as client,
        backend.zt.open_group(client, [server.address]) as group,
    ):
        server.handle("keys", lambda message: " ".join(message.metadata).encode())
        callee = group if grouped else await client.connect(server.address)
        token = context.attach(baggage.set_baggage("cart", "x" * carried))
        keys = await callee.request("keys", b"", metadata={"own": bytes(own)})
        context.detach(token)
    assert set(keys.decode().split()) == {"own", *expected}


@pytest.mark.parametrize("protocol", ["zeebe", "zt/1"])
def test_trace_context_that_the_next_hop_would_refuse_is_not_forwarded(protocol, recorded):
    backend = TrioBackend()
    small = {"limits": zt.Limits(metadata_bytes_max=1_024), "protocols": ("zt/1", "zeebe")}

    async def main():
        async with open_node(backend, **small) as server, pair(backend) as (bridge, peer):
            server.handle("keys", lambda message: " ".join(message.metadata).encode())
            onward = await bridge.connect(server.address, protocol=protocol)
            bridge.handle("keys", lambda message: message.forward(onward))
            keys = await peer.request("keys", b"", metadata={"baggage": b"a=" + b"x" * 2_000})
            assert keys == (b"" if protocol == "zeebe" else b"traceparent")

    backend.run(main)


@trio_only
async def test_a_traced_request_that_finds_the_pool_full_is_safe_to_retry(backend, recorded):
    async def wait(_):
        await may_end.wait()

    may_end = backend.Event()
    async with pair(backend) as (server, peer):
        server.engine._limit_tasks(1)
        server.handle("wait", wait)
        await peer.send("wait", b"")
        with pytest.raises(zt.Overloaded) as refused:
            await peer.request("wait", b"")
        may_end.set()
    assert refused.value.retry_safe


@pytest.mark.parametrize("is_group", [False, True])
async def test_a_publish_through_a_gateway_is_traced_as_one_request(
    is_group: bool, recorded: InMemorySpanExporter
) -> None:
    async with (
        roles.broker() as broker,
        roles.gateway(*[broker.node.address] * 2) as gateway,
        open_node(TrioBackend(), None) as node,
    ):
        address = gateway.node.address
        server = await (open_group(node, [address]) if is_group else node.connect(address))
        await publish(server, "jobs", b"")
        assert gateway.node.peers[0]._open_lanes
    *servers, client = spans = [
        one for one in recorded.get_finished_spans() if one.name != "zt/layout"
    ]
    assert [(one.name, one.attributes["rpc.method"]) for one in spans] == [("publish",) * 2] * 3
    for span in servers:
        assert_parent_of(client, span)


@pytest.mark.stall_warnings
async def test_a_traced_handler_that_is_slow_is_logged(recorded, caplog):
    async with (
        roles.broker(handler_budget_ms=0) as broker,
        roles.client(broker.node.address) as peer,
    ):
        broker.node.handle("own", lambda _: b"")
        while "own" not in broker.node.statistics().slow_handlers:
            await peer.request_many("own", [b""] * 200)
    assert {one.args[0] for one in caplog.records if "make it async" in one.msg} == {"own"}


def test_a_blocking_servicer_runs_in_its_handlers_span(recorded):
    def servicer(_request, _context):
        return b"%d" % trace.get_current_span().get_span_context().span_id

    method = grpc.unary_unary_rpc_method_handler(servicer)
    with ThreadPoolExecutor(1) as pool:
        server = sync_server(pool, [grpc.method_handlers_generic_handler("a.B", {"C": method})])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        with zt.open_node(None, cluster="tests", node_id="n", tls=None) as node:
            reply = node.connect(address, protocol="grpc").request("a.B/C", b"")
        server.stop(None)
    assert int(reply) == by_kind(recorded)[SpanKind.SERVER].context.span_id


def test_a_stream_that_is_dropped_after_its_node_has_closed_ends_its_span(recorded):
    async def main():
        async with pair(TrioBackend(), drain_timeout=0) as (server, peer):
            server.handle_stream("upload", anext)
            streams.append(await peer.open_stream("upload"))

    streams = []
    TrioBackend().run(main)
    streams.clear()
    gc.collect()
    assert SpanKind.CLIENT in by_kind(recorded)


@pytest.mark.parametrize("call", ["request", "send"])
@pytest.mark.parametrize(("payload", "key"), [("text", None), (b"", 7)])
def test_a_group_call_with_a_wrong_argument_has_a_failed_span(call, payload, key, recorded):
    with (
        zt.open_node("127.0.0.1:0", cluster="tests", node_id="n", tls=None) as node,
        zt.open_group(node, [node.address]) as group,
        pytest.raises(TypeError),
    ):
        getattr(group, call)("orders", payload, key=key)
    spans = [span for span in recorded.get_finished_spans() if span.name == "orders"]
    assert [span.status.status_code for span in spans] == [StatusCode.ERROR]


@pytest.mark.parametrize(("quorum", "status"), [(1, StatusCode.UNSET), (2, StatusCode.ERROR)])
def test_a_broadcast_that_has_its_quorum_has_not_failed(quorum, status, recorded):
    def reply_late(_):
        block_until(recorded.get_finished_spans)
        return b""

    def reject(_):
        raise zt.Rejected(1, "no")

    settings = {"cluster": "tests", "node_id": "n", "tls": None}
    with (
        zt.open_node("127.0.0.1:0", **settings) as good,
        zt.open_node("127.0.0.1:0", **settings) as bad,
        zt.open_group(good, [good.address, bad.address]) as group,
    ):
        good.handle("vote", reply_late)
        bad.handle("vote", reject)
        block_until(lambda: len(group.peers) == 2)
        with suppress(zt.QuorumMissed):
            group.request_all("vote", b"", quorum=quorum)
    assert by_kind(recorded)[SpanKind.CLIENT].status.status_code is status


def test_an_exporter_may_log_and_send_while_a_logging_handler_sends() -> None:
    logger, threads = logging.Logger("shipped"), []

    class Shipping(logging.Handler):
        def emit(self, record):
            peer.send_nowait("log", record.msg.encode())

    class Exporter(InMemorySpanExporter):
        def export(self, spans):
            threads.append(threading.get_ident())
            if threads == [caller]:  # In another thread, this would wait for the handler's lock.
                logger.warning("exported")
            return super().export(spans)

    caller, provider, received = threading.get_ident(), TracerProvider(), []
    provider.add_span_processor(SimpleSpanProcessor(Exporter()))
    logger.addHandler(Shipping())
    with connected() as (node, peer):
        node.handle("log", lambda message: received.append(message.payload))
        tracing.instrument(provider)
        try:
            logger.warning("first")
            block_until(lambda: len(threads) > 1 or len(received) == 2)
        finally:
            tracing.uninstrument()
    assert (threads, sorted(received)) == ([caller], [b"exported", b"first"])


@pytest.mark.parametrize("event", ["on_start", "on_end"])
def test_a_span_processor_may_log_about_each_span_while_a_logging_handler_sends(event) -> None:
    class Shipping(logging.Handler):
        def emit(self, record):
            peer.send_nowait("log", record.msg.encode())

    logger, processor, provider = logging.Logger("shipped"), SpanProcessor(), TracerProvider()
    setattr(processor, event, lambda *_, **__: logger.warning("the queue is full"))
    provider.add_span_processor(processor)
    logger.addHandler(Shipping())
    with connected() as (node, peer):
        lines = node.subscribe("log")
        tracing.instrument(provider)
        try:
            logger.warning("first")
        finally:
            tracing.uninstrument()
        logger.warning("last")
        received = [next(lines).payload for _ in range(3)]
    assert (sorted(received[:2]), received[2]) == ([b"first", b"the queue is full"], b"last")


@every_backend
async def test_a_handler_whose_coroutine_never_begins_ends_its_span_and_is_not_kept(
    backend, recorded
):
    async def wait(_):
        await may_end.wait()

    def begin_later(message):
        coroutines.append(weakref.ref(coroutine := wait(message)))
        spans.append(weakref.ref(trace.get_current_span()))
        return coroutine

    may_end, coroutines, spans = backend.Event(), [], []
    async with pair(backend) as (server, peer):
        server.engine._limit_tasks(1)
        server.handle("wait", wait)
        server.handle("late", begin_later)
        await peer.send("wait", b"")
        with pytest.raises((zt.Overloaded, zt.DeadlineExceeded)):
            await peer.request("late", b"", timeout=0.1)
        may_end.set()
        await until(lambda: all(each() is None for each in coroutines + spans))
        served = [one for one in recorded.get_finished_spans() if one.kind is SpanKind.SERVER]
    late = [one.status.status_code for one in served if one.name == "late"]
    assert late == [StatusCode.ERROR] * len(spans)
    assert spans


async def handlers_span(recorded):
    await until(lambda: SpanKind.SERVER in by_kind(recorded))
    return by_kind(recorded)[SpanKind.SERVER]


def outcome(span):
    """Return a span's gRPC status and its type of error, which it has exactly if it has failed."""
    assert span.status.is_ok == ("error.type" not in span.attributes)
    return span.attributes.get("rpc.grpc.status_code"), span.attributes.get("error.type")


BOTH_PROTOCOLS = {"protocols": ("zt/1", "grpc"), "drain_timeout": 0}


@pytest.mark.parametrize("protocol", ["zt/1", "grpc"])
@pytest.mark.parametrize("is_sending", [False, True])
@pytest.mark.parametrize("end", ["close", "reset", "drain", "bug in the cleanup"])
@pytest.mark.usefixtures("without_logging")
async def test_a_watch_fails_its_handlers_span_unless_its_caller_ends_it(
    protocol, is_sending, end, recorded
):
    async def watch(stream):
        try:
            await stream.send(b"first")
            while is_sending:
                await stream.send(bytes(10_000))
            await trio.sleep_forever()
        finally:
            if end == "bug in the cleanup":
                raise KeyError

    backend = TrioBackend()
    async with open_node(backend, **BOTH_PROTOCOLS) as server, open_node(backend, None) as client:
        server.handle_stream("a.B/Watch", watch)
        peer = await client.connect(server.address, protocol=protocol)
        async with peer.open_stream("a.B/Watch") as stream:
            await anext(stream)
            if end == "reset":
                stream.reset(zt.Rejected(1, "enough"))
            if end == "drain":
                stream.finish()
                await server.drain(0.02)
        status, error = outcome(await handlers_span(recorded))
    if end in {"close", "reset"}:
        assert (status, error) == (1 if protocol == "grpc" else None, None)
    else:
        assert error is not None


async def test_a_drain_fails_the_span_of_an_upload_whose_caller_has_left(recorded):
    async def store(stream):
        await stream.send(b"".join([piece async for piece in stream]))
        streams.append(stream)
        await trio.sleep_forever()

    streams = []
    async with pair(TrioBackend(), drain_timeout=0) as (server, peer):
        server.handle_stream("store", store)
        async with peer.open_stream("store") as stream:
            await stream.send(b"piece")
            stream.finish()
            await anext(stream)
            stream.reset(zt.Rejected(1, "enough"))
        await until(lambda: streams and streams[0].is_closed)
        await server.drain(0)
        assert outcome(await handlers_span(recorded)) == (None, "trio.Cancelled")


@pytest.mark.parametrize(
    ("error", "status", "at_client", "at_server"),
    [
        (zt.Rejected(5, "no such row"), 5, "NOT_FOUND", None),
        (zt.Overloaded("later"), 8, "RESOURCE_EXHAUSTED", None),
        (zt.Rejected(13, "damaged"), 13, "INTERNAL", "INTERNAL"),
        (zt.Rejected(404, "no code of gRPC"), 2, "UNKNOWN", "UNKNOWN"),
        (zt.ConnectionLost("the database is gone"), 10, "ABORTED", "ABORTED"),
        (KeyError(), 2, "UNKNOWN", "UNKNOWN"),
    ],
)
@pytest.mark.usefixtures("without_logging")
async def test_a_grpc_servers_span_fails_only_for_its_own_errors(
    error, status, at_client, at_server, recorded
):
    def fail(_):
        raise error

    async with open_node(TrioBackend(), **BOTH_PROTOCOLS) as node:
        node.handle("a.B/C", fail)
        with pytest.raises(zt.Rejected):
            await (await node.connect(node.address, protocol="grpc")).request("a.B/C", b"")
    error.__traceback__ = None  # The parameter would keep the node.
    spans = by_kind(recorded)
    assert outcome(spans[SpanKind.CLIENT]) == (status, at_client)
    assert outcome(spans[SpanKind.SERVER]) == (status, at_server)


@pytest.mark.usefixtures("no_grace_period")
async def test_a_handler_that_forwards_claims_no_grpc_status(recorded):
    backend = TrioBackend()
    async with pair(backend) as (_, onward), open_node(backend, **BOTH_PROTOCOLS) as node:
        node.handle("a.B/C", lambda message: message.forward(onward))
        with pytest.raises(zt.Rejected):
            await (await node.connect(node.address, protocol="grpc")).request("a.B/C", b"")
    assert outcome(by_kind(recorded)[SpanKind.SERVER]) == (None, None)


def test_a_grpc_client_cannot_choose_the_names_of_a_servers_spans(recorded):
    def abort(_request, context):
        context.abort(grpc.StatusCode.UNIMPLEMENTED, "not yet")

    method = grpc.unary_unary_rpc_method_handler(abort)
    with ThreadPoolExecutor(1) as pool:
        server = sync_server(pool, [grpc.method_handlers_generic_handler("a.B", {"C": method})])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        with zt.open_node(None, cluster="tests", node_id="n", tls=None) as node:
            for subject in "a.B/C", "a.B/MadeUp":
                with suppress(zt.Rejected):
                    node.connect(address, protocol="grpc").request(subject, b"")
        server.stop(None)
    known, unknown = (one for one in recorded.get_finished_spans() if one.kind is SpanKind.SERVER)
    assert (known.name, known.attributes["rpc.method"]) == ("a.B/C", "a.B/C")
    assert (unknown.name, unknown.attributes["rpc.method"]) == ("grpc", "_OTHER")
    assert unknown.attributes["rpc.method_original"] == "a.B/MadeUp"


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("shop.example:50051", {"server.address": "shop.example", "server.port": 50051}),
        ("[::1]:7", {"server.address": "::1", "server.port": 7}),
        ("unix:/run/shop:7", {"server.address": "/run/shop:7"}),
        ("unix:", {}),
        ("stores", {"server.address": "stores"}),
    ],
)
def test_an_address_and_its_port_are_separate_attributes(address, expected):
    assert endpoint("server", address) == expected


def test_a_failed_commit_fails_a_traced_upload_and_its_span(recorded: InMemorySpanExporter) -> None:
    def store(stream: zt.Stream) -> None:
        rows = list(stream)
        block_until(lambda: upload.acknowledged_count == len(rows))
        raise zt.Rejected(507, "the commit has failed")

    def send() -> None:
        with upload:
            upload.send_many([b"one", b"two"])
            upload.finish()

    with connected() as (node, peer):
        node.handle_stream("store", store)
        upload = peer.open_stream("store")
        with pytest.raises(zt.Rejected, match="commit has failed"):
            send()
    assert by_kind(recorded)[SpanKind.CLIENT].status.status_code is StatusCode.ERROR


@pytest.mark.usefixtures("recorded")
def test_a_traced_blocking_handler_takes_messages_in_turn_unless_it_is_unordered() -> None:
    def hold(message: zt.Message) -> None:
        started.append(message.payload)
        block_until(may_end.is_set)

    started: list[bytes] = []
    may_end = threading.Event()
    with connected() as (node, peer):
        node.handle("ordered", hold)
        node.handle("unordered", hold, ordered=False)
        peer.send_many("ordered", [b"first", b"second"])
        peer.send_many("unordered", [b"any", b"any"])
        block_until(lambda: started.count(b"any") == 2)
        is_second_early = b"second" in started
        may_end.set()
    assert (is_second_early, started[-1]) == (False, b"second")
