"""`ztransport.grpc.server()`: ports, options, TLS and shutdown."""

import asyncio
import socket
import threading
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import grpc
import pytest

import ztransport as zt
from tests.support.grpc_client import TIMEOUT_S
from tests.support.servicers import service, serving
from tests.support.tls import LOOPBACK, config
from ztransport.grpc import _options, _ports

Code = grpc.StatusCode


async def echo(request, _):
    return request


@asynccontextmanager
async def started(method=echo, make=zt.grpc.server, **arguments):
    server = make(handlers=[service(M=method)], **arguments)
    port = server.add_insecure_port("localhost:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"localhost:{port}") as channel:
            yield server, channel.unary_unary("/t.T/M")
    finally:
        await server.stop(None)


def test_an_unsupported_option_warns_at_the_callers_line():
    options = [("grpc.keepalive_time_ms", 50), ("grpc.http2.bdp_probe", 0), (b"other", "x")]
    with pytest.warns(UserWarning, match=r": grpc\.http2\.bdp_probe, other\. ") as caught:
        zt.grpc.server(options=options)
    assert [one.filename for one in caught] == [__file__]


@pytest.mark.parametrize(
    "option",
    [
        ("grpc.max_send_message_length", "1MB"),
        ("grpc.authorization_policy_provider", 1),
        ("grpc.server.max_pending_requests", 100),
    ],
)
def test_an_invalid_value_or_unsupported_security_option_is_rejected_by_name(option):
    with pytest.raises(zt.ConfigurationError, match=option[0]):
        zt.grpc.server(options=[option])


@pytest.mark.parametrize("make", [grpc.aio.server, zt.grpc.server])
@pytest.mark.asyncio
async def test_the_first_value_of_a_repeated_option_counts(make):
    options = [("grpc.max_receive_message_length", size) for size in (10, 1_000)]
    async with started(make=make, options=options) as (_, call):
        assert await call(bytes(100)).code() == Code.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("make", [grpc.aio.server, zt.grpc.server])
@pytest.mark.asyncio
async def test_an_async_method_without_a_serializer_may_return_text(make):
    async def greet(*_):
        return "café"

    async with started(greet, make) as (_, call):
        assert await call(b"") == "café".encode()


def test_a_maximum_connection_age_has_an_unlimited_grace_unless_one_is_given():
    age, grace = ("grpc.max_connection_age_ms", 1_000), ("grpc.max_connection_age_grace_ms", 5)
    limits = _options.parse([age], None).limits
    assert (limits.connection_age_max_ms, limits.retire_timeout_ms) == (1_100, 2**31 - 1)
    assert _options.parse([age, grace], None).limits.retire_timeout_ms == 5
    assert _options.parse([age], zt.Limits(retire_timeout_ms=7)).limits.retire_timeout_ms == 7
    assert _options.parse([], None).limits.retire_timeout_ms == zt.Limits().retire_timeout_ms


@pytest.mark.parametrize(("calls", "streams"), [(2, 1_024), (2_000, 2_000), (-1, 1 << 15)])
@pytest.mark.asyncio
async def test_max_concurrent_streams_raises_the_default_limit_on_running_streams(calls, streams):
    options = [("grpc.max_concurrent_streams", calls)]
    assert _options.parse(options, zt.Limits(streams_max=7)).limits.streams_max == 7
    async with started(options=options) as (server, call):
        assert (await call(b"x"), server.nodes[0]._limits.streams_max) == (b"x", streams)


def test_a_call_that_waits_in_an_interceptor_at_a_stop_is_unavailable_and_never_runs():
    ran, reached = [], asyncio.Event()

    class Stubborn(grpc.aio.ServerInterceptor):
        async def intercept_service(self, continuation, details):
            reached.set()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            return await continuation(details)

    async def work(request, _):
        ran.append(request)

    async def main():
        async with started(work, interceptors=[Stubborn()]) as (server, call):
            waiting = call(b"")
            await reached.wait()
            await server.stop(None)
            assert await waiting.code() == Code.UNAVAILABLE

    asyncio.run(main())
    assert not ran


@pytest.mark.asyncio
async def test_the_legacy_max_message_length_option_sets_the_receive_limit():
    async with started(options=[("grpc.max_message_length", 5 << 20)]) as (_, call):
        assert await call(bytes((5 << 20) + 1)).code() == Code.RESOURCE_EXHAUSTED
        assert "larger than max" in await call(bytes(5 << 20)).details()  # Client's limit.


@pytest.mark.parametrize("limit", [2_000, 60_000])
@pytest.mark.asyncio
async def test_max_metadata_size_option_limits_request_metadata(limit):
    async with started(options=[("grpc.max_metadata_size", limit)]) as (_, call):
        assert await call(b"", metadata=[("k", "v" * (limit - 500))]).code() == Code.OK
        assert await call(b"", metadata=[("k", "v" * limit)]).code() == Code.RESOURCE_EXHAUSTED


@pytest.mark.asyncio
async def test_a_disabled_compression_algorithm_is_refused():
    options = [("grpc.compression_enabled_algorithms_bitset", 0b011)]
    async with started(options=options) as (_, call):
        assert await call(bytes(999), compression=grpc.Compression.Deflate) == bytes(999)
        refused = call(bytes(999), compression=grpc.Compression.Gzip)
        assert await refused.code() == Code.UNIMPLEMENTED


@pytest.mark.asyncio
async def test_an_idle_connection_is_replaced_without_failing_a_call():
    async def slow(request, context):
        await asyncio.sleep(0.2)
        return context.peer().encode()

    async with started(slow, options=[("grpc.max_connection_idle_ms", 100)]) as (server, call):
        first = await call(b"")
        async with asyncio.timeout(TIMEOUT_S):
            while any(node.peer_count for node in server.nodes):
                await server.nodes[0].peers_changed()
        assert await call(b"", timeout=TIMEOUT_S) != first


@pytest.mark.parametrize("direction", ["receive", "send"])
@pytest.mark.parametrize("limit", [100, 100_000])
@pytest.mark.asyncio
async def test_max_message_length_options_are_enforced_exactly(direction, limit):
    async with started(options=[(f"grpc.max_{direction}_message_length", limit)]) as (_, call):
        assert await call(bytes(limit)) == bytes(limit)
        assert await call(bytes(limit + 1)).code() == Code.RESOURCE_EXHAUSTED


@pytest.mark.slow
@pytest.mark.asyncio
async def test_options_allow_a_40_mib_request_and_limit_concurrent_streams():
    options = [
        ("grpc.max_receive_message_length", -1),
        ("grpc.max_concurrent_streams", 2),
        ("grpc.keepalive_time_ms", 10_000),
        ("grpc.keepalive_permit_without_calls", True),
        ("grpc.max_connection_age_ms", 2**31 - 1),
    ]
    running = []

    async def measure(request, _):
        running.append(None)
        await asyncio.sleep(0.01)
        response = b"%d %d" % (len(request), len(running))
        running.pop()
        return response

    async with started(measure, options=options) as (_, call):
        assert await call(bytes(40 << 20)) == b"41943040 1"
        assert max(await asyncio.gather(*(call(b"") for _ in range(10)))) <= b"0 2"


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
@pytest.mark.asyncio
async def test_responses_are_compressed_unless_the_servicer_disables_it(compression):
    async def zeros(request, context):
        if request == b"skip":
            context.disable_next_message_compression()
        elif request == b"none":
            context.set_compression(grpc.Compression.NoCompression)
        return bytes(100_000)

    async with started(zeros, compression=compression) as (server, call):
        for request, thousands in ((b"", 0), (b"skip", 100), (b"none", 200)):
            assert await call(request, compression=compression) == bytes(100_000)
            assert 0 < server.nodes[0].statistics().bytes_sent - thousands * 1_000 < 3_000


@pytest.mark.parametrize("make", [grpc.aio.server, zt.grpc.server])
@pytest.mark.asyncio
async def test_stop_lets_calls_finish_within_the_grace_period(make):
    begun, release = asyncio.Event(), asyncio.Event()

    async def wait(request, _):
        begun.set()
        await release.wait()
        return request

    async with started(wait, make) as (server, call):
        running = call(b"done")
        await begun.wait()
        stopping = asyncio.create_task(server.stop(600))
        assert await server.wait_for_termination(0.05) is True
        release.set()
        assert await running == b"done"
        await stopping
        assert await server.wait_for_termination(TIMEOUT_S) is False


@pytest.mark.asyncio
async def test_a_second_stop_shortens_the_grace_period_and_aborts_calls():
    begun = asyncio.Event()

    async def wait(*_):
        begun.set()
        await asyncio.Event().wait()

    async with started(wait) as (server, call):
        running = call(b"")
        await begun.wait()
        await asyncio.gather(server.stop(600), server.stop(0.01))
        assert await running.code() == Code.ABORTED


@pytest.mark.asyncio
async def test_one_server_serves_tls_plaintext_and_unix_sockets_at_once(
    authority, tmp_path_factory
):
    trust, own = authority.certificate_pem, authority.issue(["worker-1"])
    tls = config(authority.issue(LOOPBACK), trust=(trust,), client_auth="required")
    path = tmp_path_factory.mktemp("u") / "s"

    def who(_, context):
        kind = context.auth_context()["transport_security_type"]
        return b" ".join([*kind, *(context.peer_identities() or ()), context.peer()[:4].encode()])

    server = zt.grpc.server(handlers=[service(Who=who)])
    secure = server.add_secure_port("127.0.0.1:0", tls)
    plain = server.add_insecure_port("127.0.0.1:0")
    server.add_insecure_port(f"unix://{path}")
    server.add_insecure_port(f"unix-abstract:{path}")
    await server.start()
    credentials = grpc.ssl_channel_credentials(trust, own.key_pem, own.chain_pem)
    for channel, expected in (
        (grpc.aio.secure_channel(f"127.0.0.1:{secure}", credentials), b"ssl worker-1 ipv4"),
        (grpc.aio.insecure_channel(f"127.0.0.1:{plain}"), b"insecure ipv4"),
        (grpc.aio.insecure_channel(f"unix:{path}"), b"insecure unix"),
        (grpc.aio.insecure_channel(f"unix-abstract:{path}"), b"insecure unix"),
    ):
        async with channel:
            assert await channel.unary_unary("/t.T/Who")(b"", timeout=TIMEOUT_S) == expected
    async with grpc.aio.insecure_channel(f"127.0.0.1:{secure}") as channel:
        assert await channel.unary_unary("/t.T/Who")(b"").code() == Code.UNAVAILABLE
    await server.stop(None)


def test_a_port_in_use_raises_runtime_error_as_in_grpcio():
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(RuntimeError, match="in use"),
    ):
        zt.grpc.server().add_insecure_port(f"127.0.0.1:{taken.getsockname()[1]}")


