"""The edge in front of gRPC servers: what it forwards, and how it handles their failures."""

import socket
import threading
import time
from functools import partial

import grpc
import pytest
import trio

import ztransport as zt
from tests.support.addresses import endpoint
from tests.support.edges import EVERYTHING, failing, in_thread
from tests.support.scripted_http2 import DATA, END_STREAM, Request, frame, headers, scripted
from tests.support.tls import LOOPBACK
from tests.support.upstreams import Upstream, edge, upstream
from tests.support.waiting import until
from ztransport import certs
from ztransport._group import health
from ztransport.edge import Caller, open_upstream_edge, zeebe
from ztransport.edge.authentication import Authentication, Proxy
from ztransport_bench.host.tcp_relay import TcpRelay

__all__ = ["upstream"]

Code = grpc.StatusCode
ECHO = "shop.Orders/Echo"
KNOWN_AND_UNKNOWN = pytest.mark.parametrize("method", [f"{zeebe.SERVICE}/Topology", "a.B/Topology"])
HEALTH = "grpc.health.v1.Health/Check"
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


async def wait_for_health(client, status):
    while await in_thread(client.call, HEALTH) != status:  # noqa: ASYNC110
        await trio.sleep(0.02)


@KNOWN_AND_UNKNOWN
@pytest.mark.parametrize("size", [0, 3_000_000])
async def test_a_unary_call_is_forwarded_with_its_metadata_and_deadline(upstream, method, size):
    seen = {}

    def respond(requests, context):
        seen["left"] = context.time_remaining()
        context.send_initial_metadata((("zone", "a"), ("zone", "b")))
        context.set_trailing_metadata((("cost-bin", b"\0\xff"),))
        yield from requests

    upstream.methods["Topology"] = respond
    sent = (("tag", "1"), ("tag", "2"), ("trace-bin", b"\0,"), ("trace-bin", b"\1"))
    async with edge(upstream.address) as (_, client):
        call = client.channel.unary_unary(f"/{method}").with_call
        reply, state = await in_thread(partial(call, b"x" * size, metadata=sent, timeout=30))
    assert reply == b"x" * size
    assert [pair for pair in upstream.calls[0][1] if pair[0] != "user-agent"] == list(sent)
    assert state.initial_metadata() == (("zone", "a"), ("zone", "b"))
    assert state.trailing_metadata() == (("cost-bin", b"\0\xff"),)
    assert 0 < seen["left"] < 31


@KNOWN_AND_UNKNOWN
async def test_every_upstream_status_is_forwarded_unchanged_and_never_retried(upstream, method):
    codes = [code for code in Code if code != Code.OK]
    details = (("grpc-status-details-bin", b"\x08\x05"),)

    def fail(requests, context):
        context.set_trailing_metadata(details)
        context.abort(codes[len(upstream.calls) - 1], "50% café\n")

    upstream.methods["Topology"] = fail
    async with edge(upstream.address) as (_, client):
        for code in codes:
            with pytest.raises(grpc.RpcError) as raised:
                await in_thread(client.call, method)
            error = raised.value
            assert (error.code(), error.details()) == (code, "50% café\n")
            assert error.trailing_metadata() == details
    assert len(upstream.calls) == len(codes)


@pytest.mark.slow
async def test_bidirectional_streams_are_forwarded_and_the_server_may_send_first(upstream):
    def greet(requests, context):
        yield b"hello"
        yield b"".join(requests)

    upstream.methods["Greet"] = greet
    greeted = threading.Event()

    def requests():
        greeted.wait()
        yield from (b"a", b"b")

    async with edge(upstream.address) as (_, client):
        call = client.channel.stream_stream("/shop.Orders/Greet")(requests(), timeout=30)
        assert await in_thread(next, call) == b"hello"
        greeted.set()
        assert await in_thread(list, call) == [b"ab"]
        messages = [bytes([number]) * 100_000 for number in range(50)]
        assert await in_thread(client.converse, ECHO, *messages) == messages
        assert await in_thread(client.converse, ECHO) == []


@pytest.mark.parametrize("count", [1, 2, 300])
async def test_the_replies_of_a_finished_call_wait_for_the_clients_credit(count):
    replies = [number.to_bytes(600) for number in range(count)]

    def respond(request):
        data = b"".join(frame(DATA, request.stream, len(one).to_bytes(5) + one) for one in replies)
        end = headers(request.stream, {b"grpc-status": b"0", b"cost": b"7"}, END_STREAM)
        return request.begin() + data + end

    small_window = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 100)]
    with scripted(respond) as (address, _):
        async with edge(address) as (opened, _):
            with grpc.insecure_channel(opened.node.address, small_window) as channel:
                call = channel.unary_stream("/a.B/List")(b"x")
                assert await in_thread(list, call) == replies
    assert call.trailing_metadata() == (("cost", "7"),)


