"""Chooses the load of the user's workload: its protocol, pattern, messages and connections."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan import handler as handlers
from ztransport_bench.plan import http_request, messages, payloads, quantities, variants
from ztransport_bench.plan.handler import TIMESTAMP_BYTES
from ztransport_bench.plan.payloads import SIZE_MAX, Bodies
from ztransport_bench.plan.quantities import shown_size
from ztransport_bench.plan.settings import Number, Settings, as_list, parse_choice
from ztransport_bench.plan.targets import GRPC, HTTP, TCP, Target, checked_metadata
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
SIZE = 128
"""The default size of a message, in bytes."""
CONNECTIONS_MAX = 9_000
IN_FLIGHT_MAX = 65_536
REQUESTS_PER_CONNECTION_MAX = 1_000_000
CLUSTER_CLIENTS = 64
IN_FLIGHT = {**dict.fromkeys(PATTERNS, 64), "publish": 256, "connect": 16}
"""By messaging pattern, the messages in flight at which the search for peak throughput starts.
Large messages or a slow handler lower it.
"""
CLIENT_PATTERNS = ("request", "gateway", "cluster")
CLIENT_IN_FLIGHT = 16
COMMAND_PATTERNS = ("request", "connect", GRPC)
"""The patterns that need neither ztransport's gateway nor its queues."""
_WITH_BODY = ("POST", "PUT", "PATCH")


def parse_load(
    settings: Settings, endpoints: Sequence[Target], pattern: str, brokers: int | None
) -> Workload:
    """Build a workload that still lacks its server. Raises BenchError."""
    if settings.client is not None:
        return _client_load(settings, settings.client, endpoints, pattern, brokers)
    request = _http_request(settings, endpoints)
    _check_protocol(settings, endpoints, is_http=request is not None)
    if request is not None:
        return _http_load(settings, pattern, request)
    if settings.requests_per_connection is not None:
        raise BenchError(
            f"--requests-per-connection is for HTTP: give {http_request.EXAMPLE} with --command "
            "or an HTTP --target, or else --pattern connect"
        )
    method, payload = _method_and_payload(settings, pattern, endpoints)
    size = _message_size(settings.size, payload, THROUGH_GATEWAY.get(pattern, pattern))
    load = _generated_load(settings, pattern, size, payload)
    return dataclasses.replace(
        load,
        title=f"{_describe_call(pattern, method, brokers)}, {_describe_payload(size, payload)}",
        metadata=_parse_metadata(settings, load.protocol),
        method=method,
        brokers=brokers,
    )


def _generated_load(
    settings: Settings, pattern: str, size: int, payload: bytes | Bodies | None
) -> Workload:
    """Build what the load generator's protocols share: the bodies and the concurrency."""
    traffic = THROUGH_GATEWAY.get(pattern, pattern)
    connections, in_flight = _parse_concurrency(settings, pattern)
    publishes = traffic == "publish"
    return Workload(
        name=CUSTOM,
        title="",
        pattern=cast("Any", traffic),
        via="gateway" if pattern in THROUGH_GATEWAY else "broker",
        payload_bytes=size,
        payload=None if isinstance(payload, Bodies) else payload,
        bodies=payload if isinstance(payload, Bodies) else None,
        connections=1 if publishes else connections,
        publishers=connections if publishes else 1,
        subscribers=int(publishes),
        window=math.ceil((in_flight or IN_FLIGHT[pattern]) / connections),
        # Offer new connections at a low share of plaintext's peak throughput: with TLS at two
        # proxies, each costs ten times as much.
        rate_share=0.04 if pattern == "connect" else 0.3,
        window_is_fixed=in_flight is not None,
    )


def _http_request(settings: Settings, endpoints: Sequence[Target]) -> str | None:
    """Return the HTTP request of --method; None if that is a subject or a gRPC method."""
    if not (endpoints or settings.given("command")):
        return None
    method = str(settings.method or "")
    if endpoints:
        is_page = any(target.protocol == HTTP for target in endpoints)
    else:
        is_grpc = settings.pattern == GRPC or settings.given("descriptor_set")
        is_page = not (is_grpc or http_request.is_grpc_path(method))
    has_body = settings.given("size", "sizes", "payload")
    request = http_request.parse(method, default_verb="GET" if is_page else None)
    # A request with a body may change the server's data, so its verb is not guessed.
    if request and has_body and method.strip().startswith("/"):
        raise BenchError("a request with a body needs its verb: write --method 'POST /path'")
    return request


def _check_protocol(settings: Settings, endpoints: Sequence[Target], *, is_http: bool) -> None:
    """Raise BenchError if --method does not suit the server."""
    method = str(settings.method or "").strip()
    for target in endpoints:
        if target.protocol == TCP:
            raise BenchError(f"{target.title} may speak any protocol: give your own --client")
        if target.protocol == HTTP and not is_http:
            raise BenchError(
                f"{target.title} is HTTP/1.1: give {http_request.EXAMPLE}; for gRPC, write "
                f"{'grpcs' if target.is_encrypted else 'grpc'}://"
            )
        if is_http and target.protocol != HTTP:
            raise BenchError(f"{target.title} gets no HTTP requests: write http:// or https://")
    if not settings.given("command"):
        return
    if not method:
        raise BenchError(
            f"--command needs a load: give {http_request.EXAMPLE}, or your own --client"
        )
    if not is_http and http_request.resembles_request(method) and settings.pattern != GRPC:
        raise BenchError(
            f"for HTTP, write {http_request.EXAMPLE}: a verb and a path from its first slash, "
            "without a host"
        )


