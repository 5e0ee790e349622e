"""grpcio handlers run on ztransport's server, and a node's own handlers answer gRPC."""

import asyncio

import grpc

import ztransport as zt
import ztransport.grpc
from ztransport.grpc import Status


async def book(request, context):
    if request == b"full":
        await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "no seat", (("retry-after", "60"),))
    assert 0 < context.time_remaining() <= 61
    await context.send_initial_metadata((("hall", "2"),))
    context.set_trailing_metadata((("price-bin", b"\x00\x09"),))
    return request + b" for " + dict(context.invocation_metadata())["guest"].encode()


async def chat(requests, context):
    async for request in requests:
        yield request[::-1]


async def failure(call):
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error
    raise AssertionError("the call has not failed")


async def servicer():
    methods = {
        "Book": grpc.unary_unary_rpc_method_handler(book),
        "Chat": grpc.stream_stream_rpc_method_handler(chat),
    }
    server = ztransport.grpc.server()
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("cinema.Seats", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        seat = channel.unary_unary("/cinema.Seats/Book")
        call = seat(
            b"row 3", metadata=(("guest", "one"),), timeout=60, compression=grpc.Compression.Gzip
        )
        assert await call == b"row 3 for one"
        assert (await call.initial_metadata())["hall"] == "2"
        assert (await call.trailing_metadata())["price-bin"] == b"\x00\x09"
        error = await failure(seat(b"full"))
        assert (error.code(), error.details()) == (grpc.StatusCode.RESOURCE_EXHAUSTED, "no seat")
        assert error.trailing_metadata()["retry-after"] == "60"
        replies = channel.stream_stream("/cinema.Seats/Chat")(iter([b"ab", b"cd"]))
        assert [reply async for reply in replies] == [b"ba", b"dc"]
        assert (
            await failure(channel.unary_unary("/cinema.Seats/Other")(b""))
        ).code().name == "UNIMPLEMENTED"
    await server.stop(grace=5)


async def own_handlers():
    def refuse(message):
        raise zt.Rejected(Status.NOT_FOUND, "no film")

    async with (
        zt.open_node(
            "127.0.0.1:0", cluster="c", node_id="n", tls=None, protocols=("zt/1", "grpc")
        ) as node,
        grpc.aio.insecure_channel(node.address) as channel,
    ):
        node.handle("cinema.Films/Find", refuse)
        node.handle_stream("cinema.Films/List", lambda stream: stream.send_many([b"one", b"two"]))
        error = await failure(channel.unary_unary("/cinema.Films/Find")(b""))
        assert (error.code(), error.details()) == (grpc.StatusCode.NOT_FOUND, "no film")
        assert [film async for film in channel.unary_stream("/cinema.Films/List")(b"")] == [
            b"one",
            b"two",
        ]
        health = channel.unary_unary("/grpc.health.v1.Health/Check")
        assert await health(b"") == b"\x08\x01"  # SERVING
        node.set_health(False)
        assert await health(b"") == b"\x08\x02"
        assert node.statistics().grpc_calls["cinema.Films/Find"].statuses == {"NOT_FOUND": 1}


asyncio.run(servicer())
asyncio.run(own_handlers())