async def test_an_upstream_may_end_a_call_while_its_client_still_sends(upstream):
    upstream.methods["First"] = lambda requests, _: iter([next(requests)])
    async with edge(upstream.address) as (_, client):
        call = client.channel.stream_stream("/a.B/First")(iter(lambda: b"x" * 999, 0), timeout=30)
        assert await in_thread(list, call) == [b"x" * 999]


@KNOWN_AND_UNKNOWN
async def test_early_headers_are_forwarded_and_cancellation_reaches_the_upstream(upstream, method):
    upstream.methods["Topology"] = upstream.hang
    async with edge(upstream.address) as (_, client):
        call = client.channel.unary_stream(f"/{method}")(b"")
        await in_thread(call.initial_metadata)
        call.cancel()
        await until(upstream.cancelled.is_set)


async def settled(count):
    """Wait until a counter stops growing, and return its value."""
    before = -1
    while before != (before := count()) or not before:  # noqa: ASYNC110
        await trio.sleep(0.4)
    return before


@pytest.mark.slow
async def test_a_client_that_does_not_read_blocks_only_its_own_call(upstream):
    sent = []

    def flood(requests, context):
        for number in range(2_000):
            sent.append(number)
            yield bytes(100_000)

    upstream.methods["Flood"] = flood
    async with edge(upstream.address) as (_, client):
        call = client.channel.unary_stream("/a.B/Flood")(b"")
        assert await settled(lambda: len(sent)) < 400
        assert await in_thread(client.call, ECHO, b"x") == b"x"
        for _ in range(500):
            await in_thread(next, call)
        call.cancel()


async def test_an_upstream_that_does_not_read_applies_backpressure_to_the_client(upstream):
    sent = []

    def requests():
        for number in range(2_000):
            sent.append(number)
            yield bytes(100_000)

    upstream.methods["Hang"] = upstream.hang
    async with edge(upstream.address) as (_, client):
        call = client.channel.stream_stream("/a.B/Hang")(requests())
        assert await settled(lambda: len(sent)) < 800
        assert await in_thread(client.call, ECHO, b"x") == b"x"
        call.cancel()


async def test_an_oversized_upstream_reply_names_message_bytes_max(upstream):
    upstream.methods["Big"] = lambda *_: iter([bytes(70_000)])
    async with edge(upstream.address, limits=zt.Limits(message_bytes_max=65_536)) as (_, client):
        code, text = await in_thread(client.refusal, "a.B/Big")
    assert (code, "message_bytes_max" in text) == (Code.RESOURCE_EXHAUSTED, True)


async def as_zoe(call, proceed):
    call.caller = Caller("zoë", "user", "password")
    return await proceed(call)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, []),
        ({"upstream_authorization": "own"}, ["Bearer own"]),
        ({"upstream_authorization": "Basic b3du"}, ["Basic b3du"]),
        ({"upstream_authorization": "own", "forward_credentials": True}, ["Bearer client"]),
    ],
)
async def test_client_credentials_are_forwarded_only_if_configured(upstream, settings, expected):
    sent = (("authorization", "Bearer client"), ("caller", "root"))
    async with edge(upstream.address, authentication=as_zoe, **settings) as (_, client):
        await in_thread(partial(client.call, ECHO, metadata=sent))
    ((_, seen),) = upstream.calls
    assert [value for name, value in seen if name == "authorization"] == expected
    assert [value for name, value in seen if name == "caller"] == ["zo%C3%AB"]


async def test_the_upstream_token_is_reloaded_and_proxy_headers_are_stripped(upstream, tmp_path):
    (token := tmp_path / "token").write_text("first\n")
    proxies = [Proxy(peers=("10.0.0.1",), identity_header="x-identity")]
    chosen = {"authentication": Authentication([], proxies=proxies)}
    async with edge(upstream.address, upstream_authorization=f"file:{token}", **chosen) as (
        _,
        client,
    ):
        call = partial(client.call, ECHO, metadata=(("x-identity", "a"), ("x-identity", "b")))
        await in_thread(call)
        token.write_text("second\n")
        while dict(upstream.calls[-1][1])["authorization"] != "Bearer second":
            await trio.sleep(0.1)
            await in_thread(call)
    assert dict(upstream.calls[0][1]).keys() == {"user-agent", "authorization"}


