"""What `broker`, `gateway` and `edge` share."""

from __future__ import annotations

import gc
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import ztransport as zt
from ztransport import serving
from ztransport.cli._node import node_arguments
from ztransport.cli._settings import Setting
from ztransport.cli._values import ADDRESS, ADVERTISED, COUNT, FLAG, HOST_AND_PORT, SECONDS
from ztransport.config import DRAIN_TIMEOUT_SECONDS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport.cli._settings import Settings

GC_THRESHOLD: Final = 20_000
"""New objects that start a garbage collection. A few dozen calls in flight exceed Python's own."""

SERVER: Final = (
    Setting("listen", ADDRESS, "Address to listen on; port 0 picks a free one.", "127.0.0.1:0"),
    Setting("advertise", ADVERTISED, "Address that others should dial, if not that of --listen."),
    Setting("metrics", HOST_AND_PORT, "Serve Prometheus metrics here, over plain HTTP."),
    Setting(
        "drain_timeout",
        SECONDS,
        "Time for running calls to finish at shutdown.",
        DRAIN_TIMEOUT_SECONDS,
    ),
    Setting("end_with_stdin", FLAG, "Shut down when standard input is closed.", False),
)

BROKERS: Final = (
    Setting("broker", ADDRESS, "Address of a broker.", many=True, required=True, field="brokers"),
    Setting("partitions", COUNT, "Number of partitions that the brokers have.", 1),
)


def server_arguments(settings: Settings) -> dict[str, Any]:
    """Return the keyword arguments that `open_broker`, `open_gateway` and `open_edge` share."""
    own = {name: settings[name] for name in ("advertise", "drain_timeout")}
    if settings.given.get("workers", 1) > 1:
        own["reuse_port"] = True
    return {"address": settings["listen"], **own, **node_arguments(settings)}


async def serve(settings: Settings, node: zt.Node, **more: object) -> None:
    """Print the addresses as a line of JSON, and wait for the signal to shut down."""
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    with _metrics(settings["metrics"], node) as metrics:
        await serving.ended(node.address, with_stdin=settings["end_with_stdin"], **more, **metrics)


@contextmanager
def _metrics(address: tuple[str, int] | None, node: zt.Node) -> Iterator[dict[str, str]]:
    if address is None:
        yield {}
        return
    from prometheus_client import CollectorRegistry, start_http_server

    from ztransport.metrics import Collector

    host, port = address
    registry = CollectorRegistry()
    registry.register(Collector(node))
    try:
        server, _ = start_http_server(port, host, registry)
    except OSError as error:
        text = f"--metrics {host}:{port}: {error.strerror}: choose another address"
        raise zt.ConfigurationError(text) from None
    try:
        yield {"metrics": f"{f'[{host}]' if ':' in host else host}:{server.server_port}"}
    finally:
        server.shutdown()
        server.server_close()
