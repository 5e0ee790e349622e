"""Benchmarks `ztransport.sync`, with a blocking client and a blocking server."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import ztransport.sync as zt
from comparisons.contenders import blocking, zt_replicas, zt_streams, zt_topics
from comparisons.contenders.frames import Tally
from comparisons.contenders.protocol import (
    BLOCKING_PUBSUB,
    BLOCKING_STREAMS,
    EVERY_WORK,
    WITH_REPLICAS,
    Config,
    Sample,
)
from comparisons.contenders.zt_face import settings
from ztransport_bench.host.processes import port_of


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""
    if config.work in WITH_REPLICAS:
        zt_replicas.serve(config, ready)
        return
    if config.work in BLOCKING_PUBSUB:
        zt_topics.serve(config, ready)
        return
    tally = Tally()
    with zt.open_node(**settings(config, is_server=True)) as node:
        node.handle("echo", lambda message: message.payload)
        node.handle("count", tally.reply)
        zt_streams.add_handlers(node)
        messages = node.subscribe("each")
        ready(port_of(node.address))
        for message in messages:
            tally.take(message.payload)


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    if config.work in WITH_REPLICAS:
        return zt_replicas.drive(config)
    if config.work in BLOCKING_PUBSUB:
        return zt_topics.drive(config)
    work, address = EVERY_WORK[config.work], f"{config.host}:{config.port}"
    with zt.open_node(**settings(config, is_server=False)) as node:
        peer = node.connect(address)
        if config.work in BLOCKING_STREAMS:
            return zt_streams.measure(config, peer)
        if work.callers:
            call = partial(peer.request, "echo", bytes(work.payload_bytes))
            return blocking.measure_calls(config, call)
        count = partial(node.connect(address, pooled=False).request, "count", b"")
        return blocking.measure_one_way(config, partial(peer.send, "each"), count)