@pytest.mark.parametrize("method", ["a.B/../c.D/E", "a.B/%43", "a.B/C?d", "a.B//C"])
async def test_an_ambiguous_method_path_is_not_forwarded(upstream, method):
    async with edge(upstream.address) as (_, client):
        assert (await in_thread(client.refusal, method))[0] == Code.UNIMPLEMENTED
    assert not upstream.calls


@pytest.mark.slow
async def test_upstreams_share_the_load_and_one_that_is_down_is_skipped(upstream, caplog):
    with Upstream() as other:
        async with edge(upstream.address, other.address) as (opened, client):
            for _ in range(6):
                await in_thread(client.call, ECHO)
            assert (len(upstream.calls), len(other.calls)) == (3, 3)

            await in_thread(other.stop)
            await until(lambda: "down" in opened.upstreams()[1])
            for _ in range(4):
                await in_thread(client.call, ECHO)
            assert await in_thread(client.call, HEALTH) == SERVING

            await in_thread(upstream.stop)
            await wait_for_health(client, NOT_SERVING)
            code, text = await in_thread(client.refusal, ECHO)
            assert (code, other.address in text) == (Code.UNAVAILABLE, False)

            other.start()
            await wait_for_health(client, SERVING)
            await in_thread(client.call, ECHO)
    assert (len(upstream.calls), len(other.calls)) == (7, 4)
    assert f"upstream {other.address} is unreachable (connection refused): start it" in caplog.text


async def use_up_time_slice(call, proceed):
    time.sleep(0.01)  # noqa: ASYNC251
    return await proceed(call)


@pytest.mark.parametrize("interceptors", [[], [use_up_time_slice]], ids=["idle", "busy"])
async def test_an_upstreams_concurrent_stream_limit_blocks_no_call(interceptors):
    with Upstream(max_concurrent_streams=2) as server:
        server.methods["Hang"] = server.hang
        async with edge(server.address, interceptors=interceptors) as (_, client):
            waiting = [client.channel.unary_stream("/a.B/Hang")(b"") for _ in range(7)]
            await until(lambda: len(server.calls) == len(waiting))
            assert await in_thread(client.call, ECHO, b"x") == b"x"
            for call in waiting:
                call.cancel()


async def fill(client, *servers, count):
    """Open ``count`` streams that never end, one after another, and return them."""
    streams = []
    for _ in range(count):
        streams.append(client.channel.unary_stream("/a.B/Hang")(b""))
        await until(lambda: sum(len(each.calls) for each in servers) == len(streams))
    return streams


async def test_a_call_goes_to_a_busier_upstream_if_the_least_busy_one_is_full(
    upstream, monkeypatch
):
    monkeypatch.setattr("ztransport.edge._upstream.servers.CONNECTIONS_MAX", 1)
    with Upstream(max_concurrent_streams=1) as small:
        small.methods["Hang"] = upstream.methods["Hang"] = upstream.hang
        upstream.methods["Topology"] = upstream.hang
        async with edge(small.address, upstream.address) as (_, client):
            calls = await fill(client, small, upstream, count=8)
            calls.append(client.channel.unary_unary(f"/{zeebe.TOPOLOGY}").future(b""))
            await until(lambda: "Topology" in upstream.names)
            assert await in_thread(client.call, ECHO, b"x") == b"x"
            for call in calls:
                call.cancel()


@pytest.mark.slow
async def test_an_upstreams_health_is_checked_although_streams_fill_its_connection():
    with Upstream(max_concurrent_streams=2) as server:
        server.methods["Hang"], server.health = server.hang, NOT_SERVING
        async with edge(server.address) as (opened, client):
            await until(lambda: not opened.is_healthy)
            streams = await fill(client, server, count=2)
            server.health = SERVING
            await until(lambda: opened.is_healthy)
            for stream in streams:
                stream.cancel()


@pytest.mark.slow
async def test_upstream_connections_that_reach_their_maximum_age_are_replaced_without_errors():
    with scripted(Request.echo) as (address, server):
        async with edge(address) as (_, client):
            for number in range(40):
                assert await in_thread(client.call, ECHO, b"x") == b"x"
                if number % 8 == 0:
                    server.retire()
    assert len(server) == 40
    assert len(server.connections) > 5


async def test_a_lost_upstream_connection_is_unavailable_only_for_calls_that_are_safe_to_retry(
    upstream,
):
    upstream.methods["CompleteJob"] = upstream.methods["Hang"] = upstream.hang
    expected = {
        f"{zeebe.SERVICE}/CompleteJob": Code.ABORTED,
        "a.B/Hang": Code.ABORTED,
        zeebe.ACTIVATE: Code.UNAVAILABLE,
        zeebe.STREAM: Code.UNAVAILABLE,
    }
    with TcpRelay(endpoint(upstream.address)) as relay:
        async with edge(relay.address) as (_, client):
            calls = {name: client.channel.unary_stream(f"/{name}")(b"") for name in expected}
            await until(lambda: len(upstream.calls) == len(calls))
            relay.close()
            assert {name: await in_thread(failing, calls[name]) for name in calls} == expected


