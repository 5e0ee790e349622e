"""Builds the user's own workload from the settings: its pattern, messages and functions."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.placement import BROKERS_MAX
from ztransport_bench.plan import handler as handlers
from ztransport_bench.plan import (
    messages,
    payloads,
    quantities,
    variants,
)
from ztransport_bench.plan.handler import TIMESTAMP_BYTES
from ztransport_bench.plan.payloads import SIZE_MAX, Bodies
from ztransport_bench.plan.quantities import shown_size
from ztransport_bench.plan.settings import Number, Settings, as_list, parse_choice
from ztransport_bench.plan.targets import GRPC, Target
from ztransport_bench.plan.workloads import CUSTOM, Workload

PATTERNS = {
    "request": "request/reply",
    "publish": "publish",
    "gateway": "gateway",
    "cluster": "cluster",
    "cluster-publish": "cluster, publish to delivery",
    "connect": "new connection and one request",
    "grpc": "gRPC",
}
THROUGH_GATEWAY = {"gateway": "request", "cluster": "cluster", "cluster-publish": "publish"}
"""The `Workload.pattern` of each `--pattern` that has a gateway."""
SERVERS = {"ztransport": "ztransport.grpc", "grpcio": "grpc.aio"}
SIZE = 128
"""The default size of a message, in bytes."""
CONNECTIONS_MAX = 9_000
IN_FLIGHT_MAX = 65_536
CLUSTER_CLIENTS = 64
IN_FLIGHT = {**dict.fromkeys(PATTERNS, 64), "publish": 256, "connect": 16}
"""By messaging pattern, the messages in flight at which the search for peak throughput starts.
Large messages or a slow handler lower it.
"""
OF_A_WORKLOAD = (
    "size",
    "payload",
    "connections",
    "in_flight",
    "pattern",
    "handler",
    "loop",
    "metadata",
    "servicer",
    "client",
    "method",
    "descriptor_set",
    "server",
    "target",
    "sizes",
    "brokers",
)
"""The settings that describe a workload of the user's own, in place of the presets."""
CLIENT_PATTERNS = ("request", "gateway", "cluster")
CLIENT_IN_FLIGHT = 16


def custom_workload(settings: Settings, endpoints: Sequence[Target]) -> Workload | None:
    """Build the user's own workload; None if the settings describe none or name a preset."""
    given = settings.given(*OF_A_WORKLOAD)
    if settings.names("workload"):
        if given:
            raise BenchError(f"{given[0]} cannot be combined with --workload, which names a preset")
        return None
    if not given and not as_list(settings.rate):
        return None
    if settings.client is not None:
        return _client_workload(settings, settings.client, endpoints)
    pattern = _choose_pattern(settings, endpoints)
    brokers = _parse_brokers(settings, pattern)
    method, payload = _method_and_payload(settings, pattern, endpoints)
    traffic = THROUGH_GATEWAY.get(pattern, pattern)
    size = _message_size(settings.size, payload, traffic)
    connections, in_flight = _parse_concurrency(settings, pattern)
    publishes = traffic == "publish"
    return Workload(
        name=CUSTOM,
        title=f"{_describe_call(pattern, method, brokers)}, {_describe_payload(size, payload)}",
        pattern=cast("Any", traffic),
        via="gateway" if pattern in THROUGH_GATEWAY else "broker",
        payload_bytes=size,
        payload=None if isinstance(payload, Bodies) else payload,
        bodies=payload if isinstance(payload, Bodies) else None,
        metadata=_parse_metadata(settings, pattern),
        connections=1 if publishes else connections,
        publishers=connections if publishes else 1,
        subscribers=int(publishes),
        window=math.ceil((in_flight or IN_FLIGHT[pattern]) / connections),
        # Offer new connections at a low share of plaintext's peak throughput: with TLS at two
        # proxies, each costs ten times as much.
        rate_share=0.04 if pattern == "connect" else 0.3,
        window_is_fixed=in_flight is not None,
        handler=_parse_servicer(settings)
        if pattern == GRPC
        else _parse_handler(settings, publishes=publishes),
        method=method,
        server=parse_choice("--server", settings.server or "ztransport", [*SERVERS]),
        brokers=brokers,
    )


