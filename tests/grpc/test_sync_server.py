"""`ztransport.grpc.sync_server()`. Most expectations are checked on `grpc.server` too."""

import asyncio
import contextvars
import subprocess
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

import ztransport as zt
import ztransport.grpc
import ztransport.sync
from tests.support.grpc_client import TIMEOUT_S
from tests.support.servicers import SYNC_SERVERS, offering, service, serving, unary
from tests.support.waiting import block_until
from ztransport.metrics import Collector

Code = grpc.StatusCode
on_both = pytest.mark.parametrize("kind", SYNC_SERVERS)
user = contextvars.ContextVar("user", default=b"nobody")


def echo(request, _):
    return request


@contextmanager
def started(kind, method, pool=None, interceptors=()):
    with pool or ThreadPoolExecutor(2) as threads:
        server = SYNC_SERVERS[kind](threads, [service(M=method)], interceptors)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
                yield server, channel
        finally:
            server.stop(None)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_client_whose_loop_is_blocked_during_a_restart_calls_the_next_server():
    with ThreadPoolExecutor(2) as pool:
        old, new = (zt.grpc.sync_server(pool, [service(M=echo)]) for _ in range(2))
        address = f"127.0.0.1:{old.add_insecure_port('127.0.0.1:0')}"
        try:
            old.start()
            async with zt.open_node(None, cluster="c", node_id="a", tls=None) as node:
                peer = await node.connect(address, protocol="grpc")
                assert await peer.request("t.T/M", b"old", timeout=TIMEOUT_S) == b"old"
                new.add_insecure_port(address)
                new.start()
                assert old.stop(600).wait(TIMEOUT_S)
                assert await peer.request("t.T/M", b"new", timeout=TIMEOUT_S) == b"new"
        finally:
            old.stop(None)
            new.stop(None)


@on_both
def test_stop_returns_an_event_and_lets_calls_finish(kind):
    begun, release = threading.Event(), threading.Event()

    def wait(request, _):
        begun.set()
        return request * release.wait(TIMEOUT_S)

    with started(kind, wait) as (server, channel):
        assert isinstance(server, grpc.Server)
        with pytest.raises(ValueError, match="already"):
            server.start()
        running = unary(channel, b"done")
        assert begun.wait(TIMEOUT_S)
        stopped = server.stop(600)
        assert (stopped.is_set(), server.wait_for_termination(0.01)) == (False, True)
        release.set()
        assert running.result() == b"done"
        assert stopped.wait(TIMEOUT_S)
        assert server.wait_for_termination() is False
        assert server.stop(600).is_set()


def test_an_oversized_mutable_response_of_a_stream_is_resource_exhausted():
    method = grpc.unary_stream_rpc_method_handler(lambda *_: [bytearray(101)])
    options = [("grpc.max_send_message_length", 100)]
    with offering("sync_server", method, options=options) as channel:
        assert unary(channel).code() == Code.RESOURCE_EXHAUSTED


def test_stop_without_grace_aborts_and_does_not_wait_for_threads():
    begun, release, called_back = threading.Event(), threading.Event(), threading.Event()

    def wait(request, context):
        context.add_callback(called_back.set)
        begun.set()
        return request * release.wait(2 * TIMEOUT_S)

    with started("sync_server", wait) as (server, channel):
        running = unary(channel)
        assert begun.wait(TIMEOUT_S)
        assert server.stop(None).is_set()
        assert (running.code(), called_back.wait(TIMEOUT_S)) == (Code.ABORTED, True)
        release.set()


