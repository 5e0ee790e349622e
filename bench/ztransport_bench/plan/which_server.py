"""Chooses the server of the user's workload: a command, a function, or the built-in one."""

from __future__ import annotations

import dataclasses

from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.placement import BROKERS_MAX
from ztransport_bench.plan import command_option, variants
from ztransport_bench.plan import handler as handlers
from ztransport_bench.plan.settings import Settings, as_list, parse_choice
from ztransport_bench.plan.targets import GRPC
from ztransport_bench.plan.workloads import Workload

SERVERS = {"ztransport": "ztransport.grpc", "grpcio": "grpc.aio"}
NOT_WITH_COMMAND = ("handler", "servicer", "server", "brokers")


def with_server(load: Workload, settings: Settings) -> Workload:
    """Give a load the server that the settings choose. Raises BenchError."""
    if settings.given("command"):
        handler = _parse_command(settings)
    elif settings.given("target"):
        handler = None
    elif load.protocol == GRPC:
        handler = _parse_servicer(settings)
    else:
        handler = _parse_handler(settings, publishes=load.pattern == "publish")
    return dataclasses.replace(
        load,
        handler=handler,
        server=parse_choice("--server", settings.server or "ztransport", [*SERVERS]),
    )


def _parse_command(settings: Settings) -> handlers.Handler:
    if flags := settings.given("hosts", "scheduler"):
        raise BenchError(
            f"--command needs the files of this machine: leave out {flags[0]}, or start the "
            "server yourself and give --target"
        )
    if settings.loop and settings.client is None:
        raise BenchError("--loop chooses the event loop of a function: leave it out for --command")
    return command_option.parse(as_list(settings.command), settings.base)


def parse_brokers(settings: Settings, pattern: str) -> int | None:
    """Parse --brokers, and raise BenchError if another setting conflicts with it."""
    brokers = settings.count("brokers", 1, BROKERS_MAX)
    if brokers in (None, 1):
        return brokers
    if pattern != variants.CLUSTER:
        raise BenchError("--brokers needs --pattern cluster: give that, or leave it out")
    if settings.handler is not None:
        raise BenchError(
            "a --handler cannot dial the other --brokers: give --servicer and its --method"
        )
    if settings.before is not None:
        raise BenchError("--before compares two versions of one broker: leave out --brokers")
    return brokers


def _parse_handler(settings: Settings, *, publishes: bool) -> handlers.Handler | None:
    """Describe the user's handler or servicer for ZT/1; None for the built-in echo."""
    loop = settings.loop
    if loop:
        loop = parse_choice("--loop", loop, handlers.LOOPS)
    if settings.handler is not None and settings.servicer is not None:
        raise BenchError("--servicer registers its own handlers: leave out --handler")
    function = settings.servicer if settings.handler is None else settings.handler
    if function is None:
        if loop and settings.client is None:
            raise BenchError("--loop chooses the event loop of a handler: give --handler too")
        return None
    if publishes:
        if loop not in (None, "trio"):
            raise BenchError(f"--loop {loop}: the broker's queues need Trio; leave it out")
        loop = "trio"
    return handlers.of_setting(
        function, settings.base, loop, *settings.given("handler", "servicer")
    )


def _parse_servicer(settings: Settings) -> handlers.Handler | None:
    """Describe the user's servicer for gRPC; None for the built-in echo."""
    if settings.handler is not None:
        raise BenchError("--handler is for ZT/1: give gRPC a --servicer and its --method")
    if settings.servicer is None:
        if settings.loop:
            raise BenchError("--loop chooses the event loop of a servicer: give --servicer too")
        return None
    loop = parse_choice("--loop", settings.loop or "asyncio", ["asyncio", "uvloop"])
    return handlers.of_setting(settings.servicer, settings.base, loop, "--servicer")
