"""gRPC flow control, admission and memory limits, with a real client on one connection."""

import asyncio
import socket
from contextlib import asynccontextmanager

import grpc
import pytest

import ztransport as zt
from tests.support import h2
from tests.support.grpc_client import BOTH
from tests.support.waiting import until

SECONDS = 60
CHECK = "/grpc.health.v1.Health/Check"
SMALL = {"message_bytes_max": 1 << 20, "connection_bytes_max": 4 << 20}


@asynccontextmanager
async def connected(**limits):
    settings = {"cluster": "c", "node_id": "n", "tls": None, "drain_timeout": 0}
    async with (
        asyncio.timeout(SECONDS),
        zt.open_node("127.0.0.1:0", protocols=BOTH, limits=zt.Limits(**limits), **settings) as node,
        grpc.aio.insecure_channel(node.address) as channel,
    ):
        yield node, channel


@pytest.mark.slow
@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip])
@pytest.mark.parametrize(("count", "size"), [(300, 100_000), (24, 1_000_000)])
@pytest.mark.asyncio
async def test_a_burst_of_large_requests_stays_within_the_memory_limit_and_small_calls_proceed(
    count, size, compression
):
    release, held = asyncio.Event(), []

    async def slow(message):
        held.append(len(message.payload))
        await release.wait()
        return b""

    async with connected(**SMALL) as (node, channel):
        node.handle("t/Slow", slow)
        node.handle("t/Quick", lambda _: b"quick")
        call = channel.unary_unary("/t/Slow")
        burst = [call(bytes(size), compression=compression) for _ in range(count)]
        await until(lambda: held and node.peers[0].statistics().requests_running == count)
        assert await channel.unary_unary("/t/Quick")(bytes(40_000)) == b"quick"
        assert await channel.unary_unary(CHECK)(b"", compression=compression) == b"\x08\x01"
        assert sum(held) <= 2 << 20
        assert node.statistics().bytes_received <= 4 << 20
        release.set()
        assert await asyncio.gather(*burst) == [b""] * count


@pytest.mark.slow
@pytest.mark.asyncio
async def test_an_upload_that_its_handler_reads_proceeds_despite_unread_uploads():
    release = asyncio.Event()

    async def total(stream):
        if "wait" in stream.metadata:
            await release.wait()
        return b"%d" % sum([len(message) async for message in stream])

    async with connected(**SMALL) as (node, channel):
        node.handle_stream("t/Total", total)
        call, pieces = channel.stream_unary("/t/Total"), [b"a", bytes(200_000)]
        unread = [call(iter(pieces), metadata=[("wait", "1")]) for _ in range(100)]
        await until(lambda: node.statistics().received.streams.messages >= 100)
        assert await call(iter([bytes(1 << 20)])) == b"1048576"
        assert node.statistics().bytes_received <= 4 << 20
        release.set()
        assert await asyncio.gather(*unread) == [b"200001"] * 100


@pytest.mark.asyncio
async def test_a_new_call_proceeds_although_its_client_leaves_response_streams_unread():
    async def download(stream):
        for _ in range(100):
            await stream.send(bytes(1 << 20))

    async with connected(**SMALL) as (node, _):
        node.handle_stream("shop.Orders/Wait", download)
        quick = asyncio.Event()
        node.handle("shop.Orders/Ping", lambda _: quick.set())
        _, writer = await asyncio.open_connection(*node.address.split(":"))
        writer.write(h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0))
        writer.writelines(h2.frame(h2.HEADERS, h2.END_HEADERS, n, h2.CALL) for n in (1, 3, 5, 7))
        await until(lambda: node.statistics().sent.streams.messages == 4)
        writer.write(h2.frame(h2.HEADERS, h2.END_HEADERS, 9, h2.CALL.replace(b"Wait", b"Ping")))
        writer.write(h2.frame(h2.DATA, h2.END_STREAM, 9, h2.MESSAGE))
        await quick.wait()
        writer.close()


@pytest.mark.asyncio
async def test_a_single_3_mb_upload_needs_at_most_eight_round_trips():
    """A relay counts round trips: it holds the server's bytes until the client stops sending."""
    round_trips = 0

    async def relay(reader, writer):
        nonlocal round_trips
        far_reader, far_writer = await asyncio.open_connection(*node.address.split(":"))
        while not (is_done or reader.at_eof() or far_reader.at_eof()):
            await carry(reader, far_writer)
            round_trips += await carry(far_reader, writer)
        writer.close()
        far_writer.close()
        closed.set()

    async def carry(reader, writer):
        has_carried = False
        try:
            while data := await asyncio.wait_for(reader.read(1 << 22), 0.1):
                writer.write(data)
                has_carried = True
        except (TimeoutError, OSError):
            pass
        return has_carried

    closed, is_done = asyncio.Event(), False
    async with connected() as (node, _), await asyncio.start_server(relay, "127.0.0.1") as far:
        node.handle("t/Put", lambda _: b"")
        async with grpc.aio.insecure_channel(f"127.0.0.1:{far.sockets[0].getsockname()[1]}") as to:
            await to.unary_unary("/t/Put")(bytes(3_000_000))
            assert round_trips <= 8
        is_done = True  # Stop the relay: grpcio may not close until garbage collection.
        await closed.wait()


@pytest.mark.asyncio
async def test_streams_beyond_streams_max_are_queued():
    running, most = 0, 0

    async def follow(_):
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.01)
        running -= 1
        return b"done"

    async with connected(streams_max=4) as (node, channel):
        node.handle_stream("t/Follow", follow)
        calls = (channel.unary_unary("/t/Follow")(b"") for _ in range(30))
        assert await asyncio.gather(*calls) == [b"done"] * 30
    assert most <= 4


@pytest.mark.asyncio
async def test_highly_compressed_requests_are_throttled_but_not_refused():
    async with connected(**SMALL) as (node, channel):
        node.handle("t/Put", lambda message: b"%d" % len(message.payload))
        put = channel.unary_unary("/t/Put")
        for _ in range(8):
            assert await put(bytes(10**6), compression=grpc.Compression.Gzip) == b"1000000"
        assert node.statistics().closed == {}


@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        ({"grpc_liveness_timeout_ms": 200}, "peer_silent"),
        ({"liveness_timeout_ms": 200, "ping_interval_ms": 100}, "peer_silent"),
        ({"grpc_write_stall_ms": 200}, "slow_consumer"),
        ({"write_stall_ms": 200}, "slow_consumer"),
    ],
)
@pytest.mark.asyncio
async def test_liveness_and_write_stall_timeouts_apply_to_grpc_connections(limits, reason):
    async def download(stream):
        for _ in range(100 * (reason != "peer_silent")):
            await stream.send(bytes(1 << 20))

    async with connected(**limits) as (node, _):
        node.handle_stream("shop.Orders/Wait", download)
        host, port = node.address.split(":")
        with socket.create_connection((host, int(port))) as client:
            wide = (1 << 30).to_bytes(4)
            client.sendall(
                h2.PREFACE
                + h2.frame(h2.SETTINGS, 0, 0, b"\x00\x04" + wide)
                + h2.frame(h2.WINDOW_UPDATE, 0, 0, wide)
                + h2.frame(h2.HEADERS, h2.END_HEADERS, 1, h2.CALL)
            )
            await until(lambda: node.statistics().closed)
        assert node.statistics().closed == {reason: 1}
