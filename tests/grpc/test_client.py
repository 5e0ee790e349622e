"""A node as the client of a grpcio server."""

import functools
import gzip
import threading
from contextlib import asynccontextmanager

import grpc
import pytest
import trio
import trio.testing

import ztransport as zt
import ztransport.sync
from tests.support.backends import TrioBackend, every_backend, open_node
from tests.support.scripted_http2 import DATA, END_STREAM, Last, Request, frame, headers, scripted
from tests.support.tls import LOOPBACK
from tests.support.upstreams import Upstream, upstream
from tests.support.waiting import until
from ztransport.grpc import Status

__all__ = ["upstream"]

ECHO, HANG = "a.B/Echo", "a.B/Hang"
HEADERS = (("zone", b"a"), ("zone", b"b"))
TRAILERS = (("cost-bin", b"\0\xff"),)
# With its overload protection, grpcio refuses a call until the previous one's thread has returned.
ONE_SLOT = {"max_concurrent_streams": 1, "http.overload_protection": 0}


@asynccontextmanager
async def client(address, backend=TrioBackend(), **settings):  # noqa: B008
    async with open_node(backend, None, **settings) as node:
        yield await node.connect(address, protocol="grpc")


def with_metadata(requests, context):
    context.send_initial_metadata([(name, value.decode()) for name, value in HEADERS])
    context.set_trailing_metadata(TRAILERS)
    for request in requests:
        if request == b"fail":
            context.abort(grpc.StatusCode.NOT_FOUND, "50% café\n")
        yield request


@every_backend
def test_a_request_has_metadata_a_status_and_trailers(backend, upstream):
    upstream.methods["Echo"] = with_metadata
    sent = [("tag", b"1"), ("tag", b"2"), ("trace-bin", b"\0,")]

    async def main():
        async with client(upstream.address, backend) as peer:
            assert peer.protocol == "grpc"
            for payload in (b"", b"x", bytes(3_000_000)):
                reply = await peer.request(ECHO, payload, metadata=sent, timeout=30)
                assert (reply, reply.headers, reply.trailers) == (payload, HEADERS, TRAILERS)
            failed, reply = await peer.request_many(f"/{ECHO}", [b"fail", b"x"])
            assert (type(failed), failed.retry, reply) == (zt.Rejected, "failed", b"x")
            assert (failed.code, failed.text) == (Status.NOT_FOUND, "50% café\n")
            assert (failed.headers, failed.trailers) == (HEADERS, TRAILERS)

    backend.run(main)
    assert upstream.calls[0][1] == [("tag", "1"), ("tag", "2"), ("trace-bin", b"\0,")]


@every_backend
async def test_a_stream_delivers_its_messages_before_its_status(backend, upstream):
    upstream.methods["Echo"] = with_metadata
    async with client(upstream.address, backend) as peer:
        async with peer.open_stream(ECHO) as stream:
            assert await stream.wait_headers() == HEADERS
            await stream.send(b"one")
            assert await anext(stream) == b"one"
            stream.finish()
            assert ([each async for each in stream], stream.trailers) == ([], TRAILERS)
        async with peer.open_stream(ECHO, b"first") as stream:
            await stream.send(b"fail")
            assert await anext(stream) == b"first"
            with pytest.raises(zt.Rejected) as raised:
                await anext(stream)
        assert (raised.value.code, raised.value.trailers) == (Status.NOT_FOUND, TRAILERS)


def test_the_sync_api_makes_grpc_requests_and_streams(upstream):
    upstream.methods["Echo"] = with_metadata
    with ztransport.sync.open_node(None, cluster="c", node_id="n", tls=None) as node:
        peer = node.connect(upstream.address, protocol="grpc")
        group = ztransport.sync.open_group(node, [upstream.address], protocol="grpc")
        for caller in (peer, group):
            reply = caller.request(ECHO, b"x")
            assert (reply, reply.trailers) == (b"x", TRAILERS)
            with pytest.raises(zt.Rejected) as raised:
                caller.request(ECHO, b"fail")
            assert raised.value.trailers == TRAILERS
            with caller.open_stream(ECHO, b"x") as stream:
                assert (stream.wait_headers(), stream.deadline) == (HEADERS, None)
                stream.finish()
                assert (list(stream), stream.trailers) == ([b"x"], TRAILERS)


