"""The streams of grpcio's blocking API, without protobuf: the rival of `zt_streams`."""

from __future__ import annotations

import queue
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from comparisons.contenders import blocking
from comparisons.contenders.grpc_aio import OPTIONS, listen
from comparisons.contenders.protocol import (
    DOWNLOAD,
    EVERY_WORK,
    SMALL_BATCH,
    UPLOAD,
    Config,
    Sample,
)

READ_IN_CALLER = ("SingleThreadedUnaryStream", 1)
"""Without this experimental option, grpcio starts a thread for each download."""


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""

    def download(request: bytes, _context: Any) -> Iterator[bytes]:
        for _ in range(SMALL_BATCH):
            yield request

    def upload(requests: Iterator[bytes], _context: Any) -> bytes:
        return b"%d" % len(list(requests))

    def exchange(requests: Iterator[bytes], _context: Any) -> Iterator[bytes]:
        return requests

    methods: dict[str, Any] = {
        "Download": grpc.unary_stream_rpc_method_handler(download),
        "Upload": grpc.stream_unary_rpc_method_handler(upload),
        "Exchange": grpc.stream_stream_rpc_method_handler(exchange),
    }
    server: Any = grpc.server(ThreadPoolExecutor())
    server.add_registered_method_handlers("Bench", methods)
    port = listen(server, config)
    server.start()
    ready(port)
    server.wait_for_termination()


def open_channel(config: Config) -> Any:
    """Return a channel to the configured server."""
    address, options = f"{config.host}:{config.port}", [*OPTIONS, READ_IN_CALLER]
    if config.trust_path is None:
        return grpc.insecure_channel(address, options)
    trust = grpc.ssl_channel_credentials(Path(config.trust_path).read_bytes())
    return grpc.secure_channel(address, trust, options)


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    payload = bytes(EVERY_WORK[config.work].payload_bytes)
    with open_channel(config) as channel:
        return blocking.measure_calls(config, partial(call_of(config.work, channel), payload))


def call_of(work: str, channel: Any) -> Callable[[bytes], object]:
    """Return the call of a workload. Its method is registered, as in a generated stub."""
    if work == DOWNLOAD:
        download = channel.unary_stream("/Bench/Download", _registered_method=True)
        return lambda payload: list(download(payload))
    if work == UPLOAD:
        upload = channel.stream_unary("/Bench/Upload", _registered_method=True)
        return lambda payload: upload(iter([payload] * SMALL_BATCH))
    outbox = queue.SimpleQueue[bytes]()
    start = channel.stream_stream("/Bench/Exchange", _registered_method=True)
    replies = start(iter(outbox.get, None))

    def exchange(payload: bytes) -> object:
        outbox.put(payload)
        return next(replies)

    return exchange
