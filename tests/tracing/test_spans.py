"""Every traced call has one span that ends, with the right status, attributes and parent.

Tracing keeps nothing of a call that has ended.

The table's rows are the kinds of call and their ways to end, and its columns the three APIs.
"""

import gc
import inspect
import threading
import time
import weakref
from contextlib import AsyncExitStack, nullcontext, suppress

import anyio
import pytest
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import ztransport as zt
import ztransport.sync
from tests.support.backends import AsyncioBackend, TrioBackend
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport import tracing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_logging")]

SETTINGS = {"cluster": "c", "tls": None, "drain_timeout": 0}
SERVER = {**SETTINGS, "node_id": "server", "protocols": ("zt/1", "grpc")}
BRIEF_SECONDS = 0.05

REQUESTS = ("request", "request_many", "grpc request", "group request", "group request_all")
SENDS = ("send", "send_many", "send_nowait", "group send", "group send_all")
STREAMS = [
    f"{via}stream {style}"
    for via in ("", "grpc ", "group ")
    for style in ("in_block", "caught_in_block", "closed", "kept", "dropped")
]
DEFERRED = ("deferred reply", "deferred fault", "deferred and dropped", "deferred and raised")
ROWS = [
    *((kind, end) for kind in REQUESTS for end in ("success", "error", "timeout", "cancellation")),
    *((kind, end) for kind in SENDS for end in ("success", "error", "refusal")),
    *((kind, end) for kind in STREAMS for end in ("success", "error")),
    *((kind, "cancellation") for kind in STREAMS if kind.endswith(("in_block", "closed"))),
    *((kind, "refusal") for kind in STREAMS if kind.endswith(" in_block")),
    *(("request", end) for end in DEFERRED),
]
SUCCESSES = {"success", "deferred reply"}
GRPC_STATUSES = {"success": 0, "cancellation": 1, "timeout": 4, "error": 5}


class Census(SpanProcessor):
    """Knows the spans of calls and handlers that are still in memory."""

    def __init__(self):
        self.spans = weakref.WeakSet()

    def on_start(self, span, **_):
        if span.name != "root":
            self.spans.add(span)

    def trace_ids(self):
        gc.collect()
        return {span.context.trace_id for span in self.spans}


async def done(result):
    """Await the result of an asynchronous API."""
    return await result if inspect.isawaitable(result) else result


async def enter(stack, block):
    is_async = hasattr(block, "__aenter__")
    return await stack.enter_async_context(block) if is_async else stack.enter_context(block)


class Cell:
    """One call and its handler. With the blocking API, these coroutines never suspend."""

    def __init__(self, kind, end, is_blocking, spans):
        self.kind, self.end, self.is_blocking, self.spans = kind, end, is_blocking, spans
        self.subject = f"a.B/Row{ROWS.index((kind, end))}"
        self.hangs = end in {"timeout", "cancellation"}
        self.has_started, self.is_over = False, threading.Event()
        self.replies, self.streams, self.root = [], [], None

    def handle(self, call):
        self.has_started = True
        if self.end.startswith("deferred"):
            reply = call.defer()
            if self.end != "deferred and dropped":
                self.replies.append(reply)
        if self.hangs and self.is_blocking:
            self.is_over.wait(HANG_SECONDS)  # A thread cannot be cancelled.
            if "stream" in self.kind:
                self.send_until_reset(call)
            raise zt.Rejected(13, "given up")
        if self.end in {"error", "deferred and raised"}:
            raise zt.Rejected(5, "no such row")

    def send_until_reset(self, stream):
        block_until(lambda: stream.is_closed and stream.send(b""))

    async def handle_async(self, call):
        self.handle(call)
        if self.hangs and self.kind == "group request_all":  # Its requests outlive the call.
            await self.until(self.is_over.is_set)
            raise zt.Rejected(1, "given up")
        if self.hangs:
            await anyio.Event().wait()  # The timer of `sleep_forever` would keep the span.

    def reply_later(self, _):
        """Send the deferred reply. As a later request's handler, this runs in the node's loop."""
        reply = self.replies.pop()
        reply.send(b"") if self.end == "deferred reply" else reply.fault(5, "no such row")

    async def until(self, condition):
        end = time.monotonic() + HANG_SECONDS
        while not condition() and time.monotonic() < end:
            time.sleep(0.002) if self.is_blocking else await anyio.sleep(0.002)  # noqa: ASYNC251

    async def call(self, target):
        name = self.kind.split()[-1]
        if "stream" in self.kind:
            subject = "" if self.end == "refusal" else self.subject
            await getattr(self, name)(target.open_stream(subject, b""))
            return
        payload = "text" if self.end == "refusal" else b""
        seconds = BRIEF_SECONDS if self.end == "timeout" else HANG_SECONDS
        named = {"timeout": seconds} if "request" in name else {}
        payloads = [payload] if "many" in name else payload
        await done(getattr(target, name)(self.subject, payloads, **named))

    async def in_block(self, opening, *caught):
        async with AsyncExitStack() as stack:
            stream = await enter(stack, opening)
            with suppress(*caught):
                await self.read(stream)

    async def caught_in_block(self, opening):
        await self.in_block(opening, zt.Rejected)

    async def closed(self, opening):
        stream = await done(opening)
        try:
            await self.read(stream)
        finally:
            stream.close()

    async def kept(self, opening):
        self.streams.append(stream := await done(opening))
        await self.read(stream)

    async def dropped(self, opening):
        stream = await done(opening)
        stream.finish()
        await self.until(lambda: stream.is_closed)

    async def read(self, stream):
        stream.finish()
        return list(stream) if self.is_blocking else [row async for row in stream]

    def of_kind(self, *kinds):
        trace_id = self.root.get_span_context().trace_id
        own = [one for one in self.spans.get_finished_spans() if one.context.trace_id == trace_id]
        return [span for span in own if span.kind in kinds]

    async def problem(self):
        """Wait for the spans, and return what is wrong with them."""
        self.is_over.set()
        # A call that is given up may not have reached its handler.
        has_handler = self.has_started if self.hangs else self.end != "refusal"
        await self.until(lambda: self.of_kind(SpanKind.CLIENT, SpanKind.PRODUCER))
        await self.until(lambda: not has_handler or self.of_kind(SpanKind.SERVER))
        calls = self.of_kind(SpanKind.CLIENT, SpanKind.PRODUCER)
        handlers = self.of_kind(SpanKind.SERVER)
        has_failed = self.end not in SUCCESSES
        is_sent = self.kind in SENDS and self.end == "error"
        parent = self.root.get_span_context()
        is_closed_watch = "stream" in self.kind and self.end == "cancellation"
        blames_caller = is_closed_watch or ("grpc" in self.kind and self.end == "error")
        wanted = [(calls, has_failed and not is_sent), (handlers, has_failed and not blames_caller)]
        for spans, is_error in wanted if has_handler else wanted[:1]:
            if len(spans) != 1:
                return f"{len(spans)} spans"
            (span,) = spans
            if span.parent.span_id != parent.span_id:
                return f"wrong parent of the {span.kind.name} span"
            if (span.status.status_code is StatusCode.ERROR) != is_error:
                return f"{span.kind.name} span is {span.status.status_code.name}"
            if not self.has_right_attributes(span, is_error):
                return f"{span.kind.name} span has {dict(span.attributes)}"
            parent = span.context
        return None

    def has_right_attributes(self, span, is_error):
        found, is_grpc = span.attributes, "grpc" in self.kind
        side = "client" if span.kind is SpanKind.SERVER else "server"
        statuses = {GRPC_STATUSES.get(self.end) if is_grpc else None}
        if self.hangs and self.kind == "grpc request" and side == "client":
            statuses = {None, 4, 13}  # The handler cannot know why its call has ended.
        elif self.hangs and self.kind == "grpc request" and self.is_blocking:
            statuses.add(4)  # `ztransport.sync.timeout` becomes the call's deadline.
        return (
            found["rpc.system"] == ("grpc" if is_grpc else "ztransport")
            and found[f"{side}.address"] == "127.0.0.1"
            and found[f"{side}.port"] > 0
            and found.get("rpc.grpc.status_code") in statuses
            and ("error.type" in found) == is_error
        )


