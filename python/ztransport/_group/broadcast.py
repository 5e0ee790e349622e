"""Calls to all replicas of a group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from ztransport._errors import Error
from ztransport._group import quorums, verdicts
from ztransport._group.calls import Call, frozen
from ztransport._group.deferred import DeferredRequests, Request
from ztransport._group.pool import outlast
from ztransport._ztransport import Router, Tally
from ztransport.config import COUNT_MAX, REQUEST_TIMEOUT_SECONDS, check_range, check_seconds

if TYPE_CHECKING:
    from ztransport._base.types import Metadata, Payload
    from ztransport._group.pool import Pool


class Tallies:
    """Creates the `Tally` of each broadcast, and continues the requests that the extension defers.

    The extension defers a request that has failed, has no connection yet, or whose reply affects a
    replica's health. One background task handles them all, because a request may fail after its
    caller has returned with a quorum.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self.router = Router(pool.node.engine, pool)
        self._deferred = DeferredRequests(pool)
        pool.keep_running(self._run)

    def broadcast(
        self,
        subject: str,
        payload: Payload,
        quorum: int | None,
        timeout: float | None,
        metadata: Metadata | None,
    ) -> Tally:
        """Check the arguments of ``request_all``, and return its tally. Any thread may call this.

        The payload and the metadata are copied, because the requests may outlive the call.
        """
        if quorum is not None and not (type(quorum) is int and 1 <= quorum <= COUNT_MAX):
            check_range("quorum", quorum, 1, COUNT_MAX)
        if timeout is not REQUEST_TIMEOUT_SECONDS and timeout is not None:
            check_seconds("timeout", timeout)
        if type(payload) is not bytes:
            payload = frozen(self._pool, payload)
        if metadata:
            metadata = list(metadata) if isinstance(metadata, Sequence) else {**metadata}
        return Tally(self.router, subject, payload, metadata, self._pool.now(), timeout, quorum)

    def message(
        self, subject: str, payload: Payload, timeout: float | None, metadata: Metadata | None
    ) -> Tally:
        """Check the arguments of ``send_all``, and return its tally.

        The payload and the metadata are not copied, because every send ends before the call does.
        """
        if timeout is not REQUEST_TIMEOUT_SECONDS and timeout is not None:
            check_seconds("timeout", timeout)
        return Tally(self.router, subject, payload, metadata, self._pool.now(), timeout)

    async def finish(self, tally: Tally) -> dict[str, bytes | Error]:
        """Complete a broadcast that the extension could not, and return its results.

        Either too few nodes were connected, so that nothing was sent, or a request was deferred.
        """
        call = self.call_of(tally)
        if not tally.size:
            await self._begin(call, tally)
        while True:
            await self._wait_for_decision(call, tally)
            if (results := tally.success()) is not None:
                return results
            if not (substitutes := await quorums.wait_for_substitutes(call, tally)):
                raise call.final(quorums.missed(tally))
            for replica in substitutes:
                self._deferred.send(Request(call, tally, tally.reopen(replica), replica))

    async def _begin(self, call: Call, tally: Tally) -> None:
        with call:
            await call.wait_for_connection()
            if tally.quorum is not None:
                await quorums.wait_for_nodes(call, self.router, tally.quorum)
        if (waiter := tally.request_all(call.seconds_left())) is not None:
            await waiter
        if not tally.size:
            raise call.final(self._pool.closed_error())

    async def _wait_for_decision(self, call: Call, tally: Tally) -> None:
        pool = self._pool
        pool.resume()
        self._handle_deferred()
        while not tally.is_decided:
            if pool.is_closed:
                # The open requests are failed here, because the engine stops when its last node
                # closes, and would never end them.
                call.has_run = True
                for position in range(tally.size):
                    tally.put(position, call.final(pool.closed_error()))
            else:
                await pool.wait(tally)
                self._handle_deferred()

    async def join(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the broadcasts' requests, even if this task is cancelled."""
        if self.router.broadcasts:
            self._pool.resume()
            await outlast(self._pool.node, self.router.idle, seconds)

    def call_of(self, tally: Tally, key: bytes | None = None, *, idempotent: bool = False) -> Call:
        """Return a `Call` with a tally's subject and deadline, for its retries and errors."""
        return Call(self._pool, tally.subject, key, tally.began, tally.timeout, idempotent)

    async def _run(self) -> None:
        while True:
            self._handle_deferred()
            if self._pool.is_closed:
                return
            await self._pool.wait(self.router.changed)

    def _handle_deferred(self) -> None:
        for tally, position, outcome in self.router.take_deferred():
            call, (replica, peer) = self.call_of(tally), tally.slot(position)
            if isinstance(outcome, bytes):
                verdicts.replied(self._pool, replica, call.subject)
            elif outcome is None:
                self._deferred.send(Request(call, tally, position, replica))
            else:
                call.report(replica, peer, outcome)
                self._deferred.retry(Request(call, tally, position, replica), outcome)
