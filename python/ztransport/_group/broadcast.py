"""Calls to all replicas of a group."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from ztransport._errors import ConfigurationError, Error
from ztransport._group.calls import ask
from ztransport._ztransport import Notifier

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ztransport._group.calls import Call
    from ztransport._group.pool import Tasks
    from ztransport._group.replica import Replica
    from ztransport._types import Metadata, Payload

Result = TypeVar("Result")


async def at_replica(
    call: Call, replica: Replica, attempt: Callable[[], Awaitable[Result]]
) -> Result | Error:
    """Make a call at one replica, and return its result or its error.

    If the replica's connection is being replaced, it waits for the new one, so that a running
    replica misses no broadcast.
    """
    pool = call.pool
    while True:
        while replica.is_pending and await pool.wait(replica.dialled, call.left()):
            pass
        if not replica.is_connected:
            return call.final(pool.unreachable(replica))
        try:
            return await attempt()
        except ConfigurationError:
            raise
        except Error as error:
            if not error.retry_safe or not replica.is_pending:
                return error.with_traceback(None)


class Broadcast:
    """Sends a request to every replica, in tasks that continue if the caller stops waiting."""

    def __init__(self, call: Call, payload: Payload, metadata: Metadata | None) -> None:
        self._call = call
        self._payload = payload
        self._metadata = metadata
        self._results: dict[str, bytes | Error] = {}
        self._replies = 0
        self._caller_error: Exception | None = None
        self._progress = Notifier(call.pool.node.engine)

    async def run(self, tasks: Tasks, quorum: int | None) -> dict[str, bytes | Error]:
        """Return the results once ``quorum`` replicas have replied, or all requests have ended."""
        pool = self._call.pool
        replicas = list(pool.replicas.values())
        for replica in replicas:
            tasks.start(self._request, replica)
        needed = quorum or len(replicas)
        while self._caller_error is None:
            if self._replies >= needed or len(self._results) == len(replicas):
                return dict(self._results)
            if pool.is_closed:
                # The tasks may never report: they are cancelled when the loop's last node closes.
                self._call.has_run = True
                closed = {each.name: self._call.final(pool.closed_error()) for each in replicas}
                return {**closed, **self._results}
            await pool.wait(self._progress)
        raise self._caller_error

    async def _request(self, replica: Replica) -> None:
        call = self._call

        def attempt() -> Awaitable[bytes]:
            return ask(call, replica, self._payload, self._metadata)

        try:
            result = self._results[replica.name] = await at_replica(call, replica, attempt)
            self._replies += isinstance(result, bytes)
        except Exception as error:  # The caller passed an invalid subject or metadata.
            self._caller_error = error
        self._progress.notify()
