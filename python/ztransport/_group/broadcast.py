"""Calls to all replicas of a group."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from ztransport._errors import ConfigurationError, Error
from ztransport._group.calls import ask
from ztransport._ztransport import Bell

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ztransport._core.peer import Metadata
    from ztransport._group.calls import Call
    from ztransport._group.pool import Replica, Tasks

Result = TypeVar("Result")


async def at_replica(
    call: Call, replica: Replica, attempt: Callable[[], Awaitable[Result]]
) -> Result | Error:
    """Make a call at one replica, and return its result or its error.

    A connection that is being replaced is waited for, so that a running replica misses nothing.
    """
    pool = call.pool
    while True:
        while replica.is_pending and await pool.wait(pool.changed, call.left()):
            pass
        if not replica.is_connected:
            return call.final(replica.unreachable())
        try:
            return await attempt()
        except ConfigurationError:
            raise
        except Error as error:
            if not error.retry_safe or not replica.is_pending:
                return error.with_traceback(None)


class Gathering:
    """A request to every replica, each in a task that outlives the caller's wait."""

    def __init__(self, call: Call, payload: bytes, metadata: Metadata | None) -> None:
        self._call = call
        self._payload = payload
        self._metadata = metadata
        self._results: dict[str, bytes | Error] = {}
        self._replies = 0
        self._mistake: Exception | None = None
        self._progress = Bell(call.pool.node.engine)

    async def run(self, tasks: Tasks, quorum: int | None) -> dict[str, bytes | Error]:
        """Return the results once ``quorum`` of them are replies, or all are there."""
        replicas = list(self._call.pool.replicas.values())
        for replica in replicas:
            tasks.start(self._ask, replica)
        needed = quorum or len(replicas)
        while self._mistake is None:
            if self._replies >= needed or len(self._results) == len(replicas):
                return dict(self._results)
            await self._progress.wait()
        raise self._mistake

    async def _ask(self, replica: Replica) -> None:
        call = self._call

        def attempt() -> Awaitable[bytes]:
            return ask(call, replica, self._payload, self._metadata)

        try:
            result = self._results[replica.name] = await at_replica(call, replica, attempt)
            self._replies += isinstance(result, bytes)
        except Exception as mistake:  # A wrong subject or metadata.
            self._mistake = mistake
        self._progress.ring()
