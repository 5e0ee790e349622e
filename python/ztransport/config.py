"""The bounds of a node: each has a name, a unit and a default."""

from __future__ import annotations

import dataclasses
import math
import warnings
from collections.abc import Iterable
from dataclasses import InitVar, dataclass
from typing import TYPE_CHECKING, Final, Literal, TypedDict

from ztransport._errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

IdleStrategy = Literal["adaptive", "sleep", "spin"]
"""What a loop with nothing to do does: ``"sleep"`` blocks in the kernel, ``"spin"`` looks for work
for `SPIN_MICROSECONDS` before. ``"adaptive"`` does so for at most 100 µs, and only in a rally:
while single messages go back and forth so fast that sleeping would cost more processor time."""

Protocol = Literal["zt/1", "zeebe"]
"""What a connection speaks: the native protocol, or Zeebe's cluster messaging."""

ServedProtocol = Literal["zt/1", "zeebe", "grpc"]
"""What listeners take: those, and gRPC, whose clients are answered and cannot be asked."""

Accept = Literal["plaintext", "permissive", "tls"]
"""What listeners take: plaintext, TLS, or both, told by a connection's first bytes."""

Dial = Literal["plaintext", "tls"]
"""How a node dials. One that dials with TLS never falls back to plaintext."""

ZeebeCompression = Literal["none", "gzip", "snappy"]
"""How the bytes of Zeebe's protocol are compressed, as its ``messageCompression`` says."""


class NodeSettings(TypedDict, total=False):
    """What `ztransport.open_node` takes for programs that need more, and others pass on to it."""

    roles: Sequence[str]
    advertise: str | None
    idle: IdleStrategy
    handler_budget_ms: int
    expose_errors: bool
    accept: Accept | None
    dial: Dial | None
    protocols: Sequence[ServedProtocol]
    zeebe_compression: ZeebeCompression
    reuse_port: bool


SPIN_MICROSECONDS: Final = 150
"""How long an engine with the idle strategy ``"spin"`` looks for work before it blocks."""

SPINS: Final[Mapping[IdleStrategy, int | None]] = {
    "adaptive": None,
    "sleep": 0,
    "spin": SPIN_MICROSECONDS,
}
"""Microseconds by idle strategy, as the engine takes them."""

REQUEST_TIMEOUT_SECONDS: Final = 5.0
"""How long a request waits for its answer unless told otherwise."""

DRAIN_TIMEOUT_SECONDS: Final = 5.0
"""How long leaving ``open_node`` waits for what is in flight unless told otherwise."""

HANDLER_BUDGET_MILLISECONDS: Final = 50
"""A sync handler that takes longer is counted by subject and logged."""

SUBSCRIPTION_BUFFER_BYTES: Final = 64 << 20
"""Default for the unread bytes at which a subscription withholds credit."""


