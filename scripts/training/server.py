"""The server that the load calls, in a process of its own."""

from __future__ import annotations

import contextvars
from typing import Any, Final

import ztransport as zt
from scripts.training.load import Loop
from ztransport.broker import Broker
from ztransport.topics import Topics

PROTOCOLS: Final = ("zt/1", "grpc", "zeebe")
PARTITIONS = 4
TRACE = contextvars.ContextVar[bytes]("trace")


def add_handlers(loop: Loop, node: zt.Node) -> None:
    """Add a handler of every kind. Those with a gRPC method's name serve each protocol."""

    async def returns(message: zt.Message) -> bytes:
        return message.payload

    async def waits(message: zt.Message) -> bytes:
        await loop.sleep(0)
        return message.payload

    async def sleeps(message: zt.Message) -> bytes:
        await loop.sleep(0.0005)
        return message.payload

    async def traced(message: zt.Message) -> bytes:
        TRACE.set(message.payload)
        return message.payload

    def checks(message: zt.Message) -> bytes:
        _ = message.peer.identity, message.peer.node_id, message.deadline, message.subject
        return message.metadata["tenant"]

    def rejects(_: zt.Message) -> bytes:
        raise zt.Rejected(5, "no such order")

    async def sheds(_: zt.Message) -> bytes:
        raise zt.Overloaded

    for handler in (returns, waits, sleeps, traced, checks, rejects, sheds):
        node.handle(f"t.T/{handler.__name__}", handler)
    node.handle("t.T/plain", lambda message: message.payload)
    node.handle("note", lambda message: message.payload and None)


def add_stream_handlers(node: zt.Node) -> None:
    """Add handlers that echo a stream, count its messages, and take its parts."""

    async def rows(stream: zt.Stream) -> None:
        async for row in stream:
            await stream.send(row)

    async def upload(stream: zt.Stream) -> None:
        async for _ in stream.batches():
            pass
        await stream.send(b"")

    async def parts(stream: zt.Stream) -> None:
        while await stream.receive_parts() is not None:
            await stream.send(b"")

    for handler in (rows, upload, parts):
        node.handle_stream(f"t.T/{handler.__name__}", handler)


def add_servicer(node: zt.Node) -> None:
    """Add a servicer of grpcio's API, unless this Python has no grpcio."""

    async def call(request: bytes, _: object) -> bytes:
        return request

    try:
        import grpc

        from ztransport.grpc import mount
    except ImportError:
        node.handle("t.T/typed", lambda message: message.payload)
        return
    method = grpc.unary_unary_rpc_method_handler(call, bytes, bytes)
    mount(node).add_registered_method_handlers("t.T", {"typed": method})


async def serve(loop: Loop, options: dict[str, Any]) -> None:
    """Print the node's address, and serve until each subscription has got an empty message."""
    async with zt.open_node("127.0.0.1:0", protocols=PROTOCOLS, **options) as node:
        add_handlers(loop, node)
        add_stream_handlers(node)
        add_servicer(node)
        if loop.is_trio:
            Broker(node, Topics(None, partitions=PARTITIONS))
        itself = await node.connect(node.address)
        node.handle("t.T/relayed", lambda message: message.forward(itself, "t.T/plain"))
        events, batches = node.subscribe("events"), node.subscribe("batches")

        async def read_events() -> None:
            async for event in events:
                if not event.payload:
                    return

        async def read_batches() -> None:
            async for batch in batches.payloads():
                if not batch[-1]:
                    return

        print(node.address, flush=True)
        await loop.together([read_events, read_batches])
