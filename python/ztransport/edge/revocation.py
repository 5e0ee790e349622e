"""Ends open streams whose credentials or permissions no longer hold.

One task checks all streams of an event loop, and runs only while there are some. A timer for each
stream would cost more than thousands of waiting workers otherwise do.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ztransport.edge.calls import Call, Proceed

CHECK_SECONDS: Final = 0.5
"""Time between two checks of an open stream."""

RENEWALS_MAX: Final = 32
"""Renewals that run at once, so that they do not fill the queue of logins."""

_CHECKS_PER_YIELD: Final = 256


@dataclass(slots=True, eq=False)
class Guard:
    """A condition of one stream. The stream ends with whatever ``check`` or ``renew`` raises."""

    check: Callable[[], None]
    """Runs often, so it must be cheap."""
    renew: Callable[[], Awaitable[float]] | None = None
    """Asks a provider or a directory again, and returns the next `renew_at`."""
    renew_at: float = math.inf
    _scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    _error: Exception | None = None

    async def run(self, call: Call, proceed: Proceed) -> bytes:
        """Let a stream go on for as long as the condition holds."""
        call.checks += (self.check,)
        guards = _watched()
        guards.add(self)
        try:
            with self._scope:
                return await proceed(call)
        finally:
            guards.remove(self)
        assert self._error is not None
        raise self._error

    def poll(self, renewals: trio.Nursery, limiter: trio.CapacityLimiter, now: float) -> None:
        """Check the condition, and start a renewal that is due."""
        try:
            self.check()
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
        # Interceptors are plain callables: they have no nursery that outlives a call.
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
