"""One call through a group: its attempts, each at one replica, within one deadline."""

from __future__ import annotations

import math
import random
from typing import TYPE_CHECKING, Final

from ztransport._base.buffers import checked_view, snapshot
from ztransport._errors import (
    Closed,
    ConnectionLost,
    DeadlineExceeded,
    Error,
    LimitExceeded,
    NotSupported,
    Overloaded,
    ShuttingDown,
)
from ztransport._group import verdicts
from ztransport._group.errors import detached
from ztransport._group.retries import retry_cost
from ztransport.config import COUNT_MAX, check_seconds

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Self

    from ztransport._base.types import Metadata, Payload
    from ztransport._core.peer import Peer
    from ztransport._core.stream import Stream
    from ztransport._group.pool import Pool
    from ztransport._group.replica import Replica
    from ztransport._group.retries import Cost
    from ztransport._ztransport import Waiter

ATTEMPTS_MIN: Final = 3
"""A call through a group tries each peer once. If that makes fewer attempts than this, it pauses
and tries the peers again.
"""

PAUSE_SECONDS: Final = 0.05

TRANSIENT: Final = (ConnectionLost, DeadlineExceeded, Overloaded, ShuttingDown)
"""Errors after which a retry at the same peer may succeed."""

SIZE_LIMITS: Final = ("message_bytes_max", "metadata_bytes_max")
"""The limits on a call's size, which a peer advertises and a `LimitExceeded` names."""

OPENING_LIMIT: Final = "opening_payload"
"""The limit on the payload that opens a stream, which all peers share."""


