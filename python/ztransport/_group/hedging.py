"""Backup attempts for idempotent requests whose peer is silent.

A retry after a timeout needs time within the same deadline. Cutting the first attempt short would
fail every request that needs most of its timeout. So the first attempt keeps the whole deadline,
another peer gets a backup when half of it has passed, and the first reply wins.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from ztransport._errors import DeadlineExceeded, Error, Rejected
from ztransport._group import verdicts
from ztransport._group.calls import Call, ask
from ztransport._group.errors import detached
from ztransport._ztransport import Notifier

if TYPE_CHECKING:
    from typing import TypeAlias

    from ztransport._base.types import Metadata, Payload
    from ztransport._core.peer import Peer
    from ztransport._group.pool import Pool
    from ztransport._group.replica import Replica
    from ztransport._ztransport import Waiter

    Attempt: TypeAlias = tuple[
        float, float, Replica, Peer | None, str, bytes | None, Payload, Metadata | None
    ]
    """An attempt's start time, timeout, replica, peer, subject, key, payload and metadata.

    It is a tuple because an object would cost each idempotent request several times as much, and
    few ever need a backup.
    """

BACKUPS_MAX: Final = 2
"""The maximum number of duplicate requests (backups) that go to other peers while the first is
unanswered. Each is due after half of the remaining time.
"""

SCAN_SECONDS_MIN: Final = 0.01
"""The minimum time between two scans for requests that are due to be duplicated, since each scan
visits all idempotent requests in flight.
"""


class Superseded(Exception):
    """Interrupts the wait for a request because a duplicate sent to another peer ended the call."""

    def __init__(self, outcome: bytes | Rejected = b"") -> None:
        self._outcome = outcome

    def result(self) -> bytes:
        """Return the reply, or raise the rejection."""
        if isinstance(self._outcome, bytes):
            return self._outcome
        raise detached(self._outcome) from None


class Hedger:
    """Sends duplicates of a group's slow idempotent requests to other peers.

    It has one timer for all requests, because a timer for each would cost more.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._attempts: dict[Waiter | None, Attempt] = {}
        self._races: dict[Waiter | None, _Race] = {}
        """The requests that have been unanswered for half of their timeout, moved here from
        ``_attempts``.
        """
        self._scan_at = math.inf
        self._rescheduled = Notifier(pool.node.engine)
        pool.keep_running(self._run)

    def watch(self, waiter: Waiter, attempt: Attempt) -> None:
        """Schedule a duplicate of this request for when half of its timeout has passed."""
        self._attempts[waiter] = attempt
        if (due := attempt[0] + attempt[1] / 2) < self._scan_at:
            self._scan_at = due
            self._rescheduled.notify()

    def has_backup(self, waiter: Waiter | None) -> bool:
        """Whether a duplicate of this request was sent to another peer."""
        return waiter in self._races and bool(self._races[waiter].backups)

    def forget(self, waiter: Waiter | None) -> None:
        """Stop watching a request that has ended, and cancel its duplicates."""
        if self._attempts.pop(waiter, None) is None and waiter in self._races:
            self._races.pop(waiter).end()

    async def ask(
        self,
        call: Call,
        replica: Replica,
        payload: Payload,
        metadata: Metadata | None,
        sent: tuple[Peer | None, Waiter] | None,
    ) -> bytes:
        """Like `calls.ask`, but a slow idempotent request is also sent to another replica."""
        peer, watched = sent[0] if sent else replica.peer, None
        timeout = call.timeout if sent and call.timeout is not None else call.seconds_left()
        began = call.deadline - timeout if timeout < math.inf else 0.0

        def watch(waiter: Waiter) -> None:
            nonlocal watched
            if call.idempotent:
                attempt = began, timeout, replica, peer, call.subject, call.key, payload, metadata
                self.watch(watched := waiter, attempt)

        try:
            return await ask(call, replica, payload, metadata, watch, sent)
        except Superseded as superseded:
            return superseded.result()
        finally:
            call.has_run |= self.has_backup(watched)
            self.forget(watched)

    async def _run(self) -> None:
        pool = self._pool
        while not pool.is_closed:
            if (now := pool.now()) >= self._scan_at:
                self._scan_at = self._scan(now)
            await pool.wait(self._rescheduled, max(self._scan_at - now, SCAN_SECONDS_MIN))

    def _scan(self, now: float) -> float:
        """Send the duplicate requests that are due, and return when the next one is."""
        dues = {waiter: each[0] + each[1] / 2 for waiter, each in self._attempts.items()}
        for waiter in [waiter for waiter, due in dues.items() if due <= now]:
            assert waiter is not None
            self._races[waiter] = _Race(self._pool, waiter, self._attempts.pop(waiter))
        for waiter, race in self._races.items():
            dues[waiter] = race.advance(now)
        return min(dues.values(), default=math.inf)


class _Race:
    """An unanswered request and its duplicates at other peers, each in a background task."""

    def __init__(self, pool: Pool, waiter: Waiter, attempt: Attempt) -> None:
        began, timeout, self._silent, peer, subject, key, self._payload, self._metadata = attempt
        assert peer is not None
        self._call = Call(pool, subject, key, began, timeout)
        self._interrupt = peer._interrupt
        self._waiter = waiter
        self.backups: list[Replica] = []
        self._backup_waiters: list[Waiter] = []
        self._chances, self._due = BACKUPS_MAX, began
        self._has_ended = False

    def advance(self, now: float) -> float:
        """Send a duplicate if it is due, and a peer and retry budget are available.

        Returns the time at which the next one is due.
        """
        if now >= self._due:
            call, silent = self._call, self._silent
            replica = call.pool.balancer.pick(now, call.key, {silent, *self.backups})
            if replica is not None and call.withdraw_retry(silent):
                silent.retries += 1
                self.backups.append(replica)
                call.pool.tasks.start(self._back_up, replica)
            self._chances -= 1
            self._due = (now + call.deadline) / 2 if self._chances else math.inf
        return self._due

    async def _back_up(self, replica: Replica) -> None:
        if self._has_ended:
            return
        began = self._backup_waiters.append
        try:
            self._supersede(await ask(self._call, replica, self._payload, self._metadata, began))
        except Rejected as rejection:
            if not rejection.retry_safe:
                self._supersede(detached(rejection))
        except (Error, Superseded, TypeError):
            # Ignore the duplicate's failure: the original request decides the outcome. A
            # `TypeError` means that the caller has mutated its metadata meanwhile.
            return

    def _supersede(self, outcome: bytes | Rejected) -> None:
        """Wake the caller with a duplicate's outcome; count the original request as timed out."""
        if self._interrupt(self._waiter, Superseded(outcome)):
            overtaken = DeadlineExceeded("no answer before that of a second attempt")
            verdicts.report(self._call.pool, self._silent, overtaken)

    def end(self) -> None:
        self._has_ended = True
        for waiter in self._backup_waiters:
            self._interrupt(waiter, Superseded())