@dataclass(frozen=True, kw_only=True)
class Limits:
    """What a node tolerates. Names end in their unit; a value out of range is refused at start.

    Windows are told to the peer, which keeps within them; the rest is enforced here. Most programs
    set none. Who sets which:

    - With large messages, or many small peers on little memory: ``message_bytes_max`` and the
      other sizes in bytes.
    - With many calls at a time that take long: ``request_window_count``, ``pending_calls_max``.
    - With many subjects or streams at a time: ``subjects_max``, ``streams_max``.
    - To keep less than the bytes allow: ``subject_window_count``, ``stream_window_count``.
    - To notice a dead peer sooner, or on a network that is slow: ``ping_interval_ms``,
      ``liveness_timeout_ms``, ``connect_timeout_ms``, ``handshake_timeout_ms``,
      ``hello_timeout_ms``, ``write_stall_ms``.
    - Where certificates or load balancers ask for new connections: ``connection_age_max_ms``,
      ``retire_timeout_ms``.
    - On a port that strangers reach: ``connections_max``, ``handshakes_max``,
      ``handshakes_per_source_max``, ``linger_ms``.
    - Beside Zeebe, as its own settings say: ``zeebe_message_bytes_max`` and
      ``zeebe_heartbeat_interval_ms``.
    """

    message_bytes_max: int = 4 << 20
    """Bytes of one message: 64 KiB to 1 GiB."""
    connection_bytes_max: int = 32 << 20
    """Bytes of one peer's unread messages and unanswered requests.

    It is at least four times ``message_bytes_max``. When it is reached, the peer waits. Replies and
    messages that the application has taken come on top.
    """
    handler_bytes_max: int = 256 << 20
    """Bytes that the handlers of one peer's streams have taken and not acknowledged.

    Beyond it, the handlers of new streams wait. Running streams go on.
    """
    request_window_count: int = 1_024
    """Requests of one peer on one subject that are not answered yet; four times as many in all."""
    subjects_max: int = 8_192
    """Subjects that one peer uses at a time. It may use any number of them in turn.

    One-way messages that are not taken yet can be of three quarters of them; those of other
    subjects wait. Each subject can take about 1 KiB of memory.
    """
    subject_window_count: int = 65_536
    """One-way messages of one peer and subject that are not taken yet, if their bytes fit."""
    streams_max: int = 1_024
    """Streams one peer may have open."""
    stream_window_count: int = 65_536
    """Messages of one stream that are not acknowledged yet, if their bytes fit."""
    metadata_bytes_max: int = 4_096
    """Bytes of metadata taken with one message."""
    hello_timeout_ms: int = 2_000
    """Time from the end of the TLS handshake to the peer's greeting."""
    ping_interval_ms: int = 5_000
    """Time between two pings."""
    liveness_timeout_ms: int = 15_000
    """Silence after which a peer is taken for dead."""
    zeebe_message_bytes_max: int = 4 << 20
    """Bytes of one message of Zeebe's protocol, both ways: 64 KiB to 1 GiB."""
    zeebe_heartbeat_interval_ms: int = 5_000
    """Time between two heartbeats offered when dialling with Zeebe's protocol; 0 offers none."""
    grpc_stream_window_bytes: int = 2 << 20
    """The largest HTTP/2 stream window for gRPC clients; it shrinks as their calls increase."""
    grpc_response_bytes_max: int = 0
    """Bytes of one message to a gRPC client; 0 for ``message_bytes_max``."""
    grpc_calls_max: int = 0
    """Concurrent calls of one gRPC connection; 0 for all its requests and streams together."""
    grpc_ping_interval_ms: int = 0
    """Silence before a gRPC client is pinged; 0 for 60 s, or ``ping_interval_ms`` if changed."""
    grpc_liveness_timeout_ms: int = 0
    """Silence that ends a gRPC connection; 0 for 120 s, or ``liveness_timeout_ms`` if changed."""
    grpc_write_stall_ms: int = 0
    """Time that a gRPC client may not read; 0 for 120 s, or ``write_stall_ms`` if changed."""
    handshake_timeout_ms: int = 5_000
    """Time from the connection to the end of the TLS handshake."""
    connect_timeout_ms: int = 5_000
    """Time to connect, for each address tried."""
    write_stall_ms: int = 10_000
    """Time after which a peer that reads nothing from its socket is disconnected."""
    linger_ms: int = 1_000
    """How long a refused peer is read, so that it learns why."""
    connection_age_max_ms: int = 0
    """Age by which a connection is replaced by a new one, without a call noticing; 0 for none.

    Each is replaced at a random moment in the last fifth of it. It holds for dialled connections of
    pooled peers and for accepted ones; for accepted ones of Zeebe's protocol it does not.
    """
    retire_timeout_ms: int = 60_000
    """How long what runs on a connection that is being replaced may take.

    It also bounds the handlers of one-way messages whose sender of Zeebe's protocol has left.
    """
    connections_max: int = 10_000
    """Accepted connections."""
    handshakes_max: int = 2_048
    """Accepted connections that have not greeted yet."""
    handshakes_per_source_max: int = 1_024
    """The same from one source address."""
    pending_calls_max: int = 65_536
    """Calls that wait for a connection or for credit, for each peer.

    If they are forwarded, one client can use at most half of this and of ``pending_bytes_max``.
    """
    pending_bytes_max: int = 64 << 20
    """Bytes of such calls, for each peer."""
    redial_base_ms: int = 50
    """Upper bound of the random delay before the first reconnect. It doubles with each failure."""
    redial_cap_ms: int = 2_000
    """Maximum delay between two attempts to reconnect."""
    output_bytes_high: int = 1 << 20
    """Unsent bytes of one connection at which senders wait; four times as many for requests."""
    output_bytes_low: int = 256 << 10
    """Unsent bytes at which they go on; less than ``output_bytes_high``."""
    assembly_grace_ms: int = 10_000
    """Time after which a partly received message must keep the minimum rate."""
    assembly_bytes_per_second_min: int = 4_096
    """Minimum rate of such a message. A slower peer is disconnected."""
    overhead_burst: int = 1_000
    """Frames without content that a peer may send at once; at least the default."""
    overhead_per_second: int = 100
    """Frames without content that a peer may send per second; at least the default."""
    unknown_ids_max: int = 1_000
    """Frames for unknown requests or streams after which a peer is disconnected."""

    # Accepted with a warning: ``connection_bytes_max`` bounds what these did.
    request_window_bytes: InitVar[int | None] = None
    subject_window_bytes: InitVar[int | None] = None
    stream_window_bytes: InitVar[int | None] = None
    assembly_bytes_max: InitVar[int | None] = None

    def __post_init__(
        self,
        request_window_bytes: int | None,
        subject_window_bytes: int | None,
        stream_window_bytes: int | None,
        assembly_bytes_max: int | None,
    ) -> None:
        for name, value in (
            ("request_window_bytes", request_window_bytes),
            ("subject_window_bytes", subject_window_bytes),
            ("stream_window_bytes", stream_window_bytes),
            ("assembly_bytes_max", assembly_bytes_max),
        ):
            if value is not None:
                text = f"Limits.{name} has no effect: set connection_bytes_max instead"
                warnings.warn(text, DeprecationWarning, stacklevel=3)

    def by_name(self) -> dict[str, int]:
        """Return all limits in a dictionary."""
        return dataclasses.asdict(self)


