"""Translates grpcio's server options into a node's limits and gRPC policy."""

from __future__ import annotations

import dataclasses
import warnings
from typing import TYPE_CHECKING, Any, Final

import grpc

from ztransport._errors import ConfigurationError
from ztransport.config import COUNT_MAX, DAY_MS, Limits, check_range, check_type

if TYPE_CHECKING:
    from collections.abc import Iterable

MESSAGE_BYTES_MIN: Final = 64 << 10
MESSAGE_BYTES_MAX: Final = 1 << 30
MESSAGES_PER_CONNECTION: Final = 4
"""The range of `Limits.message_bytes_max`, and how many messages of that size
`Limits.connection_bytes_max` must hold.
"""

METADATA_BYTES_MAX: Final = 16 << 20
MILLISECONDS_MAX: Final = (1 << 31) - 1
STREAMS_MAX: Final = 1 << 15

KEEPALIVE_TIME_MS: Final = 60_000
KEEPALIVE_TIMEOUT_MS: Final = 20_000

LIMITS: Final = {
    "grpc.max_send_message_length": ("grpc_response_bytes_max", 1, MESSAGE_BYTES_MAX),
    "grpc.max_concurrent_streams": ("grpc_calls_max", 1, 1 << 16),
    "grpc.http2.lookahead_bytes": ("grpc_stream_window_bytes", 1 << 10, MESSAGE_BYTES_MAX),
    "grpc.max_connection_age_grace_ms": ("retire_timeout_ms", 0, MILLISECONDS_MAX),
    "grpc.server_handshake_timeout_ms": ("handshake_timeout_ms", 1, DAY_MS),
    "grpc.max_allowed_incoming_connections": ("connections_max", 1, 1 << 20),
}
"""Options that map to a field of `Limits`, each with that field's name and clamping range."""

PING_POLICY: Final = (
    "grpc.keepalive_permit_without_calls",
    "grpc.http2.max_pings_without_data",
    "grpc.http2.max_ping_strikes",
    "grpc.http2.min_ping_interval_without_data_ms",
    "grpc.http2.min_recv_ping_interval_without_data_ms",
    "grpc.http2.min_time_between_pings_ms",
)
"""Options that permit keepalive pings. They are ignored silently: a node always permits them."""

MISSING_PROTECTIONS: Final = {
    "grpc.authorization_policy_provider": "authorize calls in an interceptor",
    "grpc.resource_quota": "bound memory with limits=Limits(connection_bytes_max=…)",
    "grpc.server.max_pending_requests": "set maximum_concurrent_rpcs",
    "grpc.server.max_pending_requests_hard_limit": "set maximum_concurrent_rpcs",
}
"""Unsupported options that would be unsafe to ignore, each with an alternative."""


@dataclasses.dataclass(frozen=True)
class Options:
    """The node settings that result from a server's gRPC options."""

    limits: Limits
    reuse_port: bool
    compression: Any
    request_bytes_max: int | None
    """The request size limit, if it is below the minimum of `Limits.message_bytes_max` and so must
    be checked for each call.
    """
    policy: dict[str, Any]
    """The arguments of ``Node._set_grpc_policy``."""


