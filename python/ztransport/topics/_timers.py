"""Timers for the cursors of absent subscribers."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio


class Timers:
    """At most one timer for each key.

    They are system tasks, because a cursor outlives its subscriber's task, and the broker too if
    another one takes over its topics.
    """

    def __init__(self) -> None:
        self._scopes: dict[object, trio.CancelScope] = {}

    def start(self, key: object, seconds: float, expire: Callable[[bool], object]) -> None:
        """Call ``expire(True)`` after ``seconds``, or ``expire(False)`` if Trio ends earlier."""
        if seconds < math.inf and key not in self._scopes:
            scope = self._scopes[key] = trio.move_on_at(trio.current_time() + seconds)
            trio.lowlevel.spawn_system_task(self._run, key, scope, expire)

    def cancel(self, key: object) -> None:
        """Stop a key's timer, if it has one."""
        if (scope := self._scopes.pop(key, None)) is not None:
            scope.cancel()

    async def _run(
        self, key: object, scope: trio.CancelScope, expire: Callable[[bool], object]
    ) -> None:
        try:
            with scope:
                await trio.sleep_forever()
        finally:
            if self._scopes.get(key) is scope:
                del self._scopes[key]
                expire(scope.cancel_called)
