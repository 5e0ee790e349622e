# ruff: noqa: N802 - a servicer's methods have the names of the .proto file.
"""One set of servicers and expectations, on grpcio's servers and on ztransport."""

import asyncio
import contextvars
import queue
import threading

import grpc
import pytest
import sniffio
import trio
from google.protobuf import any_pb2
from google.rpc import error_details_pb2, status_pb2
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2, reflection_pb2_grpc
from grpc_status import rpc_status
from opentelemetry.instrumentation.grpc import aio_server_interceptor, server_interceptor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.support.grpc_client import TIMEOUT_S
from tests.support.servicers import ASYNC_KINDS, KINDS, Note, services, serving

Code = grpc.StatusCode
HEADERS = (("k", "1"), ("k", "2,3"), ("raw-bin", b"\x00,\xff"), ("raw-bin", b""))
TRAILERS = (("cost", "7"), ("cost", "8"), ("sum-bin", b"\xfe"))
VIOLATION = error_details_pb2.BadRequest(field_violations=[{"field": "count"}])

events = queue.Queue()
user = contextvars.ContextVar("user", default="nobody")

on_all = pytest.mark.parametrize("kind", KINDS, scope="module")
on_async = pytest.mark.parametrize("kind", ASYNC_KINDS, scope="module")


def rich_status():
    (detail := any_pb2.Any()).Pack(VIOLATION)
    return rpc_status.to_status(status_pb2.Status(code=3, message="bad count", details=[detail]))


def act(request, context):
    """Do what the request's text asks for. The async and synchronous servicers share this."""
    match request.text:
        case "set code":
            context.set_trailing_metadata(TRAILERS)
            context.set_code(Code.ALREADY_EXISTS)
            context.set_details(" café 100%\n")
        case "bare code":
            context.set_code(Code.UNAVAILABLE)
        case "details":
            context.set_details("fine")
        case "bug":
            context.set_trailing_metadata(TRAILERS)
            raise ValueError("boom")
        case "metadata":
            context.set_trailing_metadata(
                [p for p in context.invocation_metadata() if p in HEADERS]
            )
        case "peer":
            is_set = 0 < context.time_remaining() < 2 * TIMEOUT_S
            facts = context.peer().rpartition(":")[0], context.peer_identities(), is_set
            return Note(text=repr((*facts, context.auth_context())))
        case "content type":
            context.set_trailing_metadata(
                (("content-type", "text/csv"), ("accept-encoding", "br"), ("name", "a.csv"))
            )
        case "large":
            return Note(data=bytes(6 << 20))
        case "user":
            return Note(text=user.get())
    return request


class Async(services.EchoServicer):
    async def Unary(self, request, context):
        match request.text:
            case "abort":
                await context.send_initial_metadata(HEADERS)
                await context.abort(Code.NOT_FOUND, "no such order", TRAILERS)
            case "swallow":
                with pytest.raises(grpc.aio.AbortError):
                    await context.abort(Code.DATA_LOSS, "lost")
            case "rich":
                await context.abort_with_status(rich_status())
            case "wait":
                context.add_done_callback(lambda _: events.put("done"))
                events.put("waiting")
                try:
                    is_trio = sniffio.current_async_library() == "trio"
                    await (trio if is_trio else asyncio).Event().wait()
                except (asyncio.CancelledError, trio.Cancelled):
                    events.put("cancelled")
                    raise
        return act(request, context)

    async def Download(self, request, context):
        yield Note(text="first")
        yield await self.Unary(request, context)

    async def Upload(self, requests, context):
        return act(Note(text="".join([one.text async for one in requests])), context)

    async def Chat(self, _, context):
        await context.send_initial_metadata(HEADERS)
        while (request := await context.read()) is not grpc.aio.EOF:
            await context.write(act(request, context))


class Sync(services.EchoServicer):
    def Unary(self, request, context):
        assert threading.current_thread() is not self.loop_thread
        if request.text == "rich":
            status = rich_status()
            context.set_trailing_metadata(status.trailing_metadata)
            context.abort(status.code, status.details)
        if request.text == "abort":
            context.send_initial_metadata(HEADERS)
            context.set_trailing_metadata(TRAILERS)
            context.abort(Code.NOT_FOUND, "no such order")
        return act(request, context)

    def Download(self, request, context):
        yield Note(text="first")
        yield self.Unary(request, context)

    def Upload(self, requests, context):
        return act(Note(text="".join(one.text for one in requests)), context)

    def Chat(self, requests, context):
        context.send_initial_metadata(HEADERS)
        for request in requests:
            yield act(request, context)


def adding(servicer):
    def add(server):
        servicer.loop_thread = threading.current_thread()
        services.add_EchoServicer_to_server(servicer, server)

    return add


PAIRS = [*((kind, Async) for kind in ASYNC_KINDS), *((kind, Sync) for kind in KINDS)]


@pytest.fixture(scope="module", params=PAIRS, ids=lambda pair: f"{pair[0]}-{pair[1].__name__}")
def stub(request):
    kind, servicer = request.param
    with serving(kind, adding(servicer())) as channel:
        stub = services.EchoStub(channel)
        stub.kind = kind
        yield stub


