"""Routes a call to an upstream: load balancing, retries, forwarded metadata and error statuses.

An upstream that fails calls at once has few in flight, and would attract the most. So it gets at
most an equal share. Failures are tracked for each caller, so one caller's cannot steer the calls of
others. Unlike in a group, ordinary rejections count as failures, except for `_BROKER_REJECTIONS`.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import trio

from ztransport._errors import (
    DeadlineExceeded,
    Error,
    LimitExceeded,
    NotSupported,
    Overloaded,
    Rejected,
    error_reply,
)
from ztransport._group import calls, verdicts
from ztransport._group.health import status_of
from ztransport._ztransport import GRPC_RETRIES_MAX
from ztransport.edge import zeebe
from ztransport.edge._calls import CALLER, CALLER_ORIGIN, Caller
from ztransport.edge._forwarding import Route, without_address
from ztransport.edge._misconfiguration import limit_remedy, needing
from ztransport.edge._own_token import AUTHORIZATION
from ztransport.grpc import Status

if TYPE_CHECKING:
    import ztransport as zt
    from ztransport._base.types import Metadata
    from ztransport._group.replica import Replica
    from ztransport.edge._calls import Call, Source
    from ztransport.edge._own_token import OwnToken
    from ztransport.edge._upstream.servers import Upstreams

Pairs = list[tuple[str, bytes]]

ZEEBE_METHODS: Final = frozenset(f"{zeebe.SERVICE}/{name}" for name in zeebe.CALLS)
"""The methods whose messages the edge reads, for its rules and its audit log."""

REPEATABLE: Final = frozenset((zeebe.ACTIVATE, zeebe.STREAM, zeebe.TOPOLOGY))
"""Zeebe methods that are safe to retry after any failure. `Topology` only reads, and jobs that were
activated but not delivered time out and are offered again.
"""

_BROKER_REJECTIONS: Final = frozenset(
    (Status.INVALID_ARGUMENT, Status.NOT_FOUND, Status.ALREADY_EXISTS, Status.FAILED_PRECONDITION)
)
"""The statuses with which Zeebe rejects a command. Any other gateway would reply the same."""

WAIT_SECONDS: Final = 5.0
"""How long a call waits for a connection that is being opened, or for a free stream."""

POLL_SECONDS: Final = 0.05
"""Interval at which a waiting call checks whether a connection has capacity again."""

_EDGE_HEADERS: Final = frozenset((AUTHORIZATION, "proxy-authorization", CALLER, CALLER_ORIGIN))
"""Headers that the edge sets itself, and so removes from the client's metadata."""

_CONTENT_TYPE: Final = ":content-type"
"""The key with which the extension sends a content type; it drops ``content-type`` itself. The
response's headers then have this key too, so relaying them gives the client the upstream's codec.
"""

_COMMA: Final = ord(",")
"""A comma as a number, which ``in`` finds in bytes several times as fast as ``b","``."""

_METHOD: Final = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
"""Valid method paths. With any other, the access rules and the upstream could disagree on which
method is meant.
"""


