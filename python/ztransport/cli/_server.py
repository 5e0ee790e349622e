"""The settings and the run loop that `broker`, `gateway` and `edge` share."""

from __future__ import annotations

import gc
import logging
import signal
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final

import trio

from ztransport import serving
from ztransport._base.log import PAUSED
from ztransport.cli._node import node_arguments
from ztransport.cli._service import Service
from ztransport.cli._settings import Setting, under
from ztransport.cli._unused_tls import check_unused_tls
from ztransport.cli._values import ADDRESS, ADVERTISED, COUNT, FLAG, HOST_AND_PORT, SECONDS
from ztransport.config import DRAIN_TIMEOUT_SECONDS

if TYPE_CHECKING:
    import ztransport as zt
    from ztransport.cli._settings import Settings

GC_THRESHOLD: Final = 20_000
"""Allocations between garbage collections. Python's default is so low that a few dozen calls in
flight would trigger one.
"""

SERVER: Final = under(
    "Server",
    Setting("listen", ADDRESS, "Address to listen on; port 0 picks a free one.", "127.0.0.1:0"),
    Setting(
        "advertise",
        ADVERTISED,
        "Address at which peers should connect to this server; by default the address of --listen.",
    ),
    Setting(
        "metrics",
        HOST_AND_PORT,
        "Serve Prometheus metrics and the health checks /livez and /readyz at this address, over "
        "HTTP.",
    ),
    Setting(
        "drain_timeout",
        SECONDS,
        "How long a shutdown waits for running calls to finish.",
        DRAIN_TIMEOUT_SECONDS,
    ),
    Setting("end_with_stdin", FLAG, "Shut down when standard input is closed.", False),
)

BROKERS: Final = under(
    "Brokers",
    Setting("broker", ADDRESS, "Address of a broker.", many=True, required=True, field="brokers"),
    Setting(
        "partitions",
        COUNT,
        "Number of partitions of each topic. It must be the same as at the brokers.",
        1,
    ),
)


_logger = logging.getLogger("ztransport")


def server_arguments(settings: Settings) -> dict[str, Any]:
    """Return the keyword arguments that `open_broker`, `open_gateway` and `open_edge` share."""
    own = {name: settings[name] for name in ("advertise", "drain_timeout")}
    if settings.given.get("workers", 1) > 1:
        own["reuse_port"] = True
    arguments = node_arguments(settings)
    check_unused_tls(settings)
    return {"address": settings["listen"], **own, **arguments}


async def serve(settings: Settings, service: zt.Node | Service, **more: object) -> None:
    """Print the addresses as a line of JSON, and wait for the signal to shut down."""
    service = service if isinstance(service, Service) else Service(service)
    service.nodes[0]._log.blocked_text = PAUSED
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    line = {"address": service.nodes[0].address, **more}
    with ExitStack() as stack:
        if address := settings["metrics"]:
            from ztransport.cli._monitoring import monitoring

            line["metrics"] = stack.enter_context(monitoring(address, service))
        if settings.worker is not None:
            _outlast_signals()
        async with serving.tasks() as tasks:
            await tasks.start(_reload_at_sighup, service)
            await serving._ended(line, service.on_announced, with_stdin=settings["end_with_stdin"])
            tasks.cancel_scope.cancel()


def _outlast_signals() -> None:
    """Keep a worker's drain running if a signal arrives after the supervisor has stopped it.

    Service managers signal each process in turn. A second signal to the supervisor kills the
    workers.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)


async def _reload_at_sighup(service: Service, *, task_status: trio.TaskStatus[None]) -> None:
    with trio.open_signal_receiver(signal.SIGHUP) as signals:
        task_status.started()
        async for _ in signals:
            await service.reload()
            _logger.warning("SIGHUP: files were read again; other settings need a restart")
