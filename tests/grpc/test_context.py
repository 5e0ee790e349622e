"""A servicer's context: use from other tasks and threads, aborts and cancellation."""

import asyncio
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import grpc
import pytest
from google.protobuf import any_pb2
from google.rpc import status_pb2
from grpc_status import rpc_status

from tests.support.grpc_client import TIMEOUT_S
from tests.support.servicers import SYNC_SERVERS, Note, offering, unary

Code = grpc.StatusCode
OURS = ("server", "trio", "sync_server")
on_asyncio = pytest.mark.parametrize("kind", ["grpc.aio", "server"])


def chat(channel):
    requests = queue.Queue()
    return channel.stream_stream("/t.T/M")(iter(requests.get, None), timeout=TIMEOUT_S), requests


@on_asyncio
def test_an_abort_reaches_the_client_before_the_servicer_returns(kind):
    seen = threading.Event()

    async def linger(request, context):
        with suppress(grpc.aio.AbortError):
            await context.abort(Code.NOT_FOUND, "gone", (("k", "v"),))
        await asyncio.to_thread(seen.wait, 2 * TIMEOUT_S)

    with offering(kind, linger) as channel:
        call = unary(channel)
        assert (call.code(), call.trailing_metadata()) == (Code.NOT_FOUND, (("k", "v"),))
        seen.set()


def test_an_abort_from_another_thread_wakes_the_reader():
    raised = queue.Queue()

    async def talk(requests, context):
        abort = context.abort(Code.DATA_LOSS, "lost")
        with ThreadPoolExecutor(1) as pool:
            asyncio.get_running_loop().call_soon(pool.submit, asyncio.run, abort)
            with pytest.raises(grpc.aio.AbortError):
                await anext(requests)
        raised.put(context.cancelled())

    with offering("server", grpc.stream_stream_rpc_method_handler(talk)) as channel:
        call, requests = chat(channel)
        assert (call.code(), raised.get(timeout=TIMEOUT_S)) == (Code.DATA_LOSS, False)
        requests.put(None)


@pytest.mark.parametrize("kind", OURS)
@pytest.mark.parametrize("code", [Code.CANCELLED, Code.DATA_LOSS])
def test_another_thread_can_cancel_or_abort_a_call_whose_servicer_waits_for_input(kind, code):
    raised = queue.Queue()

    def talk(requests, context):
        yield b"first"
        end = context.cancel if code == Code.CANCELLED else lambda: context.abort(code, "lost")
        with ThreadPoolExecutor(1) as pool:
            pool.submit(end)
            with pytest.raises(grpc.RpcError):
                next(requests)
        raised.put(context.is_active())

    with offering(kind, grpc.stream_stream_rpc_method_handler(talk)) as channel:
        call, requests = chat(channel)
        assert (next(call), call.code()) == (b"first", code)
        assert raised.get(timeout=TIMEOUT_S) is False
        requests.put(None)


@pytest.mark.parametrize("kind", OURS)
def test_a_client_that_does_not_read_blocks_the_servicer_thread_until_cancel(kind):
    contexts, progress, ended = queue.Queue(), queue.Queue(), threading.Event()

    def flood(request, context):
        context.add_callback(ended.set)
        contexts.put(context)
        for count in range(10_000):
            progress.put(count)
            yield bytes(100_000)

    with offering(kind, grpc.unary_stream_rpc_method_handler(flood)) as channel:
        call = channel.unary_stream("/t.T/M")(b"", timeout=3 * TIMEOUT_S)
        context, count = contexts.get(timeout=TIMEOUT_S), 0
        with suppress(queue.Empty):
            while True:
                count = progress.get(timeout=0.3)
        assert count < 1_000
        context.cancel()
        assert ended.wait(TIMEOUT_S)
        call.cancel()


def test_a_worker_thread_sees_the_call_as_cancelled_after_its_servicer_caught_the_cancellation():
    begun, seen = threading.Event(), queue.Queue()

    async def solve(request, context):
        def read_context():
            return context.cancelled(), context.done(), context.time_remaining() > 0

        seen.put(await asyncio.to_thread(read_context))
        begun.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        seen.put(await asyncio.to_thread(read_context))

    with offering("server", solve) as channel:
        call = unary(channel)
        assert begun.wait(TIMEOUT_S)
        call.cancel()
        assert [seen.get(timeout=TIMEOUT_S) for _ in "ab"] == [(False, False, True), (True,) * 3]