DAY_MS: Final = 86_400_000

CLUSTER_RANGES: Final[Mapping[str, tuple[int, int]]] = {
    "gossip_interval_ms": (10, 60_000),
    "gossip_fanout": (1, 16),
    "probe_interval_ms": (10, 60_000),
    "probe_timeout_ms": (1, 60_000),
    "suspect_probes": (0, 16),
    "failure_timeout_ms": (0, DAY_MS),
    "sync_interval_ms": (10, DAY_MS),
}
"""The least and the greatest value of each number in `ClusterSettings`."""


@dataclass(frozen=True, kw_only=True)
class ClusterSettings:
    """How a membership probes and tells, under Zeebe's names and with Zeebe's defaults.

    They are Zeebe's ``zeebe.broker.cluster.membership``, with the unit behind each name. Without
    settings the native protocol has defaults of its own; with them it takes what it has a use for.
    Raises `ConfigurationError` for a number out of its range.
    """

    broadcast_updates: bool = False
    """Tell changed properties to all members at once. The native protocol spreads them anyway."""
    broadcast_disputes: bool = True
    """Tell a refutation to all members at once. The native protocol spreads them anyway."""
    notify_suspect: bool = False
    """Tell a suspected member of it. The native protocol always does."""
    gossip_interval_ms: int = 250
    """Time between two rounds of gossip: 10 to 60,000."""
    gossip_fanout: int = 2
    """Members told in one round: 1 to 16."""
    probe_interval_ms: int = 1_000
    """Time between two probes: 10 to 60,000."""
    probe_timeout_ms: int = 100
    """The longest wait for an answer before others are asked to probe: 1 to 60,000. The native
    protocol takes at most the probe interval."""
    suspect_probes: int = 3
    """Members asked to probe one that did not answer: 0 to 16."""
    failure_timeout_ms: int = 10_000
    """How long a suspected member may refute: 0 to 86,400,000. The native protocol takes at most
    600,000, and adds the time that two rumours need to spread."""
    sync_interval_ms: int = 10_000
    """Time between two exchanges of views: 10 to 86,400,000. The native protocol takes 100 or
    more."""

    def __post_init__(self) -> None:
        """Refuse the first number that is out of its range."""
        for name, (least, greatest) in CLUSTER_RANGES.items():
            check_range(name, getattr(self, name), least, greatest)


COUNT_MAX: Final = (1 << 63) - 1
"""The greatest number of anything, where no smaller one is a limit."""


def check_range(name: str, value: object, least: int, greatest: int) -> None:
    """Raise `ConfigurationError` unless a value is a whole number in a range."""
    if not isinstance(value, int):
        raise ConfigurationError(f"{name} is a whole number, not {value!r}")
    if not least <= value <= greatest:
        raise ConfigurationError(f"{name} is {value!r}: choose {least} to {greatest}")


def check_text(name: str, value: object, example: str) -> None:
    """Raise `ConfigurationError` unless a value is a text. The error shows one that works."""
    if not isinstance(value, str):
        raise ConfigurationError(f'{name} is a str, not {value!r}: write {name}="{example}"')


def check_type(name: str, value: object, kind: type) -> None:
    """Raise `ConfigurationError` unless a value is of a class, or `None`."""
    if not isinstance(value, kind | None):
        raise ConfigurationError(f"{name} is a {kind.__name__}, not a {type(value).__name__}")


def check_choice(name: str, value: object, choices: Sequence[str]) -> None:
    """Raise `ConfigurationError` unless a value is one of a few."""
    if value not in choices:
        raise ConfigurationError(f"{name} is one of {', '.join(choices)}, not {value!r}")


def check_several(name: str, value: object) -> None:
    """Raise `ConfigurationError` for one item, such as a text, that should stand in a tuple."""
    if isinstance(value, str | bytes) or not isinstance(value, Iterable):
        raise ConfigurationError(f"{name} is a tuple; put the one item into (…,)")


def check_seconds(name: str, value: float) -> float:
    """Return a number of seconds. Raises `ConfigurationError` for what is none, such as `nan`."""
    try:
        if not math.isnan(value):
            return value
    except TypeError:
        pass
    raise ConfigurationError(f"{name} is a number of seconds, not {value!r}")
