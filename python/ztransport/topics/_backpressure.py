"""Decides for which absent subscribers a full partition makes its publishers wait.

These rules are pure: the caller supplies the clock.

1. A place *expires* when its subscriber has been absent for the hold time. An expired place stays
   until a limit needs its space.
2. The place of a declared subscriber that has read the partition never expires. A name that is
   misspelt, or reads only other partitions, would otherwise stop the publishers for good.
3. After publishers have waited in vain, no undeclared place holds them for a while. The holds of a
   rolling deploy's pods, which never return, would otherwise add up beyond any timeout.
4. A subscriber for which publishers have waited gets a new hold only once it has caught up. Until
   then it has the rest of the old hold, which pauses only for a visit that acknowledges something.
   A subscriber that polls, or is in a crash loop, would otherwise stop the publishers for good.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from ztransport.topics._cursors import Places
from ztransport.topics._subscription import Subscription

IMPATIENCE_SECONDS: Final = 600.0
"""How long a partition holds for no undeclared subscriber after a hold in vain."""


class HoldTime(NamedTuple):
    """A broker's ``subscriber_hold``, and the clock that measures it."""

    seconds: float = 0.0
    clock: Callable[[], float] = float


class _Return(NamedTuple):
    """The state of a hold when its subscriber has returned."""

    offset: int
    caught_up_offset: int
    deadline: float
    time: float


class Holds:
    """The holds of one partition's places."""

    def __init__(self, places: Places) -> None:
        self._places = places
        self._time = HoldTime()
        self.declared: Collection[str] = ()
        self.readers: set[str] = set()
        """The declared names that have read the partition."""
        self._deadlines: dict[Subscription, float] = {}
        self._waited_for: set[Subscription] = set()
        """The places on whose account a publisher was refused."""
        self._returns: dict[str | None, _Return] = {}
        """The connected subscribers whose last place has made publishers wait."""
        self._impatient_until = -math.inf

    def restart(self, time: HoldTime) -> None:
        """Begin all holds again, for a broker that takes the partition over."""
        self._time, self._impatient_until = time, -math.inf
        self._waited_for.clear()
        self._returns.clear()
        self._deadlines = dict.fromkeys(self._places.absent, time.clock() + time.seconds)

    def begin(self, name: str | None) -> None:
        """Begin the holds of a name's new places."""
        for place in self._places.of(name):
            if place not in self._deadlines:
                self._begin(place, self._returns.pop(name, None))
        if not self._places.knows(name):
            self._returns.pop(name, None)

    def _begin(self, place: Subscription, last: _Return | None) -> None:
        now = self._time.clock()
        if last is None or place.offset >= last.caught_up_offset:
            self._deadlines[place] = now + self._time.seconds
        else:
            paused = now - last.time if place.offset > last.offset else 0.0
            self._deadlines[place] = last.deadline + paused
            self._waited_for.add(place)

    def end(self, place: Subscription) -> None:
        """Forget a place that is removed."""
        deadline = self._deadlines.pop(place, math.inf)
        if place in self._waited_for:
            self._waited_for.remove(place)
            consumed, now = self._places.consumed, self._time.clock()
            self._returns[place.name] = _Return(place.offset, consumed, deadline, now)

    def seconds_left(self, place: Subscription) -> float:
        """Return the time until a place expires; 0 if it has, or if it is superseded."""
        if not self._time.seconds:
            return 0.0
        # While its name is connected, the place is of a second reader, which may never return.
        if place.name in self.readers and not self._places.is_connected(place.name):
            left = math.inf
        else:
            left = max(0.0, self._deadlines.get(place, -math.inf) - self._time.clock())
        return 0.0 if left and place in self._places.superseded(place.name) else left

    def is_held(self, place: Subscription) -> bool:
        """Whether no limit may evict a place."""
        if place in self._places.reserved:
            return True
        is_patient = place.name in self.declared or self._time.clock() >= self._impatient_until
        return is_patient and self.seconds_left(place) > 0

    def holder(self) -> Subscription | None:
        """Return a held place among those that alone keep the oldest message."""
        for place in [one for one in self._waited_for if not self.seconds_left(one)]:
            self.give_up(place)
        return next(filter(self.is_held, self._places.furthest_behind()), None)

    def note_wait(self, place: Subscription) -> None:
        """Record that a publisher is refused on account of a place."""
        self._waited_for.add(place)

    def give_up(self, place: Subscription) -> None:
        """Record that a place has expired or is lost, before its subscriber has returned."""
        if place in self._waited_for and place not in self._places.superseded(place.name):
            ended = min(self._time.clock(), self._deadlines.get(place, math.inf))
            self._impatient_until = max(self._impatient_until, ended + IMPATIENCE_SECONDS)
        self._waited_for.discard(place)
