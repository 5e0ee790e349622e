"""The client's probe of a silent server waits behind an upload for as long as that moves."""

import socket
from contextlib import asynccontextmanager, suppress

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node

pytestmark = pytest.mark.slow

PUT, TIMEOUT_MS = "a.B/Put", 2_000
CHUNK_BYTES, PAUSE_SECONDS = 2_000, 0.05


@asynccontextmanager
async def slow_peer(carried_max):
    """Yield a gRPC server behind a link of 40 kB/s, which stops after ``carried_max`` bytes."""

    async def upload(source, sink):
        left = carried_max
        while left > 0 and (data := await source.receive_some(CHUNK_BYTES)):
            await sink.send_all(data)
            await trio.sleep(PAUSE_SECONDS)
            left -= len(data)

    async def carry(client):
        with suppress(trio.BrokenResourceError):
            host, port = server.address.split(":")
            async with await trio.open_tcp_stream(host, int(port)) as upstream:
                nursery.start_soon(upload, client, upstream)
                async for data in upstream:
                    await client.send_all(data)

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    listener.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)
    limits = zt.Limits(grpc_liveness_timeout_ms=TIMEOUT_MS)
    async with (
        open_node(TrioBackend(), protocols=("zt/1", "grpc"), drain_timeout=0) as server,
        open_node(TrioBackend(), None, limits=limits, drain_timeout=0) as client,
        trio.open_nursery() as nursery,
    ):
        server.handle(PUT, lambda message: b"%d" % len(message.payload))
        await nursery.start(trio.serve_listeners, carry, [listener])
        address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        yield await client.connect(address, protocol="grpc", pooled=False)
        nursery.cancel_scope.cancel()


async def test_an_upload_may_take_longer_than_the_liveness_timeout():
    async with slow_peer(carried_max=1_000_000) as peer:
        assert await peer.request(PUT, bytes(240_000), timeout=None) == b"240000"


async def test_an_upload_that_stops_moving_hits_the_liveness_timeout():
    async with slow_peer(carried_max=100_000) as peer:
        with pytest.raises(zt.ConnectionLost, match="does not respond"):
            await peer.request(PUT, bytes(240_000), timeout=None)