@pytest.mark.parametrize("has_interceptor", [False, True])
@pytest.mark.parametrize("is_stream", [False, True])
def test_calls_that_wait_for_a_thread_at_a_stop_are_unavailable_and_never_run(
    is_stream, has_interceptor
):
    ran, begun, release = [], threading.Event(), threading.Event()

    def work(request, *_):
        ran.append(request)
        begun.set()
        release.wait(2 * TIMEOUT_S)
        return iter([b""]) if is_stream else b""

    class Slow(grpc.ServerInterceptor):
        def intercept_service(self, continuation, details):
            if begun.is_set():
                work(b"intercepted")
            return continuation(details)

    method = grpc.unary_stream_rpc_method_handler(work) if is_stream else work
    interceptors = [Slow()] * has_interceptor
    with started("sync_server", method, ThreadPoolExecutor(1), interceptors) as (server, channel):
        running = unary(channel, b"first")
        assert begun.wait(TIMEOUT_S)
        waiting = [unary(channel) for _ in range(5)]
        block_until(lambda: open_calls(server) >= 6 and len(ran) >= 1 + has_interceptor)
        server.stop(None)
        release.set()
        assert running.code() == Code.ABORTED
        assert [call.code() for call in waiting] == [Code.UNAVAILABLE] * 5
    assert ran == [b"first", b"intercepted"][: 1 + has_interceptor]


@pytest.mark.parametrize("has_interceptor", [False, True])
def test_calls_that_are_cancelled_while_all_threads_are_busy_free_their_requests(has_interceptor):
    begun, release = threading.Event(), threading.Event()

    def hold(request, _):
        begun.set()
        release.wait(2 * TIMEOUT_S)
        return request

    class Holding(grpc.ServerInterceptor):
        def intercept_service(self, continuation, details):
            return continuation(hold(details, None))

    interceptors = [Holding()] * has_interceptor
    with started("sync_server", hold, ThreadPoolExecutor(1), interceptors) as (server, channel):
        running = unary(channel)
        try:
            assert begun.wait(TIMEOUT_S)
            queued = server._server._unstarted._calls
            earlier = set(queued.copy())
            waiting = [unary(channel) for _ in range(5)]
            block_until(lambda: len(queued) == len(earlier) + 5)
            # The last object shows the reference count of one that nothing else holds.
            requests = [*queued.copy().keys() - earlier, object()]
            for call in waiting:
                call.cancel()
            block_until(lambda: len(set(map(sys.getrefcount, requests))) == 1)
        finally:
            release.set()
        assert running.result() == unary(channel).result() == b""


def open_calls(server):
    async def count():
        counted = [peer.statistics() for peer in server.nodes[0].peers]
        return sum(each.requests_running + each.streams_open for each in counted)

    return asyncio.run_coroutine_threadsafe(count(), server._loop).result()


@pytest.mark.parametrize("is_caller", [False, True])
def test_stop_waits_for_the_thread_of_a_cancelled_call_unless_that_thread_calls_it(is_caller):
    begun, cancelled, release = threading.Event(), threading.Event(), threading.Event()

    def wait(request, context):
        context.add_callback(cancelled.set)
        begun.set()
        cancelled.wait(TIMEOUT_S)
        (server.stop(600) if is_caller else release).wait(2 * TIMEOUT_S)
        return request

    with started("sync_server", wait) as (server, channel):
        running = unary(channel)
        assert begun.wait(TIMEOUT_S)
        running.cancel()
        assert cancelled.wait(TIMEOUT_S)
        channel.close()
        if not is_caller:
            assert not server.stop(600).wait(0.3)
            release.set()
        assert not server.wait_for_termination(TIMEOUT_S)


@on_both
def test_handlers_may_be_added_after_the_server_has_started(kind):
    with started(kind, echo) as (server, channel):
        server.add_generic_rpc_handlers([service(Late=echo)])
        assert channel.unary_unary("/t.T/Late")(b"a", timeout=TIMEOUT_S) == b"a"


@on_both
def test_blocking_calls_use_every_thread_of_the_pool(kind):
    all_there = threading.Barrier(10, timeout=TIMEOUT_S)
    with offering(kind, lambda *_: b"%d" % all_there.wait(), threads=10) as channel:
        calls = [unary(channel) for _ in range(50)]
        assert sorted(int(call.result()) for call in calls) == sorted([*range(10)] * 5)