async def test_open_stream_sends_an_initial_message_only_if_a_payload_is_given(upstream):
    async with client(upstream.address) as peer:
        for payloads in ((), (b"",)):
            async with peer.open_stream(ECHO, *payloads) as stream:
                stream.finish()
                assert tuple([each async for each in stream]) == payloads


async def test_deadlines_reach_the_server_and_end_the_call(upstream):
    upstream.methods["Hang"] = upstream.hang
    upstream.methods["Left"] = lambda _, context: iter([b"%d" % context.time_remaining()])
    async with client(upstream.address) as peer:
        assert 20 < int(await peer.request("a.B/Left", b"", timeout=40)) <= 40
        async with peer.open_stream("a.B/Left", timeout=40) as stream:
            assert 20 < int(await anext(stream)) <= 40
        with pytest.raises(zt.DeadlineExceeded) as raised:
            await peer.request(HANG, b"", timeout=0.05)
        assert not raised.value.retry_safe
        with pytest.raises(zt.DeadlineExceeded):
            async with peer.open_stream(HANG, timeout=0.05) as stream:
                await anext(stream)


@pytest.mark.parametrize("timeout", [86_400, 365 * 86_400])
async def test_a_timeout_of_a_day_or_more_reaches_the_server(upstream, timeout):
    upstream.methods["Left"] = lambda _, context: iter([b"%d" % context.time_remaining()])
    async with client(upstream.address) as peer:
        with trio.CancelScope(shield=True):  # The test's own deadline would be the earlier one.
            left = [await peer.request("a.B/Left", b"", timeout=timeout)]
            async with peer.open_stream("a.B/Left", timeout=timeout) as stream:
                left += [message async for message in stream]
    assert list(map(int, left)) == [pytest.approx(timeout, abs=60)] * 2


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_cancellation_reaches_the_server(upstream, is_stream):
    upstream.methods["Hang"] = upstream.hang

    async def call():
        if not is_stream:
            await peer.request(HANG, b"", timeout=None)
        async with peer.open_stream(HANG) as stream:
            await anext(stream)

    async with client(upstream.address) as peer:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(call)
            await until(upstream.hanging.is_set)
            tasks.cancel_scope.cancel()
        await until(upstream.cancelled.is_set)


async def test_leaving_a_finished_stream_cancels_a_call_that_still_runs(upstream):
    upstream.methods["Hang"] = upstream.hang
    async with client(upstream.address) as peer:
        async with peer.open_stream(HANG, b"") as stream:
            stream.finish()
            await stream.wait_headers()
        await until(upstream.cancelled.is_set)


async def test_sending_on_a_stream_raises_closed_once_the_server_has_ended_the_call(upstream):
    upstream.methods["First"] = lambda requests, _: iter([next(requests)])
    async with client(upstream.address) as peer, peer.open_stream("a.B/First") as stream:
        with pytest.raises(zt.Closed) as raised:
            await stream.send_many([bytes(100_000)] * 2_000)
        assert not raised.value.retry_safe
        assert [each async for each in stream] == [bytes(100_000)]


@pytest.mark.slow
async def test_an_unread_grpc_stream_blocks_only_itself(upstream):
    sent = []

    def flood(requests, context):
        for number in range(300):
            sent.append(number)
            yield bytes(100_000)

    upstream.methods["Flood"] = flood
    async with client(upstream.address) as peer, peer.open_stream("a.B/Flood") as stream:
        await until(lambda: len(sent) > 20)
        for _ in range(100):
            assert await peer.request(ECHO, b"x") == b"x"
        assert len(sent) < 100
        assert len([each async for each in stream]) == 300