def parse(options: Iterable[tuple[Any, Any]], limits: Limits | None) -> Options:
    """Translate gRPC options, and warn about those without effect. Raises `ConfigurationError`."""
    check_type("limits", limits, Limits)
    given: dict[str, Any] = {}
    for key, value in options:  # As in grpcio, the first of a repeated option counts.
        given.setdefault(key.decode() if isinstance(key, bytes) else key, value)
    for option in given.keys() & MISSING_PROTECTIONS:
        text = f"ztransport cannot give the protection of the option {option}"
        raise ConfigurationError(f"{text}: remove it, and {MISSING_PROTECTIONS[option]}")
    limits = limits or Limits()
    # As in grpcio, responses have no limit unless one is set.
    fields = {"grpc_response_bytes_max": limits.grpc_response_bytes_max or MESSAGE_BYTES_MAX}
    fields |= _age(given, limits)
    for option, (field, least, most) in LIMITS.items():
        if (value := _take(given, option, least, most)) is not None:
            fields[field] = value
    # In grpcio, all the calls that grpc.max_concurrent_streams admits may be running streams.
    if fields.get("grpc_calls_max", 0) > limits.streams_max == Limits.streams_max:
        fields["streams_max"] = min(fields["grpc_calls_max"], STREAMS_MAX)
    if (former := given.pop("grpc.max_message_length", None)) is not None:
        given.setdefault("grpc.max_receive_message_length", former)
    received = _take(given, "grpc.max_receive_message_length", 0, MESSAGE_BYTES_MAX)
    if received is not None:
        fields["message_bytes_max"] = max(received, MESSAGE_BYTES_MIN)
        needed = MESSAGES_PER_CONNECTION * received
        fields["connection_bytes_max"] = max(needed, limits.connection_bytes_max)
    fields |= _keepalive(given)
    parsed = Options(
        limits=dataclasses.replace(limits, **fields),
        reuse_port=_take(given, "grpc.so_reuseport", 0, 1) != 0,
        compression=given.pop("grpc.default_compression_algorithm", None),
        request_bytes_max=received
        if received is not None and received < MESSAGE_BYTES_MIN
        else None,
        policy=_policy(given),
    )
    if ignored := [str(option) for option in given if option not in PING_POLICY]:
        text = f"these gRPC options have no effect in ztransport: {', '.join(ignored)}"
        warnings.warn(f"{text}. Remove them, or see limits=Limits(…)", stacklevel=3)
    return parsed


def _policy(given: dict[str, Any]) -> dict[str, Any]:
    # grpcio has a soft and an absolute limit on metadata size: between them it refuses some calls
    # at random, and above the absolute one all. A node has one limit, so use the absolute one if it
    # is given.
    soft = _take(given, "grpc.max_metadata_size", 0, METADATA_BYTES_MAX)
    absolute = _take(given, "grpc.absolute_max_metadata_size", 0, METADATA_BYTES_MAX)
    enabled = _take(given, "grpc.compression_enabled_algorithms_bitset", 0, COUNT_MAX)
    return {
        "idle_timeout_ms": _take(given, "grpc.max_connection_idle_ms", 1, MILLISECONDS_MAX),
        "metadata_bytes_max": soft if absolute is None else absolute,
        "refuses_deflate": enabled is not None and not enabled & 1 << grpc.Compression.Deflate,
        "refuses_gzip": enabled is not None and not enabled & 1 << grpc.Compression.Gzip,
    }


def _age(given: dict[str, Any], limits: Limits) -> dict[str, int]:
    """Translate the maximum connection age as gRFC A9 defines it."""
    if (age := _take(given, "grpc.max_connection_age_ms", 1, COUNT_MAX)) is None:
        return {}
    # gRPC's jitter is 10 % either way, whereas a node's only shortens the age.
    fields = {"connection_age_max_ms": min(age + age // 10, COUNT_MAX)}
    if limits.retire_timeout_ms == Limits.retire_timeout_ms:
        fields["retire_timeout_ms"] = MILLISECONDS_MAX  # gRPC's default grace is unlimited.
    return fields


def _keepalive(given: dict[str, Any]) -> dict[str, int]:
    time = _take(given, "grpc.keepalive_time_ms", 50, DAY_MS // 2)
    timeout = _take(given, "grpc.keepalive_timeout_ms", 50, DAY_MS // 2)
    if time is None and timeout is None:
        return {}
    time = time or KEEPALIVE_TIME_MS
    silence = time + (timeout or KEEPALIVE_TIMEOUT_MS)
    return {"grpc_ping_interval_ms": time, "grpc_liveness_timeout_ms": silence}


def _take(given: dict[str, Any], option: str, least: int, most: int) -> int | None:
    """Remove an option from ``given``, and return its value clamped to a range, or `None`.

    In grpcio, -1 and very large numbers mean "unlimited", so they become ``most``.
    """
    if option not in given:
        return None
    if (value := given.pop(option)) == -1:
        return most
    check_range(option, value, 0, COUNT_MAX)
    clamped = max(least, min(int(value), most))
    if option.endswith("_ms") and clamped != value < MILLISECONDS_MAX:
        text = f"the gRPC option {option} is {clamped} instead of {value}"
        warnings.warn(f"{text}: choose {least} to {most}", stacklevel=2)
    return clamped
