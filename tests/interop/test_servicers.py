# ruff: noqa: N802 - a servicer's methods have the names of the .proto file.
"""grpc-go's interoperability client and grpcurl call servicers on `ztransport.grpc.server()`."""

import asyncio
import subprocess
from contextlib import asynccontextmanager

import grpc
import pytest
from grpc_reflection.v1alpha import reflection

import ztransport as zt
from tests.support.protos import compiled
from tests.support.tls import LOOPBACK, config
from tests.support.tools import built

protos, services = compiled("tests/interop/peers/interop.proto")

SECONDS = 60
CASES = (
    *("empty_unary", "large_unary", "client_streaming", "server_streaming", "ping_pong"),
    *("empty_stream", "timeout_on_sleeping_server", "cancel_after_begin"),
    *("cancel_after_first_response", "status_code_and_message", "special_status_message"),
    *("custom_metadata", "unimplemented_method", "unimplemented_service", "pick_first_unary"),
    *("rpc_soak", "channel_soak"),
)
"""All interop cases that need neither cloud credentials nor an ORCA load reporter."""

CODES = {code.value[0]: code for code in grpc.StatusCode}


async def echo_metadata(context):
    metadata = context.invocation_metadata()
    if initial := [pair for pair in metadata if pair.key == "x-grpc-test-echo-initial"]:
        await context.send_initial_metadata(initial)
    context.set_trailing_metadata([p for p in metadata if p.key == "x-grpc-test-echo-trailing-bin"])


async def echo_status(request, context):
    if code := request.response_status.code:
        await context.abort(CODES[code], request.response_status.message)


def response(size):
    return protos.Response(payload={"body": bytes(size)}, server_id="one")


class Servicer(services.TestServiceServicer):
    def EmptyCall(self, request, _):
        return request

    async def UnaryCall(self, request, context):
        await echo_metadata(context)
        await echo_status(request, context)
        return response(request.response_size)

    def StreamingOutputCall(self, request, _):
        return (response(one.size) for one in request.response_parameters)

    async def StreamingInputCall(self, requests, _):
        sizes = [len(one.payload.body) async for one in requests]
        if not sizes:
            # In cancel_after_begin, Go's half-close can overtake its own cancellation, and then it
            # takes a correct reply for a failure.
            await asyncio.Event().wait()
        return protos.Total(size=sum(sizes))

    async def FullDuplexCall(self, requests, context):
        await echo_metadata(context)
        async for request in requests:
            await echo_status(request, context)
            for one in request.response_parameters:
                yield response(one.size)


@asynccontextmanager
async def serving(tls=None):
    server = zt.grpc.server()
    services.add_TestServiceServicer_to_server(Servicer(), server)
    reflection.enable_server_reflection(["grpc.testing.TestService"], server)
    address = "127.0.0.1:0"
    port = server.add_secure_port(address, tls) if tls else server.add_insecure_port(address)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


async def run(*command):
    return await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=SECONDS
    )


@pytest.mark.parametrize("is_secure", [False, True], ids=["plaintext", "tls"])
def test_grpc_go_interop_client_passes_its_cases_against_the_ztransport_server(
    is_secure, authority, tmp_path, caplog
):
    client = built("grpc-go-interop") / "client"
    (trust := tmp_path / "ca.pem").write_bytes(authority.certificate_pem)
    tls = config(authority.issue(LOOPBACK), trust=(authority.certificate_pem,))
    secured = ("--use_tls", "--use_test_ca", f"--ca_file={trust}") if is_secure else ()

    async def main():
        async with serving(tls if is_secure else None) as port:
            command = client, *secured, "--server_host=127.0.0.1", f"--server_port={port}"
            command += ("--soak_per_iteration_max_acceptable_latency_ms=20000",)
            command += (f"--soak_overall_timeout_seconds={SECONDS}",)
            return {case: await run(*command, f"--test_case={case}") for case in CASES}

    ends = asyncio.run(main())
    assert {case: end.stderr for case, end in ends.items() if end.returncode} == {}
    assert "failed" not in caplog.text


def test_grpcurl_lists_describes_and_calls_a_service_through_reflection():
    grpcurl = built("grpcurl") / "grpcurl"

    async def main():
        async with serving() as port:
            target = grpcurl, "-plaintext", f"127.0.0.1:{port}"
            listed = await run(*target, "list")
            assert listed.stdout.split() == ["grpc.testing.TestService"], listed
            described = await run(*target, "describe", "grpc.testing.TestService")
            assert "rpc FullDuplexCall ( stream " in described.stdout, described
            called = await run(*target, "grpc.testing.TestService/UnaryCall")
            assert '"one"' in called.stdout, called

    asyncio.run(main())