def _client_workload(
    settings: Settings, given: str | Callable[..., Any], endpoints: Sequence[Target]
) -> Workload:
    """Build the workload of --client, which chooses its own messages and connections."""
    pattern = _choose_pattern(settings, endpoints)
    if not (endpoints or settings.servicer):
        raise BenchError("--client needs your server: give --servicer or --target")
    if not endpoints and pattern not in CLIENT_PATTERNS:
        raise BenchError(
            f"--client makes its own calls, and not those of --pattern {pattern}: choose among "
            f"{', '.join(CLIENT_PATTERNS)}"
        )
    for target in endpoints:
        if target.metadata or target.metadata_files or target.token_file:
            raise BenchError(
                f"{target.title}: --client makes its own calls, so send tokens and metadata there"
            )
    brokers = _parse_brokers(settings, pattern)
    loop = parse_choice("--loop", settings.loop, handlers.LOOPS) if settings.loop else None
    client = _describe_function(given, settings.client_base, loop, "--client")
    in_flight = settings.count("in_flight", 1, IN_FLIGHT_MAX)
    size = _message_size(settings.size, None, pattern)
    title = _describe_call(pattern, f"calls of {client.name}", brokers)
    if settings.size is not None:
        client = dataclasses.replace(client, needs_size=True)
        title += f", {shown_size(size)}"
    return Workload(
        name=CUSTOM,
        title=title,
        pattern=cast("Any", THROUGH_GATEWAY.get(pattern, pattern)),
        via="gateway" if pattern in THROUGH_GATEWAY else "broker",
        payload_bytes=size,
        window=in_flight or CLIENT_IN_FLIGHT,
        window_is_fixed=in_flight is not None,
        handler=None if endpoints else _parse_handler(settings, publishes=False),
        client=client,
        method=handlers.PROBE,  # The trial of the servicer calls only the built-in echo.
        brokers=brokers,
    )


def _parse_concurrency(settings: Settings, pattern: str) -> tuple[int, int | None]:
    """Return the connections, and the messages in flight on all of them if the user fixes those."""
    connections = settings.count("connections", 1, CONNECTIONS_MAX) or 1
    in_flight = settings.count("in_flight", connections, IN_FLIGHT_MAX)
    if pattern.startswith(variants.CLUSTER) and settings.connections is None:
        # Each connection has the same number in flight, so the connections must divide the total.
        connections = math.gcd(CLUSTER_CLIENTS, in_flight or CLUSTER_CLIENTS)
    if pattern == "connect" and settings.connections is not None and in_flight is None:
        in_flight = connections  # In this pattern, a connection carries one request.
    return connections, in_flight


def _parse_brokers(settings: Settings, pattern: str) -> int | None:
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


def _choose_pattern(settings: Settings, endpoints: Sequence[Target]) -> str:
    """Return the messaging pattern: `--pattern`, or the one that the other settings imply."""
    pattern = settings.pattern
    if pattern:
        pattern = parse_choice("--pattern", pattern, [*PATTERNS])
    if endpoints:
        if pattern not in (None, "request", GRPC):
            raise BenchError(f"--pattern {pattern}: a target gets requests; leave it out")
        return GRPC if any(target.protocol == GRPC for target in endpoints) else "request"
    grpc_flags = settings.given("server", "descriptor_set")
    if grpc_flags and pattern not in (None, GRPC):
        flag = f"with {grpc_flags[0]}, --servicer" if settings.servicer else grpc_flags[0]
        raise BenchError(f"{flag} is for gRPC, not for --pattern {pattern}: leave one out")
    if pattern:
        return pattern
    return GRPC if implies_grpc(settings) else "request"


def implies_grpc(settings: Settings) -> bool:
    """Guess the protocol without `--pattern`. The trial of a servicer corrects a wrong guess.

    A gRPC method may be written with dots, like a subject, but by convention it has capitals.
    """
    if settings.given("server", "descriptor_set"):
        return True
    method = str(settings.method or "").strip()
    if not messages.METHOD.fullmatch(method) or settings.loop == "trio":
        return False
    return "/" in method or not method.islower() or variants.EDGE in settings.names("variant")


def _method_and_payload(
    settings: Settings, pattern: str, endpoints: Sequence[Target]
) -> tuple[str | None, bytes | Bodies | None]:
    """Return the method or subject to call (None for the built-in echo), and the payload."""
    payload = payloads.payload(settings.payload)
    grpc_targets = [target.title for target in endpoints if target.protocol == GRPC]
    if settings.method is None:
        needing_method = grpc_targets + settings.given("servicer", "descriptor_set")
        if needing_method:
            subject = "" if pattern == GRPC else "SUBJECT, or for gRPC "
            raise BenchError(f"{needing_method[0]} needs --method {subject}package.Service/Method")
        return None, payload
    if not endpoints and not settings.given("servicer"):
        raise BenchError("--method names a call of --servicer or --target: give one of them")
    method = str(settings.method)
    if pattern == GRPC:
        method = messages.method(method)
    if settings.descriptor_set is not None:
        try:
            payload = _encode_as_protobuf(settings, payload, method)
        except BenchError as error:
            callee = endpoints[0].title if endpoints else "--servicer"
            raise BenchError(f"{callee}: {error}") from None
    if pattern == GRPC and payload is None and settings.size is None:
        # Random bytes are not a valid protobuf message, but an empty payload is.
        payload = b""
    return method, payload