def _http_load(settings: Settings, pattern: str, method: str) -> Workload:
    """Build the load of HTTP/1.1, which has one request in flight on each connection."""
    if pattern == GRPC:
        flag = "--descriptor-set" if settings.descriptor_set else f"--pattern {GRPC}"
        raise BenchError(f"{flag} is for gRPC, and --method is an HTTP request: change one of them")
    payload = payloads.payload(settings.payload)
    has_body = settings.given("size", "payload") or method.partition(" ")[0] in _WITH_BODY
    size = _message_size(settings.size, payload, pattern) if has_body else 0
    title = _describe_call(pattern, http_request.redacted(method), None)
    requests = _requests_per_connection(settings, pattern)
    if requests:
        title += f", {requests:,} on each connection"
    load = dataclasses.replace(
        _generated_load(settings, pattern, size, payload),
        title=f"{title}, {_describe_payload(size, payload)}" if has_body else title,
        wire=HTTP,
        requests_per_connection=requests,
        metadata=_parse_metadata(settings, HTTP),
        method=method,
    )
    if pattern == "connect":
        return load
    settings.count("in_flight", 1, CONNECTIONS_MAX)  # Each request in flight needs a connection.
    if settings.connections is None:
        return load  # One client, with a pool of `window` connections.
    if load.window_is_fixed and load.window > 1:
        raise BenchError("HTTP/1.1 has one request on each connection: leave out --in-flight")
    return dataclasses.replace(load, window=1, window_is_fixed=True)


def _requests_per_connection(settings: Settings, pattern: str) -> int | None:
    requests = settings.count("requests_per_connection", 1, REQUESTS_PER_CONNECTION_MAX)
    if requests and pattern == "connect":
        raise BenchError(
            "--pattern connect has one request on each connection: leave it out, or leave out "
            "--requests-per-connection"
        )
    return requests


def _client_load(
    settings: Settings,
    given: str | Callable[..., Any],
    endpoints: Sequence[Target],
    pattern: str,
    brokers: int | None,
) -> Workload:
    """Build the load of --client, which chooses its own messages and connections."""
    patterns = CLIENT_PATTERNS[:1] if settings.given("command") else CLIENT_PATTERNS
    if not endpoints and pattern not in patterns:
        raise BenchError(
            f"--client makes its own calls, and not those of --pattern {pattern}: choose among "
            f"{', '.join(patterns)}"
        )
    has_own_library = _has_own_library(settings, endpoints)
    loop = parse_choice("--loop", settings.loop, handlers.LOOPS) if settings.loop else None
    client = handlers.of_setting(given, settings.client_base, loop, "--client")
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
        wire=TCP if has_own_library else None,
        client=client,
        brokers=brokers,
    )


def _has_own_library(settings: Settings, endpoints: Sequence[Target]) -> bool:
    """Whether a client gets `server`, and no node. Raises BenchError if a target does not suit."""
    by_library = [target for target in endpoints if target.protocol in (HTTP, TCP)]
    for target in endpoints:
        if target.metadata or target.metadata_files or target.token_file:
            raise BenchError(
                f"{target.title}: --client makes its own calls, so send tokens and metadata there"
            )
        if by_library and target not in by_library:
            raise BenchError(
                f"{by_library[0].title} needs client(server), and {target.title} needs "
                "client(node, connect): measure them in separate runs"
            )
        if by_library and target.server_name:
            raise BenchError(f"{target.title}: --client dials by itself, so set server_name there")
    return bool(by_library or settings.given("command"))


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


def choose_pattern(settings: Settings, endpoints: Sequence[Target]) -> str:
    """Return the messaging pattern: `--pattern`, or the one that the other settings imply."""
    pattern = settings.pattern
    if pattern:
        pattern = parse_choice("--pattern", pattern, [*PATTERNS])
    if settings.given("command") and pattern not in (None, *COMMAND_PATTERNS):
        raise BenchError(
            f"--pattern {pattern} needs ztransport's own servers: with --command, choose among "
            f"{', '.join(COMMAND_PATTERNS)}"
        )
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
    if _http_request(settings, ()):
        return False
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
    if not endpoints and not settings.given("servicer", "command"):
        raise BenchError(
            "--method names a call of --servicer or --target, or of --command: give one"
        )
    method = str(settings.method)
    if pattern == GRPC:
        method = messages.method(method)
    if settings.descriptor_set is not None:
        try:
            payload = _encode_as_protobuf(settings, payload, method)
        except BenchError as error:
            callee = endpoints[0].title if endpoints else settings.given("servicer", "command")[0]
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


def _parse_metadata(settings: Settings, protocol: str) -> payloads.Metadata:
    given = settings.metadata
    words = given if isinstance(given, Mapping) else as_list(given)
    pairs = payloads.metadata(words, are_headers=protocol in (HTTP, GRPC))
    return checked_metadata(pairs, protocol)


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