class Call:
    """The state of a call over all its attempts.

    In its ``with`` block the call counts as running, so the group's block waits for it.
    """

    def __init__(
        self,
        pool: Pool,
        subject: str,
        key: bytes | None,
        began: float,
        timeout: float | None,
        idempotent: bool = False,
    ) -> None:
        self.pool = pool
        self.subject = subject
        self.key = key
        self.timeout = timeout
        self.deadline = math.inf if timeout is None else began + check_seconds("timeout", timeout)
        self.idempotent = idempotent
        self.tried: set[Replica] = set()
        self.has_run = False
        """Whether an attempt that has not replied may have reached a handler."""
        self._attempts = 0
        self._error: Error | None = None
        self._fallbacks: Iterator[Replica] | None = None

    def __enter__(self) -> Self:
        if self.pool.is_closing:
            raise self.final(self.pool.closed_error())
        self.pool.resume()
        self.pool.counts.count_running()
        return self

    def __exit__(self, *_: object) -> None:
        self.pool.counts.end()
        if self.pool.is_closing:
            self.pool.changed.notify()

    def seconds_left(self) -> float:
        """Return the seconds until the deadline."""
        seconds = self.deadline - self.pool.now()
        return seconds if seconds > 0.0 else 0.0  # noqa: FURB136 (`max` is much slower)

    def renew(self, deadline: float) -> None:
        """Start the timeout again, but end no later than ``deadline``."""
        timeout = math.inf if self.timeout is None else self.timeout
        self.deadline = min(self.pool.now() + timeout, deadline)

    async def next_replica(self) -> Replica:
        """Choose the replica for the next attempt, and wait for a connection if there is none."""
        pool = self.pool
        while (replica := self._pick()) is None:
            if not any(each.is_connected for each in self.tried):
                await self.wait_for_connection()
            elif self._may_try_again():
                await pool.sleep(random.uniform(PAUSE_SECONDS / 2, PAUSE_SECONDS))  # noqa: S311
            else:
                assert self._error is not None
                raise self.final(detached(self._error))
            self.tried, self._fallbacks = set(), None
        return replica

    def _pick(self) -> Replica | None:
        pool = self.pool
        if not self.tried:
            return pool.balancer.pick(pool.now(), self.key)
        self._fallbacks = self._fallbacks or pool.balancer.fallbacks(pool.now, self.key, self.tried)
        return next(self._fallbacks, None)

    def _may_try_again(self) -> bool:
        is_transient = isinstance(self._error, TRANSIENT)
        return (
            is_transient
            and self._attempts < ATTEMPTS_MIN
            and self.seconds_left() > 2 * PAUSE_SECONDS
        )

    async def wait_for_connection(self) -> None:
        """Wait until a replica is connected. Raises `DeadlineExceeded` with the reasons."""
        pool = self.pool
        while pool.balancer.is_empty:
            if pool.is_closing:
                raise self.final(pool.closed_error())
            if pool.node._has_stopped_calling:
                raise self.final(ShuttingDown("this node was drained"))
            if not await pool.wait(pool.changed, self.seconds_left()):
                raise self.final(pool.no_peer())

    def report(self, replica: Replica, peer: Peer | None, error: Error) -> None:
        """Record a failed attempt at a request, and add its peer and subject to the error."""
        if peer is not None:
            peer._name(error, self.subject, self.timeout)
        self.ended(replica, error)

    def ended(self, replica: Replica, error: BaseException | None, is_stream: bool = False) -> None:
        """Report the end of an attempt, as for `verdicts.report`."""
        verdicts.report(self.pool, replica, error, self.subject, "", is_stream)

    def retries(self, replica: Replica, error: Error) -> bool:
        """Decide whether another attempt follows a failed one. If not, ``error`` is final."""
        cost = self._cost(replica, error)
        self.has_run |= not error.retry_safe
        is_in_time = self.seconds_left() > 0
        if (
            cost == "never"
            or not is_in_time
            or (cost == "budget" and not self.withdraw_retry(replica))
        ):
            self.final(error)
            return False
        replica.retries += 1
        if replica.is_connected:
            self.tried.add(replica)
            self._attempts += 1
            # Keep a copy of the error, which has no traceback. The original's would hold this call
            # and its payload in a reference cycle.
            self._error = detached(error)
        return True

    def _cost(self, replica: Replica, error: Error) -> Cost:
        if self.pool.is_grpc:
            if isinstance(error, LimitExceeded | NotSupported):
                return "never"  # The call itself is at fault, and must not use up the budget.
            # A gRPC call that never started because its connection ended is retried without using
            # the budget. That includes `Closed`: a connection may end just before a stream opens on
            # it.
            if isinstance(error, ConnectionLost | ShuttingDown) and error.retry_safe:
                return "free"
        if error.retry_safe and (
            self._may_try_next_proxy(error) or verdicts.is_blameless(self.pool, error)
        ):
            return "free"
        # A connection that ends without a failure reports `Closed` to the calls that wait for it.
        is_open = not self.pool.is_closing and not self.pool.node._is_closed
        if isinstance(error, Closed) and error.retry_safe and is_open:
            return "free"
        if isinstance(error, LimitExceeded) and error.retry_safe:
            if error._limit == OPENING_LIMIT:
                return "never"
            if error._limit is not None and error._limit in SIZE_LIMITS:
                return "free" if self._finds_larger(error._limit, replica) else "never"
        return retry_cost(
            error,
            idempotent=self.idempotent,
            is_connected=replica.is_connected,
            has_run=self.has_run,
        )

    def _may_try_next_proxy(self, error: Error) -> bool:
        """Whether a proxy cannot reach its server, and the call has not tried all the others.

        Such a proxy stays in service, so all its calls must move on. Further rounds need the retry
        budget, or they would multiply the load while the server itself is down.
        """
        is_unforwarded = not isinstance(error, Overloaded) and self.pool.is_upstream_error(error)
        return is_unforwarded and self._attempts + 1 < len(self.pool.replicas)

    def _finds_larger(self, limit: str, refusing: Replica) -> bool:
        """Rule out the peers that would refuse an oversized call too; return if any are left."""
        replicas, refused = self.pool.replicas.values(), _advertised(limit, refusing)
        self.tried.update(each for each in replicas if _advertised(limit, each) <= refused)
        self._fallbacks = None
        return any(each.is_connected and each not in self.tried for each in replicas)

    def withdraw_retry(self, replica: Replica) -> bool:
        """Pay for a retry from the group's budget, or else count a denial at ``replica``."""
        is_paid = self.pool.budget.withdraw(self.pool.now())
        replica.retries_denied += not is_paid
        return is_paid

    def final(self, error: Error) -> Error:
        """Turn an attempt's error into the whole call's: retry-safe only if every attempt was."""
        if self.has_run and error.retry_safe:
            error.retry = "unknown"
        error._call = error._call or ("call", self.subject, f"<Group {self.pool.name}>")
        return error


class StreamCall(Call):
    """The opening of a stream through a group.

    Streams are balanced by their own count, not with requests, so that an idle stream does not keep
    requests away from its peer.
    """

    async def next_replica(self) -> Replica:
        """Choose the replica with the fewest streams."""
        chosen = await super().next_replica()
        if self.key is not None or self.tried or chosen.is_ejected:
            return chosen
        fewest = min([chosen, *self.pool.balancer.healthy], key=_streams)
        return self.pool.balancer.unless_failing(fewest, self.subject, load=_streams)


def _streams(replica: Replica) -> int:
    peer = replica.peer
    return peer._streams_open if peer and peer._takes_calls else COUNT_MAX


def _advertised(limit: str, replica: Replica) -> int:
    """Return one of a peer's `SIZE_LIMITS`; 0 if it is not known."""
    return (replica.peer and getattr(replica.peer, f"_{limit}")) or 0


def frozen(pool: Pool, payload: Payload) -> Payload:
    """Copy a mutable payload, so that every attempt sends the same bytes.

    One that is too large for this node and for every peer is not copied, but refused when sent.
    Any thread may call this.
    """
    size = checked_view(payload).nbytes
    may_fit = size <= pool.node._limits.message_bytes_max or any(
        size <= _advertised("message_bytes_max", each) for each in (*pool.replicas.values(),)
    )
    return snapshot(payload) if may_fit else payload


