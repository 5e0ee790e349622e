"""The gRPC server process of a variant, on ztransport.grpc or grpc.aio.

It has an async echo servicer, or those that the user's function adds. It prints its address as a
line of JSON and serves until it is killed. With `--check` it calls the user's method a few times
instead, and prints how long a call occupies the server.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import pickle
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc

import ztransport as zt
import ztransport.grpc
from ztransport_bench.host import opened_files
from ztransport_bench.host.errors import BenchError
from ztransport_bench.servers import mistakes, profiled_server, servicer_host, start_up, user_code

if TYPE_CHECKING:
    from ztransport_bench.servers.node_server import Job

__all__ = ["main"]

HANDSHAKES_MAX = 8_192
"""The handshake limit is raised, because one load generator simulates many clients."""


async def _echo(request: bytes, _: object) -> bytes:
    return request


def _create_server(options: argparse.Namespace) -> Any:
    if options.server == "grpcio":
        return grpc.aio.server(options=[("grpc.so_reuseport", 0)])
    limits = zt.Limits(handshakes_max=HANDSHAKES_MAX, handshakes_per_source_max=HANDSHAKES_MAX)
    # Like grpc.aio, it sends the text of an exception, which the trial shows to its author.
    return ztransport.grpc.server(
        options=[("grpc.so_reuseport", 0)], limits=limits, expose_errors=True
    )


def _add_echo(server: Any, name: str) -> None:
    service, method = name.split("/")
    methods: Any = {method: grpc.unary_unary_rpc_method_handler(_echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, methods)])


async def _start(server: Any, options: argparse.Namespace) -> str:
    """Start the server, and return its address."""
    if options.plaintext:
        port = server.add_insecure_port(options.listen)
    else:
        port = server.add_secure_port(options.listen, _credentials(options))
    await server.start()
    return f"{options.listen.rpartition(':')[0]}:{port}"


def _credentials(options: argparse.Namespace) -> Any:
    is_mutual = options.client_auth == "required"
    # grpcio has no setting for the cipher suite or group, but the load generator offers only one.
    if options.server == "grpcio":
        pair = options.private_key.read_bytes(), options.certificate_chain.read_bytes()
        trust = options.trust.read_bytes() if is_mutual else None
        return grpc.ssl_server_credentials([pair], trust, is_mutual)
    return zt.TLSConfig(
        certificate_chain_path=options.certificate_chain,
        private_key_path=options.private_key,
        trust=(options.trust,),
        client_auth=options.client_auth,
        cipher_suites=(options.cipher_suite,),
        groups=(options.group,),
    )


async def _try_method(job: Job, address: str) -> dict[str, object]:
    """Call the user's method a few times; return its least times, or why all calls failed."""
    from ztransport_bench.record import statuses
    from ztransport_bench.servers import refusals, start_up
    from ztransport_bench.servers.node_server import CHECK_CALLS, TIMEOUT_S

    cpu_s = math.inf
    seconds = math.inf
    failures = []
    # gRPC takes bytes only for the keys that end in "-bin".
    metadata = [
        (key, value if key.endswith("-bin") else value.decode())
        for key, value in job.metadata.items()
    ]
    async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        call: Any = channel.unary_unary(f"/{job.method}")
        for sample in itertools.islice(itertools.cycle(job.samples), CHECK_CALLS):
            begun = start_up.quiet_clock()
            cpu_begun = time.process_time()
            try:
                await call(sample, metadata=metadata, timeout=TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                if error.code().name in statuses.FAILURES:
                    failures.append((error.code().name, error.details() or ""))
            cpu_s = min(cpu_s, time.process_time() - cpu_begun)
            seconds = min(seconds, start_up.quiet_clock() - begun)
    # A unique key lets only the first call through.
    duplicates = sum(bool(mistakes.DUPLICATE.search(text)) for _, text in failures)
    if len(failures) == CHECK_CALLS or duplicates == CHECK_CALLS - 1:
        status, details = failures[0]
        cause = refusals.of_call(str(job.method), status, details)
        return {"error": f"{job.handler.title}: {cause}"}
    timing = {"busy_s": cpu_s, "waits_s": max(0.0, seconds - cpu_s)}
    return {**user_code.facts(with_modules=job.is_paired), **timing}


async def _serve_or_report(
    options: argparse.Namespace, job: Job | None, reply: Callable[..., None]
) -> None:
    try:
        await _serve(options, job, reply)
    except servicer_host.WrongServer as error:
        reply({"error": str(error), "is_wrong_protocol": True})
    except (Exception, SystemExit) as error:
        name = job.handler.title if job else "it"
        failure = f"{name} failed: {user_code.described(error).rstrip()}"
        if job and not options.check:  # Once the server listens, nobody reads its replies.
            from ztransport_bench.servers.node_server import Failures, failure_file

            Failures(failure_file(options.job)).save(user_code.of_servicer(error))
        reply({"error": str(error) if isinstance(error, BenchError) else failure})


async def _serve(options: argparse.Namespace, job: Job | None, reply: Callable[..., None]) -> None:
    if job is None:
        server = _create_server(options)
        _add_echo(server, options.echo)
        reply({"address": await _start(server, options)})
        await server.wait_for_termination()
        return

    async def ready() -> None:
        start_s = start_up.quiet_clock() - begun
        address = await _start(server, options)
        if options.check:
            report = await _try_method(job, address)
            reply({**report, "start_s": start_s})
        else:
            reply({"address": address})

    def report_hang(text: str) -> None:
        reply({"error": f"{job.handler.title} failed: {text}"})

    begun = start_up.quiet_clock()
    with start_up.Watchdog(job.start_s_max, report_hang) as watchdog:
        register = job.handler.load()
    server = _create_server(options)
    await servicer_host.host(register, server, watchdog, ready, reply)


def main() -> None:
    """Run the server, or with `--check` test the user's servicer."""
    parser = argparse.ArgumentParser("grpc_server", description=__doc__)
    parser.add_argument("--listen", default="127.0.0.1:0")
    for flag in ("--check", "--plaintext"):
        parser.add_argument(flag, action="store_true")
    for flag in ("--job", "--certificate-chain", "--private-key", "--trust"):
        parser.add_argument(flag, type=Path)
    for flag in ("--server", "--echo", "--cipher-suite", "--group"):
        parser.add_argument(flag)
    parser.add_argument("--client-auth", default="none")
    options = parser.parse_args()
    job: Job | None = None
    if options.job:
        job = pickle.loads(options.job.read_bytes())
    if options.check and job and job.is_paired:
        opened_files.watch()
    run: Callable[..., None] = asyncio.run
    if job and job.handler.loop == "uvloop":
        import uvloop

        run = uvloop.run
    reply = user_code.answering()
    if job:
        reply = profiled_server.accept_commands_after(reply, options.job, job.handler.module)
    run(_serve_or_report(options, job, reply))


if __name__ == "__main__":
    main()