class Attempts(calls.Call):
    """The attempts to forward one call to an upstream server.

    Unlike a call through a `Group`, it fails at once if all upstreams are down.
    """

    def __init__(self, upstreams: Upstreams, call: Call, seconds: float) -> None:
        super().__init__(upstreams.pool, call.method, None, 0.0, None)
        self.deadline = self.pool.now() + seconds
        self.chosen: Replica | None = None
        """The upstream selected for the first attempt; `None` once that attempt has started."""
        self._upstreams, self._call, self._count = upstreams, call, 0
        self._caller = call.caller.name or id(call.peer)  # Anonymous ones count by connection.

    async def next_replica(self) -> Replica:
        """Choose an upstream that can take the call now. Raises `Rejected`."""
        replica, self.chosen = self.chosen, None
        return replica or self.pick() or await self.wait()

    def pick(self) -> Replica | None:
        """Choose an upstream with free capacity, without waiting; `None` if there is none."""
        pool = self.pool
        full: tuple[Replica, ...] = ()
        while True:
            skipped = {*self.tried, *full}
            replica = pool.balancer.pick(0.0, None, skipped) if skipped else self._first_choice()
            if replica is None and self.tried and not isinstance(self._error, Overloaded):
                replica = pool.balancer.pick(0.0, None, full)
            if replica is None or (
                replica.is_unhealthy and not self._is_last_resort(replica, full)
            ):
                return None
            if (peer := replica.connection()) and peer._has_capacity:
                break
            pool.widen(replica)
            full += (replica,)
        self._count += 1
        self._call.details["upstream"] = replica.name
        if self._call.stream is not None:
            self._upstreams.load.assign(self._call, replica)
            # Polls ignore load, so only an ejection keeps them from a frozen gateway.
            replica.activity.risks_calls |= self.subject in zeebe.WORKER_CALLS
        return replica

    def _first_choice(self) -> Replica | None:
        """Return the least busy upstream, or else the one whose turn it is in the round robin."""
        balancer, call = self.pool.balancer, self._call
        least_busy = balancer.pick(0.0, None)
        if least_busy is None or len(balancer.healthy) <= 1:
            return least_busy
        if not self._upstreams.load.counts(call):
            return balancer.next_in_turn(call.method)
        return balancer.unless_failing(least_busy, call.method, self._caller)

    def _is_last_resort(self, replica: Replica, full: tuple[Replica, ...]) -> bool:
        """Whether to use an upstream that fails its health check, for lack of a healthy one."""
        expected = [*full, *(each for each in self.pool.replicas.values() if each.is_pending)]
        return replica.health != "silent" and all(each.is_unhealthy for each in expected)

    async def wait(self) -> Replica:
        """Wait for an upstream that is connecting or at its call limit. Raises `Rejected`."""
        pool = self.pool
        until = min(pool.now() + WAIT_SECONDS, self.deadline)
        while (replica := self.pick()) is None:
            if pool.now() >= until or not self._is_worth_waiting():
                down = [each["down"] for each in self._upstreams.described() if "down" in each]
                if not down:
                    raise error_reply(Status.UNAVAILABLE, "no upstream can take another call now")
                self._call.details["reason"] = "; ".join(down)
                raise error_reply(
                    Status.UNAVAILABLE, "no upstream is available: see the edge's log"
                )
            await pool.wait(pool.changed, POLL_SECONDS)
        return replica

    def _is_worth_waiting(self) -> bool:
        refusing = self.tried if isinstance(self._error, Overloaded) else ()
        return any(
            (each.is_connected or each.is_pending) and each.health != "silent"
            for each in self.pool.replicas.values()
            if each not in refusing
        )

    def ended(self, replica: Replica, error: BaseException | None, is_stream: bool = False) -> None:
        """Report the end of an attempt, with its caller."""
        if error and status_of(error) in _BROKER_REJECTIONS and self.subject in ZEEBE_METHODS:
            error = None
        verdicts.report(self.pool, replica, error, self.subject, self._caller, is_stream)

    def retries(self, replica: Replica, error: Error) -> bool:
        """Whether to retry a failed call: only if it was not processed, and attempts remain."""
        return self._count <= GRPC_RETRIES_MAX and super().retries(replica, error)


