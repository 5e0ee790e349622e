"""The counters of nodes and peers, as dataclasses.

Counters default to 0, and ``repr`` omits those that are 0.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields


@dataclass(frozen=True)
class _Counters:
    def __repr__(self) -> str:
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        counted = [f"{name}={value}" for name, value in values.items() if value != type(value)()]
        return f"{type(self).__name__}({', '.join(counted)})"


@dataclass(frozen=True, repr=False)
class Count(_Counters):
    """Messages and their payload bytes."""

    messages: int = 0
    """The number of messages."""

    bytes: int = 0
    """Their bytes, metadata included."""


@dataclass(frozen=True, repr=False)
class Traffic(_Counters):
    """Messages of one direction, by kind."""

    requests: Count = Count()
    """Requests."""

    replies: Count = Count()
    """Replies."""

    faults: Count = Count()
    """Error replies."""

    sends: Count = Count()
    """One-way messages."""

    streams: Count = Count()
    """Messages on streams."""

    cancels: int = 0
    """Cancelled requests."""

    pings: int = 0
    """Pings."""

    wire_bytes: int = 0
    """All bytes of the protocol, headers included."""


@dataclass(frozen=True, repr=False)
class PeerStatistics(_Counters):
    """A peer's counters. Unless noted, they cover the current connection."""

    sent: Traffic = Traffic()
    """Traffic queued for the peer."""

    received: Traffic = Traffic()
    """Traffic received from the peer."""

    bytes_received: int = 0
    """Bytes read from the socket."""

    bytes_sent: int = 0
    """Bytes written to the socket."""

    queue_bytes: int = 0
    """Bytes that wait to be written."""

    pending_calls: int = 0
    """Calls that wait for a connection or for credit."""

    redials: int = 0
    """Times the peer was dialled again, over all connections."""

    unconfirmed: int = 0
    """Sent one-way messages whose receipt is not known, over all connections."""

    requests_in_flight: int = 0
    """Outgoing requests that await a reply."""

    requests_running: int = 0
    """Incoming requests that await a reply."""

    request_credit: int = 0
    """How many further requests flow control allows on one subject, assuming that all requests in
    flight are on that subject.
    """

    request_credit_bytes: int = 0
    """How many further bytes of requests flow control allows on one subject."""

    streams_open: int = 0
    """Open streams, whichever side opened them."""

    expired: int = 0
    """Our requests whose deadline passed."""

    late_answers: int = 0
    """Replies to requests that were cancelled or had expired."""

    ignored_ids: int = 0
    """Frames that were dropped because they named an unknown request or stream."""

    dropped_unstarted: int = 0
    """The peer's requests that had expired before they were started."""

    rtt_ms: float = 0.0
    """The smoothed round-trip time in milliseconds; 0 before the first reply to a ping.

    An idle connection that this node has dialled samples it at every twelfth ping interval.
    """


@dataclass(frozen=True, repr=False)
class SlowHandler(_Counters):
    """Calls of one subject's synchronous handler that exceeded ``handler_budget_ms``."""

    count: int = 0
    """The number of slow calls."""

    max_ms: float = 0.0
    """The duration of the longest call, in milliseconds."""


@dataclass(frozen=True, repr=False)
class GrpcMethod(_Counters):
    """The finished gRPC calls of one method."""

    statuses: dict[str, int] = field(default_factory=dict)
    """Calls by the name of their status, such as ``"OK"``."""

    seconds: float = 0.0
    """The sum of their latencies, each from the request's headers to the status."""

    buckets: list[tuple[float, int]] = field(default_factory=list)
    """A cumulative histogram: seconds, and the calls that took at most that long."""


@dataclass(frozen=True, repr=False)
class NodeStatistics(_Counters):
    """A node's counters since it was opened."""

    connections: int = 0
    """Open connections, inbound and outbound."""

    plaintext_connections: dict[str, int] = field(default_factory=dict)
    """Open plaintext connections by the peer's node id, or by its address if it has none."""

    handshaking: int = 0
    """Accepted connections whose handshake is not complete."""

    accepted: int = 0
    """Connections accepted."""

    dialled: int = 0
    """Connections dialled."""

    tls_reloads: int = 0
    """Successful reloads of certificates, key, trust and CRLs."""

    tls_reload_failures: int = 0
    """Failed reloads, after which the old settings stayed in force."""

    closed: dict[str, int] = field(default_factory=dict)
    """Connections that have ended, by reason."""

    bytes_received: int = 0
    """Bytes read from sockets."""

    bytes_sent: int = 0
    """Bytes written to sockets."""

    turns: int = 0
    """Iterations of the engine's loop."""

    turn_max_ms: float = 0.0
    """The longest iteration in milliseconds, including its synchronous handlers."""

    sent: Traffic = Traffic()
    """Traffic queued for all peers."""

    received: Traffic = Traffic()
    """Traffic received from all peers."""

    unconfirmed: int = 0
    """Sent one-way messages whose receipt is not known, including on closed connections.

    A receiver reports them as it reads, and immediately when either side shuts down.

    It includes the messages in flight, and those that a Zeebe peer has refused or failed to handle.
    """

    undelivered: int = 0
    """One-way messages that `Message.forward` lost with the next hop, or refused to forward."""

    unroutable: int = 0
    """One-way messages without a receiver, or unread when their subscription was closed.

    It includes those that arrive on a connection for gossip, and those of a Zeebe peer that are
    refused after that peer has shut down.
    """

    overflowed: int = 0
    """Always 0: a full subscription slows its senders down and drops nothing."""

    unanswered: int = 0
    """Replies that a handler deferred with `Message.defer` and then dropped without sending."""

    handler_failures: int = 0
    """Handlers that raised an unexpected exception."""

    slow_handlers: dict[str, SlowHandler] = field(default_factory=dict)
    """Synchronous handlers that exceeded ``handler_budget_ms``, by subject."""

    long_waits: dict[str, int] = field(default_factory=dict)
    """Messages, requests and streams that waited 2 seconds or more for flow control, by the name of
    the limit that held them.
    """

    grpc_calls: dict[str, GrpcMethod] = field(default_factory=dict)
    """Finished gRPC calls by method. Those of unknown methods are under ``"other"``."""

    unfinished: int = 0
    """One-way messages whose handler is queued or running, or was cancelled or never started.

    Zeebe's protocol does not tell them from requests, so its cancelled requests count too.
    """

    possibly_lost: int = 0
    """One-way messages that were in flight when their connection ended. Some may have arrived.

    Unlike `unconfirmed`, it leaves out the messages on open connections, and so never falls.
    """