@pytest.mark.parametrize("address", ["50051", ":50051", "0.0.0.0:50051"])
def test_a_port_without_a_host_listens_on_all_addresses(monkeypatch, address):
    monkeypatch.setattr(_ports, "Listener", lambda place, _: SimpleNamespace(address=place))
    listeners, port = _ports.listen(address, reuse_port=False)
    assert ([one.address for one in listeners], port) == (["[::]:50051"], 50051)


@pytest.mark.parametrize("make", [grpc.aio.server, zt.grpc.server])
@pytest.mark.asyncio
async def test_a_port_listens_as_soon_as_it_is_added(make):
    server = make(options=[("grpc.so_reuseport", 0)])
    port = server.add_insecure_port("127.0.0.1:0")
    socket.create_connection(("127.0.0.1", port)).close()
    with pytest.raises(RuntimeError, match="Failed to bind"):
        server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    await server.stop(None)


def test_either_wildcard_address_listens_on_both_ip_families(monkeypatch):
    """The test replaces the listener with a stub, because tests may listen only on loopback."""
    monkeypatch.setattr(_ports, "Listener", lambda address, _: SimpleNamespace(address=address))
    for address in ("0.0.0.0:7", "[::]:7"):
        listeners, port = _ports.listen(address, reuse_port=False)
        assert ([one.address for one in listeners], port) == (["[::]:7"], 7)