@on_both
def test_a_thread_pool_that_overrides_submit_receives_every_call(kind):
    class Counting(ThreadPoolExecutor):
        count = 0

        def submit(self, *arguments):
            self.count += 1
            return super().submit(*arguments)

    with started(kind, echo, pool := Counting(2)) as (_, channel):
        assert {call.result() for call in [unary(channel) for _ in range(100)]} == {b""}
    assert pool.count == 100


def test_calls_fail_as_unavailable_once_the_thread_pool_is_shut_down():
    with started("sync_server", echo, pool := ThreadPoolExecutor(1)) as (_, channel):
        pool.shutdown()
        assert [unary(channel).code() for _ in "ab"] == [Code.UNAVAILABLE] * 2


@on_both
def test_a_cancelled_call_counts_against_maximum_concurrent_rpcs_until_its_thread_returns(kind):
    begun, cancelled, release = threading.Event(), threading.Event(), threading.Event()

    def wait(request, context):
        context.add_callback(cancelled.set)
        begun.set()
        return request * release.wait(TIMEOUT_S)

    with offering(kind, wait, maximum_concurrent_rpcs=1) as channel:
        running = unary(channel)
        assert begun.wait(TIMEOUT_S)
        running.cancel()
        assert cancelled.wait(TIMEOUT_S)
        assert unary(channel).code() == Code.RESOURCE_EXHAUSTED
        release.set()
        assert any(unary(channel).code() == Code.OK for _ in range(10_000))


@pytest.mark.parametrize("kind", [*SYNC_SERVERS, "server"])
def test_open_health_watch_streams_occupy_no_pool_thread(kind):
    servicer, pool = health.HealthServicer(), ThreadPoolExecutor(1)
    threads = {"threads": 1} if kind in SYNC_SERVERS else {"migration_thread_pool": pool}

    def add(server):
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)

    with pool, serving(kind, add, **threads) as channel:
        stub, request = health_pb2_grpc.HealthStub(channel), health_pb2.HealthCheckRequest()
        watches = [stub.Watch(request, timeout=TIMEOUT_S) for _ in range(3)]
        assert [next(watch).status for watch in watches] == [1] * 3
        servicer.enter_graceful_shutdown()
        assert [next(watch).status for watch in watches] == [2] * 3


def details_then_bug(_, context):
    context.set_details("my own text")
    raise ValueError("boom")


def abort_twice(_, context):
    try:
        context.abort(Code.NOT_FOUND, "first")
    except Exception as error:
        context.set_trailing_metadata(((type(error).__name__.lower(), context.details().decode()),))
        context.abort(Code.DATA_LOSS, "second")


def abort_with_ok(_, context):
    context.abort(Code.OK, "fine")


def abort_with_a_number(_, context):
    context.abort(3, "three")


def extend_trailers(_, context):
    context.set_trailing_metadata([("a", "1")])
    context.set_trailing_metadata(context.trailing_metadata() + [("b", "2")])  # noqa: RUF005
    context.trailing_metadata().append(("c", "3"))
    context.abort(Code.NOT_FOUND, "gone")


def describe(_, context):
    facts = context.details(), context.trailing_metadata(), context.code(), context._state.client
    context.set_code(Code.NOT_FOUND)
    context.set_details(repr((*facts[:3], facts[3] == "cancelled", context._state.code.name)))
    return b""


@on_both
@pytest.mark.parametrize(
    ("method", "expected"),
    [
        (details_then_bug, (Code.UNKNOWN, "my own text", ())),
        (abort_twice, (Code.DATA_LOSS, "second", (("exception", "first"),))),
        (abort_with_ok, (Code.UNKNOWN, "", ())),
        (abort_with_a_number, (Code.UNKNOWN, "three", ())),
        (extend_trailers, (Code.NOT_FOUND, "gone", (("a", "1"), ("b", "2"), ("c", "3")))),
        (describe, (Code.NOT_FOUND, "(None, None, None, False, 'NOT_FOUND')", ())),
        (lambda *_: None, (Code.INTERNAL, "Failed to serialize response!", ())),
    ],
)
def test_aborts_and_servicer_errors_give_the_same_status_as_in_grpcios_server(
    kind, method, expected
):
    with offering(kind, method) as channel:
        call = unary(channel)
        assert (call.code(), call.details(), call.trailing_metadata()) == expected