@on_asyncio
def test_a_second_tasks_request_iterator_ends_when_the_call_is_cancelled(kind):
    seen, readers = queue.Queue(), []

    async def talk(requests, context):
        async def read():
            seen.put([one async for one in requests if await context.write(one) is None])

        readers.append(asyncio.create_task(read()))
        await asyncio.Event().wait()

    with offering(kind, grpc.stream_stream_rpc_method_handler(talk)) as channel:
        call, requests = chat(channel)
        requests.put(b"a")
        assert next(call) == b"a"
        call.cancel()
        assert seen.get(timeout=TIMEOUT_S) == [b"a"]
        requests.put(None)


@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.parametrize(
    ("kind", "is_async"),
    [("server", True), ("trio", True), *((kind, False) for kind in (*OURS, "grpc.server"))],
)
def test_a_done_callback_runs_after_the_response_is_sent(kind, is_async, streams):
    responded, in_time = threading.Event(), queue.Queue()

    def wait():
        in_time.put(responded.wait(TIMEOUT_S))

    async def with_task(_, context):
        context.add_done_callback(lambda _: wait())
        return b"done"

    def with_thread(_, context):
        context.add_callback(wait)
        return b"done"

    make = grpc.stream_unary_rpc_method_handler if streams else grpc.unary_unary_rpc_method_handler
    with offering(kind, make(with_task if is_async else with_thread)) as channel:
        assert unary(channel).result() == b"done"
        responded.set()
        assert in_time.get(timeout=TIMEOUT_S)


async def echo(request, _):
    return request


@pytest.mark.parametrize(
    ("kind", "handler"),
    [
        ("server", grpc.unary_unary_rpc_method_handler(echo, Note.FromString)),
        *(
            (kind, make(lambda *given: list(given[0]), Note.FromString))
            for kind in ("server", *SYNC_SERVERS)
            for make in (grpc.unary_unary_rpc_method_handler, grpc.stream_unary_rpc_method_handler)
        ),
    ],
)
def test_an_unparsable_request_is_an_internal_error(kind, handler):
    with offering(kind, handler) as channel:
        call = unary(channel, b"\xff")
        assert (call.code(), call.details()) == (Code.INTERNAL, "Exception deserializing request!")


@pytest.mark.slow
@pytest.mark.parametrize("length", [3_000, 3_400, 3_500, 20_000])
def test_the_client_can_read_a_status_with_details_whatever_its_message_length(length):
    detail = any_pb2.Any(type_url="t", value=b"v")
    sent = status_pb2.Status(code=3, message="x" * length, details=[detail])

    async def refuse(_, context):
        await context.abort_with_status(rpc_status.to_status(sent))

    with offering("server", refuse) as channel:
        # grpcio rejects only a random share of the calls whose trailers exceed its soft size limit,
        # so one call would not show that the status is too large.
        for call in [unary(channel) for _ in range(200)]:
            status = rpc_status.from_call(call)
            assert (status.code, [each.value for each in status.details]) == (3, [detail.value])
            assert status.message == sent.message or (length > 3_400 < len(status.message))


@pytest.mark.parametrize("kind", ["grpc.server", *OURS])
def test_an_interceptor_may_serve_a_unary_method_with_a_streaming_handler(kind):
    def repeat(requests, _):
        for request in requests:
            yield from [b"relayed"] * int(request)

    async def repeat_async(requests, _):
        async for request in requests:
            for _ in range(int(request)):
                yield b"relayed"

    class Relay(grpc.ServerInterceptor):
        def intercept_service(self, *_):
            behavior = repeat if kind in SYNC_SERVERS else repeat_async
            return grpc.stream_stream_rpc_method_handler(behavior)

    with offering(kind, lambda *_: b"own", interceptors=[Relay()]) as channel:
        assert unary(channel, b"1").result() == b"relayed"
        if kind in OURS:
            assert [unary(channel, count).code() for count in (b"0", b"2")] == [Code.INTERNAL] * 2