@pytest.mark.slow
async def test_a_frozen_upstream_is_marked_down_until_it_responds(upstream, monkeypatch):
    monkeypatch.setattr(health, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(health, "REPLY_SECONDS", 0.3)
    with TcpRelay(endpoint(upstream.address)) as relay:
        async with edge(relay.address) as (opened, _):
            relay.pause()
            await until(lambda: "does not respond" in opened.upstreams()[0].get("down", ""))
            assert not opened.is_healthy
            relay.resume()
            await until(lambda: opened.is_healthy)


@KNOWN_AND_UNKNOWN
@pytest.mark.parametrize(
    ("respond", "code"),
    [
        (Request.reset, Code.UNAVAILABLE),
        (lambda request: request.reset(2), Code.INTERNAL),
        (lambda request: request.goaway(is_processed=False), Code.UNAVAILABLE),
        (lambda _: None, Code.ABORTED),
        (lambda request: headers(request.stream, {b":status": b"502"}, 1), Code.ABORTED),
    ],
    ids=["refused", "reset", "goaway", "closed", "bad gateway"],
)
async def test_unavailable_is_returned_only_if_the_upstream_did_not_process_the_call(
    method, respond, code
):
    with scripted(respond) as (address, requests):
        async with edge(address) as (_, client):
            found, _ = await in_thread(
                client.refusal, method.replace("Topology", "FailJob"), b"\x08\1"
            )
    assert found == code
    assert (len(requests) > 1) <= (code == Code.UNAVAILABLE)


@KNOWN_AND_UNKNOWN
async def test_a_call_that_an_upstream_did_not_process_is_retried_on_another(upstream, method):
    with scripted(lambda request: request.goaway(is_processed=False)) as (retiring, requests):
        async with edge(retiring, upstream.address) as (_, client):
            for _ in range(4):
                assert await in_thread(client.call, method, b"\x08\1") == b"\x08\1"
    assert (len(requests) > 0, len(upstream.calls)) == (True, 4)


@KNOWN_AND_UNKNOWN
async def test_oversized_headers_or_trailers_fail_only_their_own_call(method):
    def respond(request):
        is_long = request.body.endswith(b"\2")
        return request.echo({b"grpc-status": b"9", b"a-bin": b"A" * 200_000} if is_long else {})

    with scripted(respond, b"\0\6" + (8_192).to_bytes(4)) as (address, requests):
        async with edge(address) as (_, client):
            with pytest.raises(grpc.RpcError) as raised:
                await in_thread(partial(client.call, method, metadata=(("a", "x" * 9_000),)))
            assert raised.value.code() == Code.RESOURCE_EXHAUSTED
            assert (await in_thread(client.refusal, method, b"\x08\2"))[
                0
            ] == Code.RESOURCE_EXHAUSTED
            assert await in_thread(client.call, method, b"\x08\1") == b"\x08\1"
    assert [each.connection for each in requests] == [1, 1]


@pytest.mark.parametrize("lost", ["upstream", "edge", "drain"])
async def test_an_interrupted_stream_is_unavailable_after_a_response_and_aborted_before_one(
    upstream, lost
):
    def watch(requests, context):
        yield b"first"
        while context.is_active():
            time.sleep(0.01)

    upstream.methods |= {"Watch": watch, "Hang": upstream.hang}
    is_over = threading.Event()
    with TcpRelay(endpoint(upstream.address)) as relay:
        settings = {"tls": None, "upstream_tls": None, "access": EVERYTHING, "drain_timeout": 0.1}
        upstreams = [relay.address]
        async with open_upstream_edge("127.0.0.1:0", upstreams=upstreams, **settings) as opened:
            channel = grpc.insecure_channel(opened.node.address)
            calls = [
                channel.unary_stream("/a.B/Watch")(b""),
                channel.stream_stream("/a.B/Watch")(iter(is_over.wait, True)),
                channel.unary_stream("/a.B/Hang")(b""),
            ]
            assert [await in_thread(next, call) for call in calls[:2]] == [b"first"] * 2
            await in_thread(calls[2].initial_metadata)
            if lost == "upstream":
                relay.close()
            elif lost == "drain":
                assert not await opened.node.drain(0.1)
            await until(lambda: lost == "edge" or all(call.done() for call in calls))
    with channel:
        codes = [await in_thread(call.code) for call in calls]
        is_over.set()
    assert codes == [Code.UNAVAILABLE, Code.UNAVAILABLE, Code.ABORTED]


async def test_an_upstream_that_is_not_serving_gets_calls_only_if_no_other_can(upstream, caplog):
    upstream.health = NOT_SERVING
    with Upstream() as other:
        other.health = "refuse"
        async with edge(upstream.address, other.address) as (opened, client):
            for _ in range(4):
                await in_thread(client.call, ECHO)
            assert (len(upstream.calls), len(other.calls), opened.is_healthy) == (0, 4, True)
            await in_thread(other.stop)
            await until(lambda: not opened.is_healthy)
            await in_thread(client.call, ECHO)
    assert len(upstream.calls) == 1
    assert f"upstream {upstream.address} reports NOT_SERVING" in caplog.text


async def test_calls_are_balanced_over_all_addresses_of_an_upstream_name(upstream, monkeypatch):
    port, real = upstream.address.rpartition(":")[2], socket.getaddrinfo

    def resolve(host, *more, **named):
        hosts = ["127.0.0.1", "127.0.0.2"] if host in ("zeebe.test", b"zeebe.test") else [host]
        return [found for one in hosts for found in real(one, *more, **named)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with Upstream(address=f"127.0.0.2:{port}") as other:
        async with edge(f"zeebe.test:{port}") as (opened, client):
            for _ in range(6):
                await in_thread(client.call, ECHO)
            assert opened.upstreams() == [{"address": f"zeebe.test:{port}"}]
    assert (len(upstream.calls), len(other.calls)) == (3, 3)


async def problem_of(address, **settings):
    async with edge(address, **settings) as (opened, client):
        if problem := opened.upstreams()[0].get("down", ""):
            assert problem.startswith(f"upstream {address} ")
            assert "\n" not in problem
        else:
            assert await in_thread(client.call, ECHO, b"x") == b"x"
        return problem


async def test_upstream_tls_works_and_each_misconfiguration_names_its_remedy(authority, upstream):
    trusting = zt.TLSConfig(trust=(authority.certificate_pem,))
    other = zt.TLSConfig(trust=(certs.create_authority("other").certificate_pem,))
    assert "--dial plaintext" in await problem_of(upstream.address, upstream_tls=trusting)
    with Upstream(authority.issue(["gateway.internal"])) as server:
        named = partial(problem_of, server.address, server_name="gateway.internal")
        assert await named(upstream_tls=trusting) == ""
        assert "--upstream-trust" in await named(upstream_tls=other)
        assert "--upstream-trust" in await named(upstream_tls=None)
        assert "--upstream-server-name" in await problem_of(server.address, upstream_tls=trusting)
        granting = zt.TLSConfig(trust=trusting.trust, allowed_identities=["client.example"])
        assert "also admits that name as a client" in await named(upstream_tls=granting)
    with Upstream(leaf := authority.issue(LOOPBACK), authority.certificate_pem) as server:
        problem = await problem_of(server.address, upstream_tls=trusting)
        assert "--upstream-certificate-chain" in problem
        own = zt.TLSConfig(
            trust=trusting.trust, certificate_chain=leaf.chain_pem, private_key=leaf.key_pem
        )
        assert await problem_of(server.address, upstream_tls=own) == ""


@pytest.mark.parametrize(
    ("banner", "expected_text"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "speaks HTTP/1, not gRPC"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "speaks another protocol"),
        (b"", "does not answer"),
    ],
)
async def test_an_upstream_that_is_not_grpc_is_reported_with_the_cause(banner, expected_text):
    async def serve(stream):
        await stream.send_all(banner)
        await trio.sleep_forever()

    async with trio.open_nursery() as tasks:
        (listener,) = await tasks.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        limits = zt.Limits() if banner else zt.Limits(handshake_timeout_ms=200)
        assert expected_text in await problem_of(address, limits=limits)
        tasks.cancel_scope.cancel()


async def test_a_closed_upstream_port_is_reported_as_connection_refused():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert "connection refused" in await problem_of(f"127.0.0.1:{unused.getsockname()[1]}")


async def test_the_edge_refuses_zt1_calls_instead_of_forwarding_them_to_a_grpc_upstream(upstream):
    caller = zt.open_node(None, cluster="edge", node_id="caller", tls=None)
    async with edge(upstream.address) as (opened, _), caller as node:
        with pytest.raises(zt.Rejected, match="only gRPC"):
            await (await node.connect(opened.node.address)).request(zeebe.TOPOLOGY, b"")
    assert not upstream.calls