def begin(
    pool: Pool,
    replica: Replica,
    subject: str,
    payload: Payload,
    timeout: float | None,
    metadata: Metadata | None,
) -> Waiter:
    """Start one attempt at a request. The caller must call ``replica.end`` afterwards."""
    peer = replica.peer
    if peer is None or not peer._takes_calls or replica.spares:
        replica.running += 1
        peer = pool.usable(replica)
        replica.calls += 1
    else:
        replica.begin()
    if pool.is_real_time or timeout is None:
        return peer._request(subject, payload, timeout, metadata)
    waiter = peer._request(subject, payload, None, metadata)
    pool.tasks.start(_expire, pool, peer, waiter, pool.now() + check_seconds("timeout", timeout))
    return waiter


async def _expire(pool: Pool, peer: Peer, waiter: Waiter, deadline: float) -> None:
    """Time a request out by the event loop's mock clock, which the engine's timers ignore."""
    await pool.sleep(deadline - pool.now())
    peer._interrupt(waiter, DeadlineExceeded("no answer before the deadline"))


def abandon(pool: Pool, replica: Replica, waiter: Waiter | None, cause: BaseException) -> None:
    """End an attempt at a request whose task was cancelled."""
    if waiter is not None:
        waiter.cancel()
        report_cancellation(pool, replica, cause)
        # Probe the peer: if callers only ever cancel, no timeout would reveal that it is frozen.
        pool.probe(replica)


def report_cancellation(pool: Pool, replica: Replica, cause: BaseException) -> None:
    """Report a cancelled attempt, as a timeout if a Trio cancel scope has expired."""
    if getattr(cause, "source", None) == "deadline":  # `trio.Cancelled` has it since Trio 0.31.
        cause = DeadlineExceeded("no answer before the deadline of a cancel scope")
    verdicts.report(pool, replica, cause)


async def open_stream(  # noqa: C901 - its callbacks share the current replica
    call: Call, payload: Payload, metadata: Metadata | None, deadline: float = math.inf
) -> Stream:
    """Open a stream at one of a group's peers, within the timeout of ``call``.

    ``deadline`` is that of the whole gRPC call. If a gRPC server refuses the stream after it was
    opened, ``call`` chooses the peer at which it is opened again.

    No other task runs between the choice of a peer and the opening. Otherwise several tasks could
    count on a connection's last free stream, and all but one would queue behind calls that may
    never end.
    """
    pool = call.pool
    if pool.is_grpc:  # The retries of a gRPC stream are paid from the budget, so it earns some.
        pool.counts.count_call()
    replica: Replica

    def on_end(error: BaseException | None) -> None:
        call.ended(replica, error, is_stream=True)

    async def next_peer(error: Error) -> Peer:
        nonlocal replica
        call.ended(replica, error)
        call.renew(deadline)
        if not call.retries(replica, error):
            raise error
        replica = await call.next_replica()
        replica.calls += 1
        # If this connection has just ended, it refuses the stream, which then asks again.
        peer = replica.connection()
        assert peer is not None
        return peer

    while True:
        replica = await call.next_replica()
        try:
            stream = pool.usable(replica).open_stream(
                call.subject, payload, metadata=metadata, timeout=call.seconds_left()
            )
            if pool.is_grpc:
                stream._call_timeout, stream._next_peer = deadline - pool.now(), next_peer
            await stream._enter(may_yield=False)
        except Error as error:
            call.ended(replica, error)
            if not call.retries(replica, error):
                raise
        except BaseException as cause:
            report_cancellation(pool, replica, cause)
            raise
        else:
            verdicts.queued(pool, replica)
            stream._on_end = on_end
            return stream


async def ask(
    call: Call,
    replica: Replica,
    payload: Payload,
    metadata: Metadata | None,
    began: Callable[[Waiter], object] = id,
    sent: tuple[Peer | None, Waiter] | None = None,
) -> bytes:
    """Send a request to one replica, and return the reply.

    ``began`` is called with the request's waiter, through which the caller can interrupt it. If
    ``sent`` is given, nothing is sent: it has the peer and the waiter of a request in flight.
    """
    pool, (peer, waiter) = call.pool, sent or (replica.connection(), None)
    try:
        waiter = waiter or begin(
            pool, replica, call.subject, payload, call.seconds_left(), metadata
        )
        began(waiter)
        await waiter
        reply: bytes = waiter.unwrap()
    except Error as error:
        call.report(replica, peer, error)
        raise
    except BaseException as cause:
        abandon(pool, replica, waiter, cause)
        raise
    finally:
        replica.end()
    if verdicts.needs_verdict(pool, replica, call.subject):
        call.ended(replica, None)
    return reply