@pytest.fixture(scope="module")
def async_stub(kind):
    with serving(kind, adding(Async())) as channel:
        yield services.EchoStub(channel)


def ending(call):
    """Return a call's status code, details, headers and trailers."""
    metadata = (
        tuple(map(tuple, one)) for one in (call.initial_metadata(), call.trailing_metadata())
    )
    return call.code(), call.details(), *metadata


def unary(stub, text, **choices):
    return stub.Unary.future(Note(text=text), timeout=TIMEOUT_S, **choices)


def test_unary_and_all_three_streaming_call_types_work(stub):
    notes = [Note(text="a"), Note(), Note(text="b", data=bytes(3 << 20))]
    assert [stub.Unary(note, timeout=TIMEOUT_S) for note in notes] == notes
    assert list(stub.Download(notes[0], timeout=TIMEOUT_S)) == [Note(text="first"), notes[0]]
    assert stub.Upload(iter(notes), timeout=TIMEOUT_S).text == "ab"
    assert stub.Upload(iter([]), timeout=TIMEOUT_S).text == ""
    assert list(stub.Chat(iter(notes * 2), timeout=TIMEOUT_S)) == notes * 2


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("abort", (Code.NOT_FOUND, "no such order", HEADERS, TRAILERS)),
        ("set code", (Code.ALREADY_EXISTS, " café 100%\n", (), TRAILERS)),
        ("bare code", (Code.UNAVAILABLE, "", (), ())),
        ("details", (Code.OK, "", (), ())),
        ("rich", (Code.INVALID_ARGUMENT, "bad count", (), tuple(rich_status().trailing_metadata))),
        ("metadata", (Code.OK, "", (), HEADERS)),
    ],
)
def test_status_and_metadata_set_by_a_servicer_reach_the_client(stub, text, expected):
    assert ending(unary(stub, text, metadata=HEADERS)) == expected


def test_a_servicer_exception_gives_unknown_with_the_trailers(stub):
    code, details, *metadata = ending(unary(stub, "bug"))
    assert (code, metadata) == (Code.UNKNOWN, [(), TRAILERS])
    assert ("boom" in details) == stub.kind.startswith("grpc.")


def test_reserved_header_names_in_trailers_do_not_fail_the_call(stub):
    call = unary(stub, "content type")
    assert (call.code(), dict(call.trailing_metadata())["name"]) == (Code.OK, "a.csv")


def test_a_response_stream_delivers_its_messages_before_its_error_status(stub):
    call = stub.Download(Note(text="set code"), timeout=TIMEOUT_S)
    assert [next(call).text, next(call).text] == ["first", "set code"]
    with pytest.raises(grpc.RpcError):
        next(call)
    assert ending(call) == (Code.ALREADY_EXISTS, " café 100%\n", (), TRAILERS)


def test_response_headers_arrive_before_the_client_sends_its_first_message(stub):
    requests = queue.Queue()
    call = stub.Chat(iter(requests.get, None), timeout=TIMEOUT_S)
    assert tuple(call.initial_metadata()) == HEADERS
    requests.put(Note(text="a"))
    assert next(call).text == "a"
    requests.put(None)
    assert (list(call), call.code()) == ([], Code.OK)


def test_an_unimplemented_servicer_method_returns_unimplemented(stub):
    assert stub.Unwritten.future(Note(), timeout=TIMEOUT_S).code() == Code.UNIMPLEMENTED


def test_the_context_reports_peer_deadline_and_auth_context(stub):
    insecure = {"transport_security_type": [b"insecure"], "security_level": [b"TSI_SECURITY_NONE"]}
    assert unary(stub, "peer").result().text == repr(("ipv4:127.0.0.1", None, True, insecure))


@on_async
def test_default_limits_cap_requests_at_4_mib_and_leave_responses_unlimited(kind, async_stub):
    call = async_stub.Unary.future(Note(data=bytes(4 << 20)), timeout=TIMEOUT_S)
    assert call.code() == Code.RESOURCE_EXHAUSTED
    # Under Trio the servicer is added to an ordinary node, whose `message_bytes_max` limits
    # responses too.
    assert unary(async_stub, "large").code() == (
        Code.RESOURCE_EXHAUSTED if kind == "trio" else Code.OK
    )


@on_async
def test_rich_error_details_reach_the_client(async_stub):
    status = rpc_status.from_call(unary(async_stub, "rich"))
    assert (status.code, status.message) == (3, "bad count")
    assert status.details[0].value == VIOLATION.SerializeToString()


@on_async
def test_an_abort_sets_the_status_even_if_the_servicer_catches_it(async_stub):
    assert ending(unary(async_stub, "swallow")) == (Code.DATA_LOSS, "lost", (), ())


@on_async
def test_cancelling_reaches_the_servicer_and_its_callbacks(async_stub):
    call = async_stub.Unary.future(Note(text="wait"))
    assert events.get(timeout=TIMEOUT_S) == "waiting"
    call.cancel()
    assert [events.get(timeout=TIMEOUT_S) for _ in range(2)] == ["cancelled", "done"]


