"""Builds the user's own workload from the settings: which load, and which server."""

from __future__ import annotations

from collections.abc import Sequence

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan import which_load, which_server
from ztransport_bench.plan.settings import Settings, as_list
from ztransport_bench.plan.targets import Target
from ztransport_bench.plan.workloads import Workload

OF_A_WORKLOAD = (
    "size",
    "payload",
    "connections",
    "requests_per_connection",
    "in_flight",
    "pattern",
    "handler",
    "loop",
    "metadata",
    "servicer",
    "command",
    "client",
    "method",
    "descriptor_set",
    "server",
    "target",
    "sizes",
    "brokers",
)
"""The settings that describe a workload of the user's own, in place of the presets."""


def custom_workload(settings: Settings, endpoints: Sequence[Target]) -> Workload | None:
    """Build the user's own workload; None if the settings describe none or name a preset."""
    given = settings.given(*OF_A_WORKLOAD)
    if settings.names("workload"):
        if given:
            raise BenchError(f"{given[0]} cannot be combined with --workload, which names a preset")
        return None
    if not given and not as_list(settings.rate):
        return None
    if settings.given("command") and (flags := settings.given(*which_server.NOT_WITH_COMMAND)):
        raise BenchError(f"--command starts the whole server: leave out {flags[0]}")
    pattern = which_load.choose_pattern(settings, endpoints)
    brokers = which_server.parse_brokers(settings, pattern)
    load = which_load.parse_load(settings, endpoints, pattern, brokers)
    return which_server.with_server(load, settings)
