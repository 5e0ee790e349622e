"""gRPC's interoperability cases, with a node as the client of grpc-go's server.

They are all that need no cloud credentials, ORCA load reports or compressed requests. Each runs
through a peer and through a group, on every event loop.
"""

from contextlib import asynccontextmanager

import pytest

import ztransport as zt
from tests.stress.edge_upstream.stage import Stage
from tests.support.backends import every_backend, open_node
from tests.support.protos import compiled
from ztransport.grpc import Status

pytestmark = pytest.mark.slow

protos, _ = compiled("tests/interop/peers/interop.proto")

UNARY, DUPLEX = "grpc.testing.TestService/UnaryCall", "grpc.testing.TestService/FullDuplexCall"
SENT, RECEIVED = (27_182, 8, 1_828, 45_904), (31_415, 9, 2_653, 58_979)
LARGE_SENT, LARGE_RECEIVED = 271_828, 314_159
LARGE = protos.SimpleRequest(
    response_size=LARGE_RECEIVED, payload={"body": bytes(LARGE_SENT)}
).SerializeToString()


def stream_request(sent, *sizes, **fields):
    parameters = [{"size": size} for size in sizes]
    request = protos.StreamRequest(
        payload={"body": bytes(sent)}, response_parameters=parameters, **fields
    )
    return request.SerializeToString()


def body(reply):
    return protos.Response.FromString(reply).payload.body


async def bodies(stream):
    stream.finish()
    return [body(reply) async for reply in stream]


async def status_of(call):
    with pytest.raises(zt.Rejected) as raised:
        await call
    return raised.value.code, raised.value.text


async def empty_unary(caller):
    assert await caller.request("grpc.testing.TestService/EmptyCall", b"") == b""


async def large_unary(caller):
    assert body(await caller.request(UNARY, LARGE)) == bytes(LARGE_RECEIVED)


async def client_streaming(caller):
    async with caller.open_stream("grpc.testing.TestService/StreamingInputCall") as stream:
        for size in SENT:
            await stream.send(protos.Response(payload={"body": bytes(size)}).SerializeToString())
        stream.finish()
        assert [protos.Total.FromString(reply).size async for reply in stream] == [74_922]


async def server_streaming(caller):
    method = "grpc.testing.TestService/StreamingOutputCall"
    async with caller.open_stream(method, stream_request(0, *RECEIVED)) as stream:
        assert await bodies(stream) == [bytes(size) for size in RECEIVED]


async def ping_pong(caller):
    async with caller.open_stream(DUPLEX) as stream:
        for sent, size in zip(SENT, RECEIVED, strict=True):
            await stream.send(stream_request(sent, size))
            assert body(await anext(stream)) == bytes(size)
        assert await bodies(stream) == []


async def empty_stream(caller):
    async with caller.open_stream(DUPLEX) as stream:
        assert await bodies(stream) == []


async def custom_metadata(caller):
    headers = (("x-grpc-test-echo-initial", b"test_initial_metadata_value"),)
    trailers = (("x-grpc-test-echo-trailing-bin", b"\xab\xab\xab"),)
    reply = await caller.request(UNARY, LARGE, metadata=headers + trailers)
    assert (reply.headers, reply.trailers) == (headers, trailers)
    request = stream_request(LARGE_SENT, LARGE_RECEIVED)
    async with caller.open_stream(DUPLEX, request, metadata=headers + trailers) as stream:
        assert await bodies(stream) == [bytes(LARGE_RECEIVED)]
        assert (stream.headers, stream.trailers) == (headers, trailers)


async def status_code_and_message(caller, text="test status message"):
    status = {"code": Status.UNKNOWN, "message": text}
    request = protos.SimpleRequest(response_status=status).SerializeToString()
    assert await status_of(caller.request(UNARY, request)) == (Status.UNKNOWN, text)
    async with caller.open_stream(DUPLEX, stream_request(0, response_status=status)) as stream:
        assert await status_of(bodies(stream)) == (Status.UNKNOWN, text)


async def special_status_message(caller):
    text = "\t\ntest with whitespace\r\nand Unicode BMP \u263a and non-BMP \U0001f608\t\n"
    await status_code_and_message(caller, text)


async def unimplemented_method(caller, service="TestService"):
    code, _ = await status_of(caller.request(f"grpc.testing.{service}/UnimplementedCall", b""))
    assert code == Status.UNIMPLEMENTED


async def unimplemented_service(caller):
    await unimplemented_method(caller, "UnimplementedService")


async def cancel_after_begin(caller):
    stream = await caller.open_stream("grpc.testing.TestService/StreamingInputCall")
    stream.close()
    with pytest.raises(zt.Closed):
        await anext(stream)


async def cancel_after_first_response(caller):
    stream = await caller.open_stream(DUPLEX, stream_request(SENT[0], RECEIVED[0]))
    assert body(await anext(stream)) == bytes(RECEIVED[0])
    stream.close()
    with pytest.raises(zt.Closed):
        await anext(stream)


async def timeout_on_sleeping_server(caller):
    with pytest.raises(zt.DeadlineExceeded):
        async with caller.open_stream(DUPLEX, stream_request(SENT[0]), timeout=0.001) as stream:
            await anext(stream)


async def rpc_soak(caller):
    for _ in range(10):
        await large_unary(caller)


CASES = (
    *(empty_unary, large_unary, client_streaming, server_streaming, ping_pong, empty_stream),
    *(custom_metadata, status_code_and_message, special_status_message, unimplemented_method),
    *(unimplemented_service, cancel_after_begin, cancel_after_first_response),
    *(timeout_on_sleeping_server, rpc_soak),
)

every_caller = pytest.mark.parametrize("kind", ["peer", "group"])


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with Stage(tmp_path_factory.mktemp("grpc-go")) as stage:
        yield stage.grpc_go()


@asynccontextmanager
async def opened(backend, kind, address):
    async with open_node(backend, None) as node:
        if kind == "group":
            yield await zt.open_group(node, [address], protocol="grpc")
        else:
            yield await node.connect(address, protocol="grpc")


@every_backend
@every_caller
@pytest.mark.parametrize("case", CASES)
async def test_each_interop_case_passes_and_leaves_the_connection_usable(
    backend, kind, case, address
):
    async with opened(backend, kind, address) as caller:
        await case(caller)
        await empty_unary(caller)


@every_backend
@every_caller
async def test_channel_soak_passes_with_a_new_connection_per_call(backend, kind, address):
    for _ in range(10):
        async with opened(backend, kind, address) as caller:
            await large_unary(caller)
