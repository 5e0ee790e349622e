"""Servicers on grpc.aio, on our stand-in, and on a node under Trio; each in a thread."""

import asyncio
import threading
from concurrent.futures import Future
from contextlib import contextmanager

import grpc
import trio

import ztransport as zt
from tests.support.grpc_client import BOTH, TIMEOUT_S

protos, services = grpc.protos_and_services("tests/support/echo.proto")
Note = protos.Note

KINDS = ("grpc.aio", "server", "trio")


@contextmanager
def serving(kind, add, options=(), **arguments):
    """Yield a channel to a server on which ``add(server)`` was called in its loop."""
    started, over = Future(), threading.Event()

    async def on_asyncio():
        make = grpc.aio.server if kind == "grpc.aio" else zt.grpc.server
        server = make(options=options, **arguments)
        add(server)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        started.set_result(f"127.0.0.1:{port}")
        await asyncio.to_thread(over.wait)
        await server.stop(None)

    async def on_trio():
        node = {"cluster": "c", "node_id": "n", "tls": None, "drain_timeout": 0}
        async with zt.open_node("127.0.0.1:0", protocols=BOTH, **node) as node:
            add(zt.grpc.mount(node, **arguments))
            started.set_result(node.address)
            await trio.to_thread.run_sync(over.wait)

    def run():
        try:
            trio.run(on_trio) if kind == "trio" else asyncio.run(on_asyncio())
        except BaseException as error:
            started.set_exception(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        unlimited = [("grpc.max_receive_message_length", -1)]
        with grpc.insecure_channel(started.result(TIMEOUT_S), unlimited) as channel:
            yield channel
    finally:
        over.set()
        thread.join()