async def test_calls_beyond_the_servers_stream_limit_wait():
    running, peaks = set(), []

    def count(requests, context):
        running.add(context)
        peaks.append(len(running))
        (request,) = requests
        running.remove(context)
        yield request

    with Upstream(max_concurrent_streams=2) as server:
        server.methods |= {"Count": count, "Hang": server.hang}
        async with client(server.address) as peer:
            assert await peer.request_many("a.B/Count", [b"x"] * 50, timeout=30) == [b"x"] * 50
            first, second = await peer.open_stream(HANG), await peer.open_stream(HANG)
            # The server may refuse a stream at first, and the stream then occupies no slot until it
            # is retried. Wait until both streams run, so that both of the server's slots are taken.
            await until(lambda: server.names.count("Hang") == 2)
            for call in (
                peer.request(ECHO, b"", timeout=0.05),
                peer.open_stream(ECHO, timeout=0.05),
            ):
                with pytest.raises(zt.DeadlineExceeded, match="concurrent streams") as raised:
                    await call
                assert raised.value.retry_safe
            async with trio.open_nursery() as tasks:
                tasks.start_soon(peer.open_stream(HANG).__aenter__)
                await trio.testing.wait_all_tasks_blocked()
                first.close()
            second.close()
            await peer.aclose()
    assert max(peaks) <= 2


async def test_a_stream_gets_its_turn_while_requests_fill_the_servers_stream_limit():
    async def keep_calling():
        while True:
            await peer.request(ECHO, b"x", timeout=30)

    with Upstream(**ONE_SLOT) as server:
        async with client(server.address) as peer, trio.open_nursery() as tasks:
            for _ in range(8):
                tasks.start_soon(keep_calling)
            await until(lambda: server.names)
            for _ in range(3):
                async with peer.open_stream(ECHO, b"y", timeout=30) as stream:
                    stream.finish()
                    assert [each async for each in stream] == [b"y"]
            tasks.cancel_scope.cancel()


async def test_a_stream_that_has_given_up_waiting_keeps_no_slot_from_requests():
    with Upstream(**ONE_SLOT) as server:
        server.methods["Hang"] = server.hang
        async with client(server.address) as peer:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(functools.partial(peer.request, HANG, b"", timeout=30))
                await until(lambda: server.names)
                with pytest.raises(zt.DeadlineExceeded):
                    await peer.open_stream(ECHO, timeout=0.01)
                tasks.cancel_scope.cancel()
            assert await peer.request(ECHO, b"x", timeout=30) == b"x"


async def test_headers_at_the_servers_limit_are_sent_and_larger_ones_fail_locally():
    with scripted(Request.echo, b"\0\6" + (1_000).to_bytes(4)) as (address, requests):
        fixed = (":methodPOST", ":schemehttp", f":authority{address}", f":path/{ECHO}")
        fixed += ("tetrailers", "content-typeapplication/grpc", "k")
        size = 1_000 - sum(len(each) + 32 for each in fixed)
        async with open_node(TrioBackend(), None) as node:
            peer = await node.connect(address, protocol="grpc")
            with trio.CancelScope(shield=True):  # Otherwise the test's own deadline adds a header.
                with pytest.raises(zt.LimitExceeded, match="less metadata") as raised:
                    await peer.request(ECHO, b"x", metadata={"k": b"v" * (size + 1)}, timeout=None)
                await peer.request(ECHO, b"x", metadata={"k": b"v" * size}, timeout=None)
    assert (raised.value.retry_safe, len(requests)) == (True, 1)


@pytest.mark.parametrize("size", [70_000, 3_000_000])
async def test_an_oversized_status_fails_only_its_own_call(size):
    def respond(request):
        name = request.body[5:]
        return request.echo({b"grpc-status": b"9", name: b"A" * size} if b"-" in name else {})

    with scripted(respond) as (address, requests):
        async with client(address) as peer:
            names = [b"grpc-message", b"grpc-status-details-bin", b"other"]
            message, details, other = await peer.request_many(ECHO, names, timeout=30)
    assert (message.code, message.text) == (Status.FAILED_PRECONDITION, "A" * 65_536)
    assert (type(details), details.retry_safe, other) == (zt.LimitExceeded, False, b"other")
    assert {each.connection for each in requests} == {1}


GRPC_HEAD = {b":status": b"200", b"content-type": b"application/grpc"}