async def run_cell(cell, server, targets, tracer):
    handler = cell.handle if cell.is_blocking else cell.handle_async
    (server.handle_stream if "stream" in cell.kind else server.handle)(cell.subject, handler)
    server.handle("later", cell.reply_later)
    limit = nullcontext()
    if cell.end == "cancellation":
        limit = (ztransport.sync.timeout if cell.is_blocking else anyio.fail_after)(BRIEF_SECONDS)
    helper = threading.Thread(target=send_later, args=(cell, server.address))
    if cell.end in {"deferred reply", "deferred fault"}:
        helper.start()
    with (
        tracer.start_as_current_span("root") as cell.root,
        suppress(zt.Error, TimeoutError, TypeError),
        limit,
    ):
        await cell.call(targets.get(cell.kind.split()[0], targets["peer"]))
    await cell.until(lambda: not helper.is_alive())
    return await cell.problem()


def send_later(cell, address):
    with ztransport.sync.open_node(None, node_id="helper", **SETTINGS) as node:
        block_until(lambda: cell.replies)
        node.connect(address).request("later", b"", timeout=HANG_SECONDS)


async def wrong_rows(api):
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    provider.add_span_processor(census := Census())
    cells = [Cell(*row, api is ztransport.sync, spans) for row in ROWS]
    wrong, tracer = {}, provider.get_tracer("tests")
    async with AsyncExitStack() as stack:
        tracing.instrument(provider)
        stack.callback(tracing.uninstrument)
        server = await enter(stack, api.open_node("127.0.0.1:0", **SERVER))
        node = await enter(stack, api.open_node(None, node_id="client", **SETTINGS))
        targets = {
            "peer": await done(node.connect(server.address)),
            "grpc": await done(node.connect(server.address, protocol="grpc")),
            "group": await enter(stack, api.open_group(node, [server.address])),
        }
        for cell in cells:
            if problem := await run_cell(cell, server, targets, tracer):
                wrong[cell.kind, cell.end] = problem
        # The nodes are still open, and the cells still have the streams that they have kept.
        await cell.until(lambda: not census.trace_ids())
        kept = census.trace_ids()
        for cell in cells:
            if cell.root.get_span_context().trace_id in kept:
                wrong[cell.kind, cell.end] = "a span is kept in memory"
    return wrong


@pytest.mark.parametrize("backend", [TrioBackend(), AsyncioBackend()], ids=["trio", "asyncio"])
async def test_every_asynchronous_call_has_the_right_spans(backend):
    assert await wrong_rows(zt) == {}


def test_every_blocking_call_has_the_right_spans():
    with pytest.raises(StopIteration) as ended:
        wrong_rows(ztransport.sync).send(None)
    assert ended.value.value == {}
