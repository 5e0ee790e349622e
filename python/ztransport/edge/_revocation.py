"""Ends open streams whose credentials or permissions have expired or were revoked.

One task checks all streams of an event loop, and runs only while there are streams. With thousands
of waiting workers, a timer for each stream would be the edge's largest cost.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from ztransport._errors import Rejected, error_reply
from ztransport.edge._calls import Call, Proceed
from ztransport.grpc import Status

CHECK_SECONDS: Final = 0.5
"""Time between two checks of an open stream."""

RENEWALS_MAX: Final = 32
"""Limit of concurrent reauthentications, so that they cannot fill the password check queue."""

_CHECKS_PER_YIELD: Final = 256
_EXPIRED: Final = "the token of this stream has expired: open it again with a new one"


@dataclass(slots=True, eq=False)
class Guard:
    """Watches one stream, and ends it with any error that its checks or ``renew`` raise."""

    check: Callable[[], None]
    """A function that raises if the stream must end. It is added to `Call.checks`, which run twice
    a second, so it must be cheap.
    """
    renew: Callable[[], Awaitable[float]] | None = None
    """Authenticates the caller again at its identity provider or LDAP server, and returns the next
    `renew_at`.
    """
    renew_at: float = math.inf
    until: float = math.inf
    """The expiry of the caller's token, on Trio's clock."""
    _call: Call = field(init=False)
    _scope: trio.CancelScope = field(init=False)
    _error: Exception | None = None

    async def run(self, call: Call, proceed: Proceed) -> bytes:
        """Continue a stream for as long as its checks pass."""
        call.checks += (self.check,)
        call.is_guarded, self._call = True, call
        guards = _watched()
        guards.add(self)
        try:
            with trio.CancelScope() as self._scope:
                return await proceed(call)
        finally:
            guards.remove(self)
        error = self._error
        assert error is not None
        if isinstance(error, Rejected):
            call.details["reason"] = error.text
        if isinstance(error, Rejected) and error.code == Status.UNAVAILABLE:
            may_return = call.is_retry_safe or call.has_replies
            raise error if may_return else error_reply(Status.ABORTED, error.text)
        raise error

    def poll(self, renewals: trio.Nursery, limiter: trio.CapacityLimiter, now: float) -> None:
        """Run the stream's checks once, and start reauthenticating its caller if that is due."""
        if self.until <= now:
            self._end(error_reply(Status.UNAVAILABLE, _EXPIRED))
        try:
            self._call.check()
        except Exception as error:
            self._end(error)
        if self.renew_at <= now:
            self.renew_at = math.inf
            renewals.start_soon(self._renew, limiter)

    async def _renew(self, limiter: trio.CapacityLimiter) -> None:
        assert self.renew is not None
        try:
            async with limiter:
                self.renew_at = await self.renew()
        except Exception as error:
            self._end(error)

    def _end(self, error: Exception) -> None:
        self._error = self._error or error
        self._scope.cancel()


_GUARDS: Final = trio.lowlevel.RunVar["set[Guard] | None"]("guards", None)


def _watched() -> set[Guard]:
    if (guards := _GUARDS.get()) is None:
        guards = set()
        _GUARDS.set(guards)
        # A system task, because interceptors have no nursery that outlives a call.
        trio.lowlevel.spawn_system_task(_watch, guards)
    return guards


async def _watch(guards: set[Guard]) -> None:
    limiter = trio.CapacityLimiter(RENEWALS_MAX)
    async with trio.open_nursery() as renewals:
        while guards:
            await trio.sleep(CHECK_SECONDS)
            now = trio.current_time()
            for count, guard in enumerate(list(guards), 1):
                guard.poll(renewals, limiter, now)
                if count % _CHECKS_PER_YIELD == 0:
                    await trio.lowlevel.checkpoint()
        _GUARDS.set(None)
        renewals.cancel_scope.cancel()