async def test_an_ok_status_in_the_first_headers_counts_only_if_they_end_the_stream():
    def respond(request):
        is_only = request.body.endswith(b"only")
        head = headers(request.stream, GRPC_HEAD | {b"grpc-status": b"0"}, END_STREAM * is_only)
        if is_only:
            return head + request.reset(0)
        end = headers(request.stream, {b"grpc-status": b"15"}, END_STREAM)
        return head + frame(DATA, request.stream, request.body) + end

    with scripted(respond) as (address, _):
        async with client(address) as peer:
            async with peer.open_stream(ECHO, b"only") as stream:
                stream.finish()
                assert [each async for each in stream] == []
            async with peer.open_stream(ECHO, b"row") as stream:
                stream.finish()
                assert await anext(stream) == b"row"
                with pytest.raises(zt.Rejected) as raised:
                    await anext(stream)
    assert raised.value.code == Status.DATA_LOSS


async def test_an_http_status_becomes_the_code_that_grpc_specifies():
    def respond(request):
        return headers(request.stream, {b":status": request.body[5:]}, END_STREAM)

    expected = {b"400": 13, b"401": 16, b"403": 7, b"404": 12, b"429": 14, b"500": 2}
    with scripted(respond) as (address, _):
        async with client(address) as peer:
            errors = await peer.request_many(ECHO, list(expected))
    assert [error.code for error in errors] == list(expected.values())


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(
    ("code", "kind", "name"),
    [(11, zt.ConnectionLost, "ENHANCE_YOUR_CALM"), (0, zt.ShuttingDown, "NO_ERROR")],
)
async def test_a_call_that_a_goaway_ends_has_its_code_and_reason(is_stream, code, kind, name):
    async def call():
        if not is_stream:
            await peer.request(ECHO, b"x")
        async with peer.open_stream(ECHO, b"x") as stream:
            stream.finish()
            await anext(stream)

    def respond(request):
        return Last(request.goaway(is_processed=True, code=code, text=b"my_reason"))

    with scripted(respond) as (address, _):
        async with client(address) as peer:
            with pytest.raises(kind, match=f"GOAWAY {name}: my_reason") as raised:
                await call()
    assert not raised.value.retry_safe


@pytest.mark.parametrize(("code", "text"), [(0, b""), (2, b"connection idle")])
async def test_compressed_messages_can_be_read_after_their_server_has_closed(code, text):
    # The messages fit the window, but expand beyond what an unread stream may hold.
    rows = [bytes([number]) * 60_000 for number in range(40)]
    limits = zt.Limits(message_bytes_max=1 << 16, grpc_stream_window_bytes=1 << 16)

    def respond(request):
        if request.connection > 1:
            return request.echo()
        body = b"".join(b"\1" + len(row).to_bytes(4) + row for row in map(gzip.compress, rows))
        return Last(
            headers(request.stream, GRPC_HEAD | {b"grpc-encoding": b"gzip"})
            + frame(DATA, request.stream, body)
            + headers(request.stream, {b"grpc-status": b"0"}, END_STREAM)
            + request.goaway(is_processed=True, code=code, text=text)
        )

    with scripted(respond) as (address, _):
        async with client(address, limits=limits) as peer, peer.open_stream(ECHO, b"x") as stream:
            stream.finish()
            await stream.wait_headers()
            assert await peer.request(ECHO, b"y", timeout=30) == b"y"
            assert [each async for each in stream] == rows


async def test_the_goaway_with_which_grpcio_closes_an_idle_connection_is_no_warning(caplog):
    def respond(request):
        goaway = request.goaway(is_processed=True, code=2, text=b"connection idle")
        return Last(request.echo() + goaway)

    with scripted(respond) as (address, _):
        async with client(address) as peer:
            assert await peer.request(ECHO, b"x", timeout=30) == b"x"
            await until(lambda: peer.statistics().redials)
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