@on_both
def test_responses_may_come_from_an_object_that_has_only_next(kind):
    rows = iter([b"a", b"b"])

    class Cursor:
        def __next__(self):
            return next(rows)

    with offering(kind, grpc.unary_stream_rpc_method_handler(lambda *_: Cursor())) as channel:
        assert list(channel.unary_stream("/t.T/M")(b"", timeout=TIMEOUT_S)) == [b"a", b"b"]


@on_both
@pytest.mark.parametrize("is_shared", [False, True])
def test_a_generator_ends_with_its_client_unless_other_calls_share_it(kind, is_shared):
    ended = []

    def camera():
        try:
            while True:
                yield bytes(10_000)
        finally:
            ended.append(True)

    shared = camera()
    method = grpc.unary_stream_rpc_method_handler(lambda *_: shared if is_shared else camera())
    with offering(kind, method, threads=1) as channel:
        for earlier in range(2):
            call = channel.unary_stream("/t.T/M")(b"", timeout=TIMEOUT_S)
            assert next(call)
            assert len(ended) == (0 if is_shared else earlier)
            call.cancel()


def test_stop_may_be_repeated_if_asyncio_run_leaves_the_loop_open(monkeypatch):
    loop = asyncio.new_event_loop()
    monkeypatch.setattr(asyncio, "run", loop.run_until_complete)  # as nest_asyncio does
    with closing(loop), started("sync_server", echo) as (server, _):
        assert server.stop(None).is_set()
        assert server.stop(0).is_set()


@on_both
def test_time_remaining_is_huge_for_a_call_without_a_deadline(kind):
    with offering(kind, lambda _, context: b"%f" % context.time_remaining()) as channel:
        assert float(unary(channel, timeout=None).result(TIMEOUT_S)) > 9e18


@pytest.mark.slow
@on_both
def test_long_streams_keep_their_order_in_both_directions(kind):
    sent = [b"%d" % count * (count % 500) for count in range(3_000)]
    with offering(kind, grpc.stream_stream_rpc_method_handler(echo)) as channel:
        assert list(channel.stream_stream("/t.T/M")(iter(sent), timeout=6 * TIMEOUT_S)) == sent


@on_both
def test_interceptors_run_outside_an_event_loop_and_in_the_context_of_their_call(kind):
    class Login(grpc.ServerInterceptor):
        def intercept_service(self, continuation, details):
            if name := dict(details.invocation_metadata).get("user"):
                user.set(asyncio.run(asyncio.sleep(0, name.encode("ascii"))))
                assert name != "bug"
            return continuation(details)

    with offering(kind, lambda *_: user.get(), interceptors=[Login()]) as channel:
        call = channel.unary_unary("/t.T/M")
        assert call(b"", metadata=[("user", "ada")], timeout=TIMEOUT_S) == b"ada"
        assert call(b"", timeout=TIMEOUT_S) == b"nobody"
        failed = call.future(b"", metadata=[("user", "bug")], timeout=TIMEOUT_S)
        assert (failed.code(), failed.details()) == (Code.UNKNOWN, "Error in service handler!")


def test_a_servicer_exception_after_cancellation_is_logged(caplog):
    begun, cancelled = threading.Event(), threading.Event()

    def fail(_, context):
        context.add_callback(cancelled.set)
        begun.set()
        raise ValueError(f"late {cancelled.wait(TIMEOUT_S)}")

    with offering("sync_server", fail, threads=1) as channel:
        running = unary(channel)
        assert begun.wait(TIMEOUT_S)
        running.cancel()
        channel.unary_unary("/t.T/M").future(b"", timeout=0.1).code()
    assert "ValueError: late True" in caplog.text


def test_sync_server_nodes_export_prometheus_metrics():
    with started("sync_server", echo) as (server, channel):
        unary(channel).result()
        families = {one.name: one for one in Collector(*server.nodes).collect()}
    assert [one.value for one in families["ztransport_grpc_calls"].samples] == [1]


