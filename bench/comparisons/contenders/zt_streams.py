"""Benchmarks the streams of `ztransport.sync`. Like grpcio's, they send each message by itself."""

from __future__ import annotations

from functools import partial

import ztransport.sync as zt
from comparisons.contenders import blocking
from comparisons.contenders.protocol import (
    DOWNLOAD,
    EVERY_WORK,
    EXCHANGE,
    SMALL_BATCH,
    UPLOAD,
    Config,
    Sample,
)


def add_handlers(node: zt.Node) -> None:
    """Serve the three kinds of stream."""

    def download(stream: zt.Stream) -> None:
        payload = stream.payload
        for _ in range(SMALL_BATCH):
            stream.send(payload)

    def upload(stream: zt.Stream) -> None:
        stream.send(b"%d" % len(list(stream)))

    def exchange(stream: zt.Stream) -> None:
        for payload in stream:
            stream.send(payload)

    for handler in (download, upload, exchange):
        node.handle_stream(handler.__name__, handler)


def download(peer: zt.Peer, payload: bytes) -> list[bytes]:
    """Send one request, and read its stream to the end."""
    with peer.open_stream("download", payload) as stream:
        return list(stream)


def upload(peer: zt.Peer, payload: bytes) -> bytes:
    """Send a batch on a new stream, and return the server's count once the stream has ended."""
    with peer.open_stream("upload") as stream:
        for _ in range(SMALL_BATCH):
            stream.send(payload)
        stream.finish()
        (count,) = stream
        return count


def measure(config: Config, peer: zt.Peer) -> Sample:
    """Run the workload in `config`, and return its last measurement."""
    payload = bytes(EVERY_WORK[config.work].payload_bytes)
    if config.work != EXCHANGE:
        call = {DOWNLOAD: download, UPLOAD: upload}[config.work]
        return blocking.measure_calls(config, partial(call, peer, payload))

    def exchange() -> bytes:
        stream.send(payload)
        return next(stream)

    with peer.open_stream("exchange") as stream:
        sample = blocking.measure_calls(config, exchange)
        stream.finish()
    return sample