async def test_a_server_that_retires_idle_connections_is_dialled_only_for_calls(caplog):
    limits = zt.Limits(redial_cap_ms=600_000)
    with scripted(Request.echo) as (address, server):
        async with client(address, limits=limits) as peer:
            await until(lambda: server.connections)
            server.retire()
            await until(lambda: not peer.statistics().bytes_received)
            await trio.sleep(0.3)
            assert peer.statistics().redials == 0
            assert await peer.request(ECHO, b"x", timeout=30) == b"x"
            server.retire()
            await until(lambda: not peer.statistics().bytes_received)
            async with peer.open_stream(ECHO, b"y", timeout=30) as stream:
                stream.finish()
                assert await anext(stream) == b"y"
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


async def test_an_oversized_message_fails_only_its_own_call(upstream):
    upstream.methods["Big"] = lambda *_: iter([bytes(65_537)])
    async with client(upstream.address, limits=zt.Limits(message_bytes_max=65_536)) as peer:
        for method, size, is_safe in ((ECHO, 65_537, True), ("a.B/Big", 0, False)):
            with pytest.raises(zt.LimitExceeded, match="message_bytes_max") as raised:
                await peer.request(method, bytes(size))
            assert raised.value.retry_safe == is_safe
        assert await peer.request(ECHO, bytes(65_536)) == bytes(65_536)


@pytest.mark.parametrize("count", [0, 2])
async def test_a_unary_call_with_zero_or_two_replies_fails_as_internal(upstream, count):
    upstream.methods["Some"] = lambda *_: iter([b"x"] * count)
    async with client(upstream.address) as peer:
        with pytest.raises(zt.Rejected) as raised:
            await peer.request("a.B/Some", b"")
    assert (raised.value.code, raised.value.retry) == (Status.INTERNAL, "unknown")


async def test_one_way_sends_and_invalid_paths_or_metadata_are_not_supported_over_grpc(upstream):
    async with client(upstream.address) as peer:
        for call in (
            peer.send(ECHO, b""),
            peer.request("a.B/C?d", b""),
            peer.request("a b", b""),
            peer.request(ECHO, b"", metadata={"a b": b""}),
            peer.request(ECHO, b"", metadata={"line": b"a\nb"}),
        ):
            with pytest.raises(zt.NotSupported):
                await call
    assert not upstream.calls


async def test_tls_verifies_the_server_and_presents_a_certificate(authority):
    trust, leaf = (authority.certificate_pem,), authority.issue(LOOPBACK)
    own = zt.TLSConfig(trust=trust, certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    with Upstream(leaf, authority.certificate_pem) as server:
        async with open_node(TrioBackend(), None, tls=own) as node:
            peer = await node.connect(server.address, protocol="grpc")
            assert (await peer.request(ECHO, b"x"), peer.tls.alpn) == (b"x", "h2")
            with pytest.raises(zt.NameMismatch):
                await node.connect(server.address, protocol="grpc", server_name="other.example")


async def test_connecting_to_a_non_grpc_listener_raises_protocol_error():
    async with open_node(TrioBackend()) as node:
        with pytest.raises(zt.ProtocolError, match="not gRPC"):
            await node.connect(node.address, protocol="grpc")


@pytest.mark.slow
async def test_an_unresponsive_grpc_server_hits_the_liveness_timeout():
    thawed = threading.Event()
    limits = zt.Limits(grpc_liveness_timeout_ms=1_000)
    with scripted(lambda _: thawed.wait() and None) as (address, _):
        async with client(address, limits=limits) as peer:
            with pytest.raises(zt.ConnectionLost, match="does not respond") as raised:
                await peer.request(ECHO, b"x", timeout=None)
        thawed.set()
    assert not raised.value.retry_safe


async def test_a_node_forwards_requests_with_their_metadata(upstream):
    upstream.methods["Echo"] = with_metadata
    async with open_node(TrioBackend(), protocols=("zt/1", "grpc")) as proxy:
        server = await proxy.connect(upstream.address, protocol="grpc")
        proxy.handle_prefix("", lambda message: message.forward(server))
        async with client(proxy.address) as peer:
            reply = await peer.request(ECHO, b"x", metadata=[("a-bin", b"1"), ("a-bin", b"2")])
    assert (reply, reply.headers, reply.trailers) == (b"x", HEADERS, TRAILERS)
    assert upstream.calls == [("Echo", [("a-bin", b"1"), ("a-bin", b"2")])]