@pytest.mark.asyncio
async def test_stop_does_not_wait_for_a_servicer_that_ignores_its_cancellation():
    begun, release = asyncio.Event(), asyncio.Event()

    async def stubborn(request, _):
        begun.set()
        while not release.is_set():
            with suppress(asyncio.CancelledError):
                await release.wait()
        return request

    async with started(stubborn) as (server, call):
        running = call(b"")
        await begun.wait()
        try:
            await asyncio.wait_for(server.stop(0.01), TIMEOUT_S)
            assert await running.code() == Code.ABORTED
        finally:
            release.set()


def test_an_exception_is_logged_and_its_text_is_hidden(caplog):
    async def fail(*_):
        raise ValueError("a secret")

    async def main():
        async with started(fail) as (server, call):
            assert await call(b"").details() == "the handler failed"
            assert server.nodes[0].statistics().handler_failures == 1

    asyncio.run(main())
    assert [repr(one.exc_info[1]) for one in caplog.records] == ["ValueError('a secret')"]


@pytest.mark.parametrize("kind", ["server", "trio", "sync_server"])
def test_a_servicer_thread_is_notified_when_its_client_cancels(kind, caplog):
    ended, called_back = threading.Event(), threading.Event()

    def chat(requests, context):
        context.add_callback(called_back.set)
        yield b"ready"
        with pytest.raises(grpc.RpcError):
            next(requests)
        assert called_back.wait(TIMEOUT_S)
        assert not context.is_active()
        ended.set()

    def add(server):
        handler = grpc.stream_stream_rpc_method_handler(chat)
        server.add_registered_method_handlers("t.T", {"Chat": handler})

    with serving(kind, add) as channel:
        call = channel.stream_stream("/t.T/Chat")(iter(lambda: ended.wait(TIMEOUT_S) * 0, 0))
        assert next(call) == b"ready"
        call.cancel()
        assert ended.wait(TIMEOUT_S)
    assert "failed" not in caplog.text


@pytest.mark.parametrize(("asked", "used"), [(49, 50), (43_200_001, 43_200_000)])
def test_a_time_that_is_out_of_range_is_not_changed_silently(asked, used):
    with pytest.warns(UserWarning, match=f"keepalive_timeout_ms is {used} instead of {asked}"):
        _options.parse([("grpc.keepalive_timeout_ms", asked)], None)