def _encode_as_protobuf(
    settings: Settings, payload: bytes | Bodies | None, method: str
) -> bytes | Bodies:
    """Encode a JSON payload as the method's request in --descriptor-set. Raises BenchError."""
    source = "--payload"
    if isinstance(settings.payload, str | Path):
        source = f"--payload {settings.payload}"
    descriptor_set = Path(str(settings.descriptor_set)).expanduser()
    return messages.encoded(payload, descriptor_set, method, source)


def _parse_metadata(settings: Settings, pattern: str) -> payloads.Metadata:
    given = settings.metadata
    pairs = payloads.metadata(given if isinstance(given, Mapping) else as_list(given))
    return payloads.as_headers(pairs) if pattern == GRPC else pairs


def _parse_handler(settings: Settings, *, publishes: bool) -> handlers.Handler | None:
    """Describe the user's handler or servicer for ZT/1; None for the built-in echo."""
    loop = settings.loop
    if loop:
        loop = parse_choice("--loop", loop, handlers.LOOPS)
    if settings.handler is not None and settings.servicer is not None:
        raise BenchError("--servicer registers its own handlers: leave out --handler")
    function = settings.servicer if settings.handler is None else settings.handler
    if function is None:
        if loop:
            raise BenchError("--loop chooses the event loop of a handler: give --handler too")
        return None
    if publishes:
        if loop not in (None, "trio"):
            raise BenchError(f"--loop {loop}: the broker's queues need Trio; leave it out")
        loop = "trio"
    return _describe_function(function, settings.base, loop, *settings.given("handler", "servicer"))


def _parse_servicer(settings: Settings) -> handlers.Handler | None:
    """Describe the user's servicer for gRPC; None for the built-in echo."""
    if settings.handler is not None:
        raise BenchError("--handler is for ZT/1: give gRPC a --servicer and its --method")
    if settings.servicer is None:
        if settings.loop:
            raise BenchError("--loop chooses the event loop of a servicer: give --servicer too")
        return None
    loop = parse_choice("--loop", settings.loop or "asyncio", ["asyncio", "uvloop"])
    return _describe_function(settings.servicer, settings.base, loop, "--servicer")


def _describe_function(
    given: str | Callable[..., Any], base: Path, loop: str | None, option: str
) -> handlers.Handler:
    if callable(given):
        return handlers.of_function(given, loop, option)
    return handlers.named(str(given), base, loop, option)


def _message_size(given: Number | None, payload: bytes | Bodies | None, pattern: str) -> int:
    """Return the message size in bytes; for a folder, the mean size of its files."""
    wanted = None if given is None else quantities.size("--size", given)
    # A published message carries timestamps, which are prepended to the user's payload or overwrite
    # the start of a random one.
    timestamp_bytes = TIMESTAMP_BYTES if pattern == "publish" else 0
    if payload is None:
        sizes = [SIZE if wanted is None else wanted]
        low = timestamp_bytes
        high = SIZE_MAX
    else:
        bodies = payload.files if isinstance(payload, Bodies) else [payload]
        sizes = [len(body) for body in bodies]
        low = 0
        high = SIZE_MAX - timestamp_bytes
        if wanted is not None and sizes != [wanted]:
            actual = f"{sizes[0]:,} bytes" if len(sizes) == 1 else "sizes of its own"
            raise BenchError(f"--size {given}: the payload has {actual}; leave one out")
    if not all(low <= size <= high for size in sizes):
        raise BenchError(
            f"--size {given or max(sizes)}: a message must have {low} to {high:,} bytes"
        )
    return sum(sizes) // max(1, len(sizes))


def _describe_call(pattern: str, method: str | None, brokers: int | None) -> str:
    """Word the first part of a workload's title, such as "cluster, orders.place, 3 brokers"."""
    parts = []
    if not method or pattern not in ("request", GRPC):
        parts.append(PATTERNS[pattern])
    if method and pattern.endswith("publish"):
        parts.append("ready-made queue")
    if method:
        parts.append(method)
    if brokers and brokers > 1:
        parts.append(f"{brokers} brokers")
    return ", ".join(parts)


def _describe_payload(size: int, payload: bytes | Bodies | None) -> str:
    if not isinstance(payload, Bodies):
        return shown_size(size)
    if payload.function is not None:
        return f"bodies of {payload.function.name}"
    return f"{len(payload.files):,} files of {shown_size(size)} on average"