def test_sync_server_rejects_xds_and_async_interceptors():
    class Async(grpc.aio.ServerInterceptor):
        async def intercept_service(self, continuation, details): ...

    with pytest.raises(zt.ConfigurationError, match="xDS"):
        zt.grpc.sync_server(None, xds=True)
    with pytest.raises(zt.ConfigurationError, match="is async"):
        zt.grpc.sync_server(None, interceptors=[Async()])


def test_using_the_asyncio_server_like_grpc_server_points_to_sync_server():
    with ThreadPoolExecutor(1) as pool:
        with pytest.raises(TypeError, match="sync_server"):
            zt.grpc.server(thread_pool=pool)
        with pytest.warns(UserWarning, match="sync_server"):
            server = zt.grpc.server(pool)
        with pytest.warns(RuntimeWarning, match="sync_server"):
            server.start()


PROGRAM = """
import signal, sys, time
from concurrent.futures import ThreadPoolExecutor
import grpc, ztransport.grpc

def slow(request, context):
    print("begun", flush=True)
    return sys.stdin.readline().encode()

methods = {"M": grpc.unary_unary_rpc_method_handler(slow)}
handlers = [grpc.method_handlers_generic_handler("t.T", methods)]
server = ztransport.grpc.sync_server(ThreadPoolExecutor(1), handlers)
port = server.add_insecure_port("127.0.0.1:0")
server.start()

def stop(*_):
    server.stop(600)
    print("stopping", flush=True)
    sys.exit(0)

signal.signal(signal.SIGTERM, stop)
print(port, flush=True)
server.wait_for_termination()
"""


@pytest.mark.slow
def test_a_process_that_exits_during_the_grace_period_still_responds():
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", PROGRAM], text=True, **pipes) as process:
        try:
            with grpc.insecure_channel(f"127.0.0.1:{int(process.stdout.readline())}") as channel:
                running = unary(channel)
                assert process.stdout.readline() == "begun\n"
                process.terminate()
                assert process.stdout.readline() == "stopping\n"
                assert process.communicate("done", TIMEOUT_S) == ("", "")
                assert (running.result(), process.returncode) == (b"done", 0)
        finally:
            with suppress(ProcessLookupError):
                process.kill()


def test_a_process_pool_is_refused():
    with ProcessPoolExecutor(1) as pool, pytest.raises(zt.ConfigurationError, match="ThreadPool"):
        ztransport.grpc.sync_server(pool)


@pytest.mark.asyncio
async def test_the_asyncio_server_fails_only_the_calls_that_need_its_process_pool(caplog):
    async def serve(request, _):
        return request

    methods = {"Sync": echo, "Async": serve}
    methods = {name: grpc.unary_unary_rpc_method_handler(one) for name, one in methods.items()}
    with ProcessPoolExecutor(1) as pool:
        server = ztransport.grpc.server(pool)
        server.add_registered_method_handlers("a.B", methods)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        async with zt.open_node(None, cluster="c", node_id="client", tls=None) as node:
            peer = await node.connect(address, protocol="grpc")
            assert await peer.request("a.B/Async", b"1", timeout=TIMEOUT_S) == b"1"
            with pytest.raises(zt.Rejected):
                await peer.request("a.B/Sync", b"1", timeout=TIMEOUT_S)
        await server.stop(None)
    assert "pass a ThreadPoolExecutor" in caplog.text


def test_the_nodes_of_two_servers_get_different_labels_and_others_keep_theirs():
    def labels(*nodes):
        families = Collector(*nodes).collect()
        return {sample.labels["node"] for family in families for sample in family.samples}

    with (
        started("sync_server", echo) as (first, _),
        started("sync_server", echo) as (second, _),
        ztransport.sync.open_node(None, cluster="c", node_id="grpc-2", tls=None) as own,
    ):
        assert labels(*second.nodes, *second.nodes) == {"grpc"}
        assert labels(*first.nodes, *second.nodes) == {"grpc", "grpc-2"}
        assert labels(*first.nodes, *second.nodes, own) == {"grpc", "grpc-2", "grpc-3"}