class UpstreamRoute(Route[Attempts]):
    """Sends each call to the least busy upstream."""

    def __init__(
        self, upstreams: Upstreams, token: OwnToken | None, *, forward_credentials: bool
    ) -> None:
        self._upstreams, self._token = upstreams, token
        self._forwards_credentials = forward_credentials

    async def choose(self, call: Call, seconds: float) -> Attempts:
        """Choose the first upstream to try. Raises `Rejected`."""
        if not is_method(call.method):
            raise error_reply(Status.UNIMPLEMENTED, "the path of a call must be /Service/Method")
        attempts = Attempts(self._upstreams, call, seconds)
        attempts.chosen = attempts.pick() or await attempts.wait()
        if attempts.seconds_left() <= 0:
            raise error_reply(Status.DEADLINE_EXCEEDED, "the deadline passed at the edge")
        call.is_retry_safe = call.method in REPEATABLE
        return attempts

    def metadata(self, call: Call) -> Pairs:
        """Return a call's metadata for the upstream."""
        request = call.request
        assert request is not None
        pairs = [pair for pair in call.metadata.items() if pair[0] not in _EDGE_HEADERS]
        if _COMMA in b"".join(call.metadata.values()):
            pairs = _with_repeats(pairs, request)
        # The upstream must decode a message as the rules did, so Zeebe's stay protobuf.
        content_type = call.metadata.get("content-type")
        if content_type and ZEEBE_METHODS.isdisjoint((request.subject, call.method)):
            pairs.append((_CONTENT_TYPE, content_type))
        if (caller := call.caller).name:
            pairs += _caller_headers(caller.name, caller.source, caller.issuer)
        if self._forwards_credentials and (own := request.metadata.get(AUTHORIZATION)):
            pairs.append((AUTHORIZATION, own))
        elif self._token is not None:
            pairs.append((AUTHORIZATION, self._token.header))
        return pairs

    async def request(self, choice: Attempts, call: Call, metadata: Metadata) -> bytes:
        """Send a unary call. The engine relays the response's headers and trailers."""
        # A job worker's stream has no `_relay_metadata`; `id` then serves as a no-op.
        relay = getattr(call.request, "_relay_metadata", id)
        replica = choice.chosen
        assert replica is not None
        choice.chosen = None
        choice.pool.counts.count_call()
        while True:
            try:
                return await calls.ask(choice, replica, call.payload, metadata, relay)
            except Error as error:
                if not choice.retries(replica, error):
                    raise
            replica = await choice.next_replica()

    def status(self, call: Call, error: Error) -> Error:
        """Return an upstream's status unchanged, and choose one for any other error."""
        if isinstance(error, Rejected) and error.retry != "unknown":
            return error
        is_late = call.deadline is not None and trio.current_time() >= call.deadline
        if is_late or isinstance(error, DeadlineExceeded):
            return error_reply(Status.DEADLINE_EXCEEDED, "the call's deadline has passed")
        advice = _unary_advice(call, error)
        cause = advice or without_address(call, error, "server")
        status = error_reply(_code(call, error), f"upstream error: {cause}")
        status.cause = f"upstream {call.details['upstream']}: {advice or error.cause}"
        call.details["reason"] = status.cause
        return needing(_remedy(error), status)


def _remedy(error: Error) -> str:
    """Return the operator's remedy for a failure; empty for an outage, which is logged anyway."""
    if isinstance(error, LimitExceeded):
        return limit_remedy(error)
    # Here, a `Rejected` is no status of the upstream: it is a reset, or a response that is no gRPC.
    return "Check the upstream and any proxy before it" if isinstance(error, Rejected) else ""


def _unary_advice(call: Call, error: Error) -> str:
    """Return advice if a method listed in ``--unary`` has not sent exactly one reply."""
    if call.method not in ZEEBE_METHODS and error._defect == "reply_count":
        cause, _, _ = error.cause.partition(":")  # The rest is advice for a program.
        return f"{cause}; if the method streams, remove it from the edge's --unary"
    return ""


def _code(call: Call, error: Error) -> int:
    if isinstance(error, Rejected):
        return error.code
    if isinstance(error, LimitExceeded):
        return Status.RESOURCE_EXHAUSTED
    if isinstance(error, NotSupported):
        return Status.INTERNAL
    # Choose UNAVAILABLE wherever a retry is harmless, because job workers and watch clients
    # reconnect after it; some give up after ABORTED.
    may_return = error.retry_safe or call.is_retry_safe or call.has_replies
    return Status.UNAVAILABLE if may_return else Status.ABORTED


def _with_repeats(pairs: Pairs, request: zt.Message | zt.Stream) -> Pairs:
    """Restore repeated headers, which the metadata dictionary has joined with commas.

    A header that an interceptor has changed keeps its new value.
    """
    joined = request.metadata
    kept = {name for name, value in pairs if joined.get(name) == value}
    changed = [pair for pair in pairs if pair[0] not in kept]
    return [pair for pair in request.metadata_pairs if pair[0] in kept] + changed


@lru_cache(1_024)
def is_method(path: str) -> bool:
    """Whether a path has the form ``Service/Method``."""
    return _METHOD.fullmatch(path) is not None


@lru_cache(1_024)
def _caller_headers(name: str, source: Source | None, issuer: str) -> tuple[tuple[str, bytes], ...]:
    """Percent-encode ``%`` and the characters that a gRPC header value may not contain."""
    headers = Caller(name, "client", "none", source, issuer=issuer).header
    safe = "!\"#$&'()*+,/:;<=>?@[\\]^`{|}"
    return tuple((key, quote(value, safe).encode()) for key, value in headers.items())