class Guard(grpc.aio.ServerInterceptor):
    async def intercept_service(self, continuation, details):
        async def deny(_, context):
            await context.abort(Code.UNAUTHENTICATED, details.method)

        if name := dict(details.invocation_metadata).get("user"):
            user.set(name)
            return await continuation(details)
        return grpc.unary_unary_rpc_method_handler(deny)


@on_async
def test_an_interceptor_can_deny_a_call_or_set_context_variables_for_its_servicer(kind):
    with serving(kind, adding(Async()), interceptors=[Guard()]) as channel:
        stub = services.EchoStub(channel)
        assert unary(stub, "user", metadata=[("user", "ada")]).result().text == "ada"
        assert ending(unary(stub, "user"))[:2] == (Code.UNAUTHENTICATED, "/tests.Echo/Unary")
        denied = stub.Download(Note(), timeout=TIMEOUT_S)
        assert ending(denied)[:2] == (Code.UNAUTHENTICATED, "/tests.Echo/Download")


@on_all
def test_a_generic_handler_resolves_methods_at_call_time(kind):
    class Named(grpc.GenericRpcHandler):
        def service(self, details):
            if details.method.startswith("/any."):
                return grpc.unary_unary_rpc_method_handler(lambda *_: details.method.encode())
            return None

    with serving(kind, lambda server: server.add_generic_rpc_handlers([Named()])) as channel:
        assert channel.unary_unary("/any.A/B")(b"", timeout=TIMEOUT_S) == b"/any.A/B"
        unknown = channel.unary_unary("/other.A/B").future(b"", timeout=TIMEOUT_S)
        assert ending(unknown)[:2] == (Code.UNIMPLEMENTED, "Method not found!")


@on_all
def test_calls_beyond_maximum_concurrent_rpcs_are_refused(kind):
    with serving(kind, adding(Sync()), maximum_concurrent_rpcs=1) as channel:
        stub, requests = services.EchoStub(channel), queue.Queue()
        running = stub.Chat(iter(requests.get, None), timeout=TIMEOUT_S)
        running.initial_metadata()
        assert unary(stub, "a").code() == Code.RESOURCE_EXHAUSTED
        requests.put(None)
        assert list(running) == []


@on_all
def test_grpcios_health_servicer_works_unchanged(kind):
    servicer = health.HealthServicer()

    def add(server):
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)

    with serving(kind, add) as channel:
        stub, request_type = health_pb2_grpc.HealthStub(channel), health_pb2.HealthCheckRequest
        assert (
            stub.Check.future(request_type(service="shop"), timeout=TIMEOUT_S).code()
            == Code.NOT_FOUND
        )
        servicer.set("shop", health_pb2.HealthCheckResponse.NOT_SERVING)
        assert stub.Check(request_type(service="shop"), timeout=TIMEOUT_S).status == 2
        if kind != "grpc.aio":  # grpc.aio would leak the thread of a synchronous Watch.
            watch = stub.Watch(request_type(service="shop"), timeout=TIMEOUT_S)
            assert next(watch).status == 2
            servicer.set("shop", health_pb2.HealthCheckResponse.SERVING)
            assert next(watch).status == 1


@on_all
def test_grpcios_reflection_servicer_works_unchanged(kind):
    with serving(
        kind, lambda to: reflection.enable_server_reflection(["tests.Echo"], to)
    ) as channel:
        request_type = reflection_pb2.ServerReflectionRequest
        requests = [
            request_type(list_services=""),
            request_type(file_containing_symbol="tests.Echo"),
        ]
        stub = reflection_pb2_grpc.ServerReflectionStub(channel)
        listed, described = stub.ServerReflectionInfo(iter(requests), timeout=TIMEOUT_S)
        assert [one.name for one in listed.list_services_response.service] == ["tests.Echo"]
        assert b"Download" in described.file_descriptor_response.file_descriptor_proto[0]


# grpc.aio does not accept synchronous interceptors.
@pytest.mark.parametrize(("kind", "servicer"), [one for one in PAIRS if one != ("grpc.aio", Sync)])
def test_opentelemetry_interceptors_record_spans(kind, servicer):
    provider, spans = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    interceptor = (aio_server_interceptor if servicer is Async else server_interceptor)(provider)
    parent = [("traceparent", f"00-{'ab' * 16}-{'cd' * 8}-01")]
    with serving(kind, adding(servicer()), interceptors=[interceptor]) as channel:
        stub = services.EchoStub(channel)
        assert unary(stub, "set code", metadata=parent).code() == Code.ALREADY_EXISTS
        assert len(list(stub.Download(Note(), timeout=TIMEOUT_S))) == 2
    failed, streamed = spans.get_finished_spans()
    assert (failed.name, streamed.name) == ("/tests.Echo/Unary", "/tests.Echo/Download")
    assert failed.context.trace_id == int("ab" * 16, 16)
    assert failed.attributes["rpc.grpc.status_code"] == 6
    assert failed.attributes["net.peer.ip"] == "127.0.0.1"
