"""Decides which replicas get calls, from the ends of calls, probes and health checks.

Groups, publishers and the edge only report here, and then read the verdict from the replica.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ztransport._errors import (
    ConnectFailed,
    ConnectionLost,
    DeadlineExceeded,
    Error,
    HandlerFailure,
    Overloaded,
    Rejected,
    ShuttingDown,
)
from ztransport._group import health
from ztransport._group.replica import Replica, described

if TYPE_CHECKING:
    from ztransport._group.pool import Pool

PEER_FAILURES: Final = (ConnectionLost, DeadlineExceeded, HandlerFailure, Overloaded, ShuttingDown)
"""Errors that count against a peer's health. Any other error is blamed on the call, not the peer.
"""


def _succeeded(pool: Pool, replica: Replica) -> None:
    """Update a replica's health after it has answered a call."""
    if replica.failures:
        pool.balancer.succeeded(replica)
    if replica.health in health.DOUBTFUL:
        _end_doubt(pool, replica)
    replica.activity.answered_at, replica.is_failing = pool.now(), False


def _end_doubt(pool: Pool, replica: Replica) -> None:
    is_stalled = replica.health == "stalled"
    if is_stalled and replica.is_unhealthy:
        replica.activity.was_only_busy(pool.now())
    # A server that is in service stays unavailable. Otherwise a proxy that refuses all checks
    # would make it flap with the traffic.
    if is_stalled or (replica.is_unhealthy and not replica.activity.refuses_all_calls):
        checked(pool, replica, "serving")


def report(pool: Pool, replica: Replica, error: Error | None) -> None:
    """Update a replica's counters and health at the end of a call; `None` is a reply."""
    if error is None:
        _succeeded(pool, replica)
        return
    if pool.is_grpc and not pool.is_shared:
        replica.is_failing |= health.is_server_error(error)
        if health.is_unavailable(error):
            replica.activity.note_refusal(pool.now())
        elif health.is_answer(error):
            _succeeded(pool, replica)
    if isinstance(error, Rejected) and not error.retry_safe:
        # A rejection comes from the application, so the peer works.
        pool.balancer.succeeded(replica)
        return
    replica.errors += 1
    replica.timeouts += isinstance(error, DeadlineExceeded)
    if replica.peer is None or not replica.peer._takes_calls:
        pool.disconnected(replica)
        return
    replica.note_error(error)
    is_excused = is_blameless(pool, error) or pool.is_upstream_error(error)
    if is_excused and isinstance(error, DeadlineExceeded):
        is_excused = not replica.times_out_alone(pool.replicas.values())
        pool.probe(replica)  # This ejects the peer if it is the one that is frozen.
    if pool.is_grpc and health.is_unavailable(error):
        # A full proxy holds other calls, whereas one whose server is down fails them all.
        is_excused = replica.running > 1 and replica.activity.is_answering(pool.now())
    if isinstance(error, PEER_FAILURES) and not is_excused and not pool.is_shared:
        count_failure(pool, replica, error)


def overtaken(pool: Pool, replica: Replica) -> None:
    """Eject a proxy that owes replies although the server behind it answers through another."""
    replica.note_error(error := DeadlineExceeded("its server answers only through other peers"))
    count_failure(pool, replica, error)


def is_blameless(pool: Pool, error: Error) -> bool:
    """Whether an error is a `ShuttingDown` that says nothing about the peer.

    A gRPC server's GOAWAY may have been for a connection that is replaced by now, and a
    draining node refuses its own calls once its handlers have ended.
    """
    return type(error) is ShuttingDown and (pool.is_grpc or pool.node._is_draining)


def queued(pool: Pool, replica: Replica) -> None:
    """Count a one-way message or a stream that was handed to a replica.

    If the replica was ejected and this was its trial call, it returns to service. Otherwise its
    count of failures stays, because there is no reply to show that it works.
    """
    replica.calls += 1
    if replica.is_on_trial:
        pool.balancer.succeeded(replica)


def count_failure(pool: Pool, replica: Replica, error: Error) -> None:
    """Count a failure that is the replica's own fault, and eject it if that is due."""
    is_timeout = isinstance(error, DeadlineExceeded)
    if pool.balancer.failed(replica, pool.now(), is_timeout=is_timeout):
        replica.ejections += 1
        pool.probe(replica)
        _log_ejection(pool, replica, described(error))


def _log_ejection(pool: Pool, replica: Replica, reason: str) -> None:
    if pool.log is not None:
        with suppress(Exception):  # Log handlers are application code, and may raise.
            pool.log.ejected(pool.name, replica.name, reason)


def checked(pool: Pool, replica: Replica, found: health.Health) -> None:
    """Apply the result of a health check."""
    is_only_full = found == "unavailable" and replica.activity.is_only_full(pool.now())
    if is_only_full and replica.health == "serving":
        found = "serving"
    is_new, replica.health = found != replica.health, found
    if found not in health.DOUBTFUL:
        _apply_health(pool, replica, is_healthy=found == "serving", is_new=is_new)
    else:
        replica.is_responsive = True  # If failed calls have ejected it, it may get its trial.
    if is_new:
        review_doubtful(pool)


def review_doubtful(pool: Pool) -> None:
    """Keep doubtful servers out of service while another is serving, and otherwise use them.

    A serving one that reconnects still counts. One whose own checks hang is no better than a
    stalled one: if all checks hang, the first server to answer would otherwise get all calls.
    """
    replicas = pool.replicas.values()
    serving = [
        each
        for each in replicas
        if each.health == "serving" and (each.is_connected or each.is_pending)
    ]
    has_checked = any(not each.activity.loses_checks for each in serving)
    for replica in [each for each in replicas if each.health in health.DOUBTFUL]:
        has_better = has_checked if replica.health == "stalled" else bool(serving)
        is_new = has_better != replica.is_unhealthy
        _apply_health(pool, replica, is_healthy=not has_better, is_new=is_new)
    pool.changed.notify()


def _apply_health(pool: Pool, replica: Replica, *, is_healthy: bool, is_new: bool) -> None:
    replica.ejections += not is_healthy and not replica.is_ejected
    is_responsive = replica.health != "silent"
    pool.balancer.checked(replica, is_healthy=is_healthy, is_responsive=is_responsive)
    if is_new and not is_healthy:
        error = ConnectFailed(f"its health check finds it {replica.health}")
        replica.note_error(error)
        _log_ejection(pool, replica, error.cause)
