"""Nothing waits in a forked child for a thread that only its parent has."""

import subprocess
import sys

import pytest

from tests.support.waiting import HANG_SECONDS

PROGRAM = """
import asyncio, faulthandler, os, sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
import grpc
import ztransport, ztransport.grpc, ztransport.sync as zt

SETTINGS = {"cluster": "c", "node_id": "n", "tls": None}
method = grpc.unary_unary_rpc_method_handler(lambda request, _: request)
handlers = [grpc.method_handlers_generic_handler("a.B", {"Echo": method})]

def in_child(*calls):
    if (pid := os.fork()) == 0:
        faulthandler.dump_traceback_later(30, exit=True)
        for call in calls:
            with suppress(zt.UsedAfterFork):
                call()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0

async def use_the_shared_pool():
    async with ztransport.open_node("127.0.0.1:0", protocols=("zt/1", "grpc"), **SETTINGS) as node:
        ztransport.grpc.mount(node).add_generic_rpc_handlers(handlers)
        peer = await node.connect(node.address, protocol="grpc")
        assert await peer.request("a.B/Echo", b"1", timeout=20) == b"1"

asyncio.run(use_the_shared_pool())
in_child(lambda: asyncio.run(use_the_shared_pool()))

server = ztransport.grpc.sync_server(ThreadPoolExecutor(1), handlers)
port = server.add_insecure_port("127.0.0.1:0")
server.start()
with zt.open_node("127.0.0.1:0", **SETTINGS) as node:
    node.handle_stream("wait", list)
    peer = node.connect(node.address)
    stream = peer.open_stream("wait")
    stream.send(b"")
    things = [stream, node.subscribe("events"), zt.open_group(node, [node.address]), peer]
    things.append(zt.open_cluster(node, sealing="none"))
    in_child(
        *(thing.close for thing in things), node.stop_listening, node.drain, node.close,
        lambda: server.stop(None), lambda: server.stop(1).wait(), server.wait_for_termination,
        lambda: server.add_generic_rpc_handlers(handlers),
    )
    assert node.connect(f"127.0.0.1:{port}", protocol="grpc").request("a.B/Echo", b"1") == b"1"
    for thing in things:
        thing.close()
server.stop(None)

async def main():
    server = ztransport.grpc.server()
    server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with (
        ztransport.open_node("127.0.0.1:0", **SETTINGS) as node,
        ztransport.open_group(node, [node.address]) as group,
    ):
        peer = await node.connect(node.address)
        calls = peer.aclose, group.aclose, node.drain, node.aclose, lambda: server.stop(None)
        for call in (*calls, server.wait_for_termination):
            in_child(lambda: asyncio.run(call()))
    await server.stop(None)

asyncio.run(main())
"""


@pytest.mark.slow
def test_every_stop_close_and_drain_returns_or_raises_in_a_forked_child():
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM]
    subprocess.run(command, timeout=HANG_SECONDS, check=True)
