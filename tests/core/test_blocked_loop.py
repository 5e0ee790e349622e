"""A node warns when its event loop was blocked for long, and never blames its peers for that."""

import socket
import time

import pytest
import trio

import ztransport as zt
import ztransport.sync
from tests.abuse import wire
from tests.support.backends import CLUSTER, TrioBackend, every_backend, open_node

pytestmark = pytest.mark.stall_warnings

SHORT_LIVENESS = zt.Limits(liveness_timeout_ms=300, ping_interval_ms=100)


def block(message):
    time.sleep(float(message.payload))


async def block_in_a_task(message):
    block(message)


@every_backend
@pytest.mark.parametrize("handler", [block, block_in_a_task])
def test_blocking_the_loop_beyond_a_peers_liveness_timeout_logs_a_remedy(backend, handler, caplog):
    async def main():
        async with (
            open_node(backend, node_id="server") as server,
            open_node(backend, None, node_id="client", limits=SHORT_LIVENESS) as client,
        ):
            server.handle("work", handler)
            peer = await client.connect(server.address)
            await peer.request("work", b"0.4")
            await peer.request("work", b"0")

    backend.run(main)
    assert "server: the event loop was blocked" in caplog.text
    assert "client: the event loop" not in caplog.text, "the server allows it 15 s"
    assert all(word in caplog.text for word in ("to_thread", "liveness_timeout_ms"))


@pytest.mark.slow
async def test_a_grpc_server_warns_of_a_blocked_loop_but_not_of_an_idle_one(caplog):
    import grpc

    async with open_node(TrioBackend(), protocols=("zt/1", "grpc")) as server:
        server.handle("shop.Model/Predict", block_in_a_task)
        with grpc.insecure_channel(server.address) as channel:
            predict = channel.unary_unary("/shop.Model/Predict")
            await trio.to_thread.run_sync(predict, b"0")
            await trio.sleep(2.2)
            await trio.to_thread.run_sync(predict, b"0")
            assert "was blocked" not in caplog.text
            for seconds in (b"3.1", b"0"):
                await trio.to_thread.run_sync(predict, seconds)
    assert "grpc.keepalive_timeout_ms and grpc.http2.ping_timeout_ms" in caplog.text


@pytest.mark.slow
async def test_a_peer_that_read_while_the_sender_was_blocked_is_no_slow_consumer():
    limits = zt.Limits(write_stall_ms=1_500)
    with ztransport.sync.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="s", tls=None) as server:
        server.handle("store", lambda _: b"stored")
        async with open_node(TrioBackend(), None, limits=limits) as client:
            peer = await client.connect(server.address, pooled=False)
            sent = peer.request_many("store", [bytes(4 << 20)] * 2, timeout=30)
            trio.lowlevel.current_trio_token().run_sync_soon(time.sleep, 1.8)
            assert await sent == [b"stored"] * 2


@pytest.mark.slow
async def test_a_hello_that_arrived_while_the_listener_was_blocked_is_in_time():
    limits = zt.Limits(hello_timeout_ms=500)
    async with open_node(TrioBackend(), limits=limits) as server:
        host, port = server.address.rsplit(":", 1)
        with socket.create_connection((host, int(port))) as client:
            while not server.statistics().accepted:
                await trio.lowlevel.checkpoint()
            client.sendall(wire.PREFACE + wire.hello(CLUSTER))
            time.sleep(0.8)  # noqa: ASYNC251 the pause is under test
            while not (server.peers or server.statistics().closed):
                await trio.lowlevel.checkpoint()
            assert not server.statistics().closed
