"""A connection that ends gracefully delivers its last reply, also over a slow link."""

import socket
import socketserver
import threading
import time
from contextlib import contextmanager, suppress

import pytest

import ztransport as zt
from tests.support.backends import HANG_SECONDS, every_backend, open_node, seeded_bytes

# The server's kernel accepts this at once, and then holds most of it.
REPLY = seeded_bytes(100_000)
# A closed socket would respond to these keepalives with a reset.
CHATTY = zt.Limits(ping_interval_ms=25, zeebe_heartbeat_interval_ms=25)


def _copy(source, sink, pause):
    with suppress(OSError):
        while data := source.recv(2_048):
            sink.sendall(data)
            time.sleep(pause)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


@contextmanager
def slow_link(address):
    """Yield the address of a relay that reads slowly from ``address``, and buffers little."""
    host, port = address.rsplit(":", 1)

    def relay(client, *_):
        with socket.socket() as server, suppress(OSError):
            server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            server.connect((host, int(port)))
            upload = threading.Thread(target=_copy, args=(client, server, 0))
            upload.start()
            _copy(server, client, 0.005)
            upload.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), relay) as listener:
        listener.daemon_threads = True
        threading.Thread(target=listener.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{listener.server_address[1]}"
        finally:
            listener.shutdown()


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe"])
async def test_a_drain_waits_until_the_kernel_has_sent_the_last_reply(backend, protocol):
    began = backend.Event()

    def download(_):
        server._drain()  # The reply thus follows GOAWAY, whose confirmation proves nothing.
        began.set()
        return REPLY

    async def call():
        assert await peer.request("download", b"", timeout=HANG_SECONDS) == REPLY

    async with (
        open_node(backend, protocols=("zt/1", "zeebe")) as server,
        open_node(backend, None, limits=CHATTY) as client,
    ):
        server.handle("download", download)
        with slow_link(server.address) as address:
            peer = await client.connect(address, protocol=protocol, pooled=False)
            async with backend.tasks() as tasks:
                tasks.start(call)
                await began.wait()
                assert await server.drain(HANG_SECONDS)
                await server.aclose()


@every_backend
async def test_a_replaced_connection_stays_until_the_kernel_has_sent_the_last_reply(backend):
    async def download(_):
        redials = peer.statistics().redials
        while peer.statistics().redials == redials:
            await backend.checkpoint()
        return REPLY

    aged = zt.Limits(connection_age_max_ms=100, linger_ms=1)
    async with (
        open_node(backend, limits=aged) as server,
        open_node(backend, None, limits=CHATTY) as client,
    ):
        server.handle("download", download)
        with slow_link(server.address) as address:
            async with await client.connect(address) as peer:
                assert await peer.request("download", b"", timeout=HANG_SECONDS) == REPLY
