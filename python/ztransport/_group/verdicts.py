"""Decides which replicas get calls, from the ends of calls, probes and health checks.

Groups, publishers and the edge only report here, and then read the verdict from the replica.

The deadline of a Trio cancel scope counts as a timeout, from Trio 0.31 on. After any other
cancellation, such as by `asyncio.timeout`, the replica is probed, and ejected only if that fails.

A replica that fails every call at once looks idle, and would attract most calls. So after a stream
or a gRPC call has failed there, it gets at most an equal share of that subject's calls until one
succeeds. A stream's outcome is known when it is closed or dropped, and never ejects its replica.
Rejections such as `NOT_FOUND` are usually the right reply, and count as failures only if one server
keeps rejecting what the others accept.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ztransport._errors import (
    ConnectFailed,
    ConnectionLost,
    DeadlineExceeded,
    Error,
    HandlerFailure,
    Overloaded,
    ShuttingDown,
)
from ztransport._group import health
from ztransport._group.balancer import FAILURES_MAX, REMEMBERED_MAX, Balancer, trim
from ztransport._group.replica import Replica, described
from ztransport._group.retries import is_final_rejection

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport._base.log import Log
    from ztransport._core.node import Node
    from ztransport._ztransport import Notifier

PEER_FAILURES: Final = (ConnectionLost, DeadlineExceeded, HandlerFailure, Overloaded, ShuttingDown)
"""Errors that count against a peer's health. Any other error is blamed on the call, not the peer.
"""

_REJECTIONS: Final = health.APPLICATION_STATUSES | {7, 16}
"""The statuses that are usually the call's fault, including the two that deny access."""

SUSPICION_MAX: Final = 4
"""Limit of `Replica.suspicion`, so that a few successes end it."""


class ReplicaSet(ABC):
    """The state by which a group ejects and restores replicas. `Pool` adds the connections.

    The extension's `Router` reads ``is_grpc``, ``is_real_time``, ``replicas`` and ``balancer`` by
    name, which mypy cannot see. It reads them once, so they are never assigned again.
    """

    def __init__(self, node: Node, name: str, changed: Notifier, *, is_grpc: bool) -> None:
        self.node, self.name, self.is_grpc = node, name, is_grpc
        self.log: Log | None = node._log
        """The log for outages and ejections; `None` if the pool's owner logs them itself."""
        self.is_shared = False
        """Whether the calls are those of other programs, as at the edge. Their failures then eject
        no replica, because any client could cause them.
        """
        self.is_upstream_error: Callable[[Error], bool] = lambda _: False
        """Whether an error may be that of a server behind the peer, and so ejects nobody."""
        self.is_real_time = node._driver.is_real_time()
        self.now = time.monotonic if self.is_real_time else node._driver.now
        self.replicas: dict[str, Replica] = {}
        self.balancer: Balancer[Replica] = Balancer(self._log_restoration)
        self.changed = changed
        """Wakes its waiters when a dial or a connection ends, the replicas or their health change,
        or the pool closes.
        """
        self.peer_changes = 0
        """How many times a replica has connected or disconnected."""

    @abstractmethod
    def probe(self, replica: Replica) -> None:
        """Check in the background that a peer responds."""

    def disconnected(self, replica: Replica) -> None:
        """Give a replica no calls until it has a new connection."""
        if replica.is_connected:
            self.balancer.disconnected(replica)
            replica.is_pending = True
            self.peer_changes += 1
            self.changed.notify()

    def log_ejection(self, replica: Replica, reason: str) -> None:
        """Log that a replica has been ejected."""
        if self.log is not None:
            with suppress(Exception):  # Log handlers are application code, and may raise.
                self.log.ejected(self.name, replica.name, reason)

    def _log_restoration(self, replica: Replica) -> None:
        if self.log is not None and not replica.is_removed:
            with suppress(Exception):  # Log handlers are application code, and may raise.
                self.log.restored(self.name, replica.name)


def report(
    pool: ReplicaSet,
    replica: Replica,
    error: BaseException | None,
    subject: str = "",
    caller: object = "",
    is_stream: bool = False,
) -> None:
    """Record the end of a call: a reply (`None`), an `Error`, or any other exception if cancelled.

    ``caller`` is a client of the edge. A stream may fail after hours of work, so it ejects nobody.
    """
    if error is None:
        answered(pool, replica)
        replica.succeeded_at = replica.activity.answered_at
        if replica.failures and not is_stream:
            pool.balancer.succeeded(replica)
        if replica.suspicion or replica.failing_callers:
            _lower_suspicion(replica, subject, caller)
        return
    if health.status_of(error) in health.APPLICATION_STATUSES:
        answered(pool, replica)
    replica.activity.refused += health.is_unavailable(error)
    replica.activity.risks_calls |= health.is_abandoned(error)
    if isinstance(error, Error) and subject and (pool.is_grpc or is_stream):
        _raise_suspicion(pool, replica, error, subject, caller)
    if isinstance(error, Error) and not is_stream:
        _count_error(pool, replica, error)


def needs_verdict(pool: ReplicaSet, replica: Replica, subject: str) -> bool:
    """Whether the reply to a request can change a replica's health. Most replies cannot.

    `Router::needs_verdict` in the extension has the same condition. Hot paths skip this call for a
    ZT/1 replica that has no failures and no suspicion.
    """
    is_suspected = subject in replica.suspicion or (subject, "") in replica.failing_callers
    return pool.is_grpc or replica.failures > 0 or is_suspected


def replied(
    pool: ReplicaSet, replica: Replica, subject: str, rejection: Error | None = None
) -> None:
    """Record the reply to a request that has no caller at an edge, or its final rejection."""
    if needs_verdict(pool, replica, subject):
        report(pool, replica, rejection, subject)


