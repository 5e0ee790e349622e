"""Runs a gRPC servicer on grpcio's sync or asyncio server, on ours for each, or under Trio."""

import asyncio
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import grpc
import trio

import ztransport as zt
from tests.support.grpc_client import BOTH, TIMEOUT_S
from tests.support.protos import compiled

protos, services = compiled("tests/support/echo.proto")
Note = protos.Note

SYNC_SERVERS = {"grpc.server": grpc.server, "sync_server": zt.grpc.sync_server}
ASYNC_KINDS = ("grpc.aio", "server", "trio")
KINDS = (*ASYNC_KINDS, *SYNC_SERVERS)


def service(**methods):
    """Build a gRPC service named `t.T` for raw bytes, from RPC handlers or unary functions."""
    return grpc.method_handlers_generic_handler(
        "t.T",
        {
            name: grpc.unary_unary_rpc_method_handler(one) if callable(one) else one
            for name, one in methods.items()
        },
    )


def offering(kind, method, **arguments):
    """Serve one gRPC method as `/t.T/M` on a server of this kind, and yield a channel to it."""
    return serving(kind, lambda to: to.add_generic_rpc_handlers([service(M=method)]), **arguments)


def unary(channel, request=b"", timeout=TIMEOUT_S):
    """Start a unary call of the test method `/t.T/M`, and return its future."""
    return channel.unary_unary("/t.T/M").future(request, timeout=timeout)


@contextmanager
def serving(kind, add, **arguments):
    """Start a server of this kind, set it up with ``add(server)``, and yield a channel to it."""
    run = _blocking if kind in SYNC_SERVERS else _in_a_loop
    unlimited = [("grpc.max_receive_message_length", -1)]
    with (
        run(kind, add, **arguments) as address,
        grpc.insecure_channel(address, unlimited) as channel,
    ):
        yield channel


@contextmanager
def _blocking(kind, add, threads=10, **arguments):
    with ThreadPoolExecutor(threads) as pool:
        server = SYNC_SERVERS[kind](pool, **arguments)
        add(server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.stop(None)


@contextmanager
def _in_a_loop(kind, add, options=(), **arguments):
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
        yield started.result(TIMEOUT_S)
    finally:
        over.set()
        thread.join()
