"""grpc.aio on uvloop, without protobuf: unary calls, and a client stream for one-way messages."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import uvloop

from comparisons.contenders import awaiting
from comparisons.contenders.frames import Tally
from comparisons.contenders.protocol import EVERY_WORK, Config, Sample, measure_sends

OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""
    uvloop.run(_serve(config, ready))


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    return uvloop.run(_drive(config))


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    tally = Tally()

    async def echo(request: bytes, _: Any) -> bytes:
        return request

    async def count(request: bytes, _: Any) -> bytes:
        return tally.reply(request)

    async def each(requests: AsyncIterator[bytes], _: Any) -> bytes:
        async for request in requests:
            tally.take(request)
        return b""

    methods: dict[str, Any] = {
        "Echo": grpc.unary_unary_rpc_method_handler(echo),
        "Count": grpc.unary_unary_rpc_method_handler(count),
        "Each": grpc.stream_unary_rpc_method_handler(each),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Bench", methods)])
    port = listen(server, config)
    await server.start()
    ready(port)
    await server.wait_for_termination()


def listen(server: Any, config: Config) -> int:
    """Give a server of grpcio a free port, and return it."""
    if config.key_path is None or config.chain_path is None:
        port: int = server.add_insecure_port(f"{config.host}:0")
    else:
        pair = (Path(config.key_path).read_bytes(), Path(config.chain_path).read_bytes())
        port = server.add_secure_port(f"{config.host}:0", grpc.ssl_server_credentials([pair]))
    return port


def _channel(config: Config) -> Any:
    address = f"{config.host}:{config.port}"
    if config.trust_path is None:
        return grpc.aio.insecure_channel(address, OPTIONS)
    trust = grpc.ssl_channel_credentials(Path(config.trust_path).read_bytes())
    return grpc.aio.secure_channel(address, trust, OPTIONS)


async def _drive(config: Config) -> Sample:
    async with _channel(config) as channel, _channel(config) as second:
        if EVERY_WORK[config.work].callers:
            return await awaiting.measure_calls(config, channel.unary_unary("/Bench/Echo"))
        stream = channel.stream_unary("/Bench/Each")()
        count = partial(second.unary_unary("/Bench/Count"), b"")
        sample = await measure_sends(config, stream.write, count)
        await stream.done_writing()
        await stream
        return sample
