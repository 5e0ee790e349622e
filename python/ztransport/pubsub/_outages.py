"""Lets the partitions that one outage has cut off take turns to retry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakValueDictionary

from ztransport._ztransport import Engine
from ztransport.pubsub._turns import Turns


class Outage:
    """A cause that keeps many partitions from subscribing, such as a broker that is down.

    One retry answers for all of them, so there is one for each pause, however many partitions and
    subscriptions wait. Any other outcome than that cause ends the outage, and all retry at once.
    """

    def __init__(self, engine: Engine) -> None:
        self.is_over = False
        self._turns = Turns(engine)

    async def take_turn(self, pause: Callable[[], Awaitable[bool]]) -> bool:
        """Return the result of ``pause()`` after the earlier callers, or `False` once over."""
        turns = self._turns
        while turns.is_taken and not self.is_over:
            await turns.wait()
        turns.is_taken = True
        try:
            return not self.is_over and await pause()
        finally:
            turns.release()

    def end(self) -> None:
        """Release the waiting partitions. Each wakes the next."""
        self.is_over = True
        self._turns.release()


_outages: Final[WeakValueDictionary[tuple[int, str], Outage]] = WeakValueDictionary()


def join_outage(server: object, engine: Engine, cause: str) -> Outage:
    """Return the outage of a server that has this cause, which begins now if there is none."""
    if (outage := _outages.get(key := (id(server), cause))) is None or outage.is_over:
        outage = _outages[key] = Outage(engine)
    return outage