def answered(pool: ReplicaSet, replica: Replica) -> None:
    """Record a call's result or first message, which show that a server has accepted the call."""
    if replica.health == "stalled":  # An unavailable server may only be finishing its old calls.
        checked(pool, replica, "serving")
    replica.activity.answered_at, replica.activity.risks_calls = pool.now(), False


def _raise_suspicion(
    pool: ReplicaSet, replica: Replica, error: Error, subject: str, who: object
) -> None:
    suspicion, weight = replica.suspicion, 0.0
    if health.status_of(error) in _REJECTIONS and not pool.is_shared:
        # Rejections count only in a long run, while another server accepts such calls.
        if subject not in suspicion or replica.rejecting_since == math.inf:
            replica.rejecting_since = pool.now()
        is_outlier = _is_accepted_elsewhere(pool, replica, subject)
        weight = (1 if is_outlier else -1) / FAILURES_MAX
    elif (subject, who) not in replica.failing_callers:
        # The fault may be one caller's, so it takes a second caller to steer all. If each had to
        # find out for itself, a broken server would get all occasional callers.
        replica.failing_callers[subject, who] = True
        weight = 1
    suspicion[subject] = min(max(suspicion.get(subject, 0) + weight, 0), SUSPICION_MAX)
    trim(suspicion, REMEMBERED_MAX // 2)
    trim(replica.failing_callers, REMEMBERED_MAX // 2)


def _is_accepted_elsewhere(pool: ReplicaSet, replica: Replica, subject: str) -> bool:
    """Whether a server answers calls, and does not reject the subject as ``replica`` does.

    A hung server rejects nothing either, so it takes an answer. One with long calls answers
    rarely, so an older answer counts too if it came well into the run of rejections.

    A batch of long calls after a quiet spell has no answers at first. Most of the servers rarely
    hang just then, so their silence counts, until their calls fail or ``replica`` accepts one.
    """
    others = [each for each in pool.balancer.healthy if subject not in each.suspicion]
    is_new_batch = replica.rejecting_since - replica.succeeded_at > health.ANSWER_SECONDS
    if is_new_batch and 2 * len(others) > len(pool.balancer.healthy):
        return True
    since = min(pool.now() - health.ANSWER_SECONDS, replica.rejecting_since + health.ANSWER_SECONDS)
    return any(each.activity.answered_at > since for each in others)


def _lower_suspicion(replica: Replica, subject: str, caller: object) -> None:
    if subject in replica.suspicion:
        replica.rejecting_since = math.inf
    level = replica.suspicion.pop(subject, 0)
    # A caller's recovery ends it, or one caller could raise it again and again.
    if not replica.failing_callers.pop((subject, caller), False) and level > 1:
        replica.suspicion[subject] = level - 1


def _count_error(pool: ReplicaSet, replica: Replica, error: Error) -> None:
    if is_final_rejection(error):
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


def overtaken(pool: ReplicaSet, replica: Replica) -> None:
    """Eject a proxy that owes replies although the server behind it answers through another."""
    replica.note_error(error := DeadlineExceeded("its server answers only through other peers"))
    count_failure(pool, replica, error)


def is_blameless(pool: ReplicaSet, error: Error) -> bool:
    """Whether an error is a `ShuttingDown` that says nothing about the peer.

    A gRPC server's GOAWAY may have been for a connection that is replaced by now, and a
    draining node refuses its own calls once its handlers have ended.
    """
    return type(error) is ShuttingDown and (pool.is_grpc or pool.node._is_draining)


def queued(pool: ReplicaSet, replica: Replica) -> None:
    """Count a one-way message or a stream that was handed to a replica.

    If the replica was ejected and this was its trial call, it returns to service. Otherwise its
    count of failures stays, because there is no reply to show that it works.
    """
    replica.calls += 1
    if replica.is_on_trial:
        pool.balancer.succeeded(replica)


def count_failure(pool: ReplicaSet, replica: Replica, error: Error) -> None:
    """Count a failure that is the replica's own fault, and eject it if that is due."""
    is_timeout = isinstance(error, DeadlineExceeded)
    if pool.balancer.failed(replica, pool.now(), is_timeout=is_timeout):
        replica.ejections += 1
        pool.probe(replica)
        pool.log_ejection(replica, described(error))


def while_unanswered(pool: ReplicaSet, replica: Replica) -> health.Health:
    """Judge a server whose check waits on a live connection.

    Our own calls may occupy its workers. They explain the wait until one ends unanswered, or they
    pile up, as those with a key do. Streams that are older than a passed check explain nothing.
    """
    activity, load = replica.activity, replica.load
    has_calls = replica.running or (load and replica.calls > activity.calls_checked)
    least = min((each.load for each in pool.balancer.healthy), default=load)
    is_busy = has_calls and not activity.risks_calls and load <= 2 * least + FAILURES_MAX
    is_behind_upload = replica.check is not None and replica.check.is_behind_upload
    if (is_busy or is_behind_upload) and replica.health == "serving":
        return "serving"
    return activity.while_unanswered(pool.now(), replica.health)


def checked(pool: ReplicaSet, replica: Replica, found: health.Health) -> None:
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


def review_doubtful(pool: ReplicaSet) -> None:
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


def _apply_health(pool: ReplicaSet, replica: Replica, *, is_healthy: bool, is_new: bool) -> None:
    replica.ejections += not is_healthy and not replica.is_ejected
    is_responsive = replica.health != "silent"
    pool.balancer.checked(replica, is_healthy=is_healthy, is_responsive=is_responsive)
    if is_new and not is_healthy:
        error = ConnectFailed(f"its health check finds it {replica.health}")
        replica.note_error(error)
        pool.log_ejection(replica, error.cause)
