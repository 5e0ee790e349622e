"""Tracks the offsets of a partition's subscribers, and decides where a new subscription starts.

These rules are pure: they know offsets, but no messages, clock or event loop.

A subscriber has a *name*. It runs as one *process*, or as several during a deploy, and each process
has one subscription at a time. A subscription that ends without unsubscribing leaves a *place*: its
committed offset, from which messages are retained.

1. A process resumes its own subscription.
2. A new process starts at the highest offset of its name. The places below that are *superseded*.
   They are retained for a while, in case their process is a live replica that returns.
3. A stream without a `Block` is *anonymous*. Its process is unknown, so the next stream of its name
   resumes it.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from itertools import takewhile
from operator import attrgetter
from typing import Final

from ztransport._broker.wire import Block
from ztransport.topics._subscription import Subscription

SUPERSEDED_SWEEPS_MAX: Final = 10
"""The number of consecutive sweeps that a superseded place survives."""

_OFFSET: Final[Callable[[Subscription], int]] = attrgetter("offset")


class Places:
    """The subscriptions of one partition. ``on_removed`` is called with each place that ends."""

    def __init__(self, begin: int, on_removed: Callable[[Subscription], object] = id) -> None:
        self.connected: set[Subscription] = set()
        self.absent: dict[Subscription, int] = {}
        """The places, longest absent first, each with the sweeps that have found it superseded."""
        self.reserved: set[Subscription] = set()
        """The places that no limit may evict yet, because their gateway has just stopped."""
        self.needed = begin
        """The lowest offset of any connected subscriber, or `consumed` if there is none."""
        self.consumed = begin
        """The highest value of `needed` so far, where a subscriber starts if it is alone."""
        self._at_needed = 0
        """How many connected subscribers are at `needed`. It cannot advance before they do."""
        self._by_offset: list[Subscription] = []
        self._by_name: dict[str | None, list[Subscription]] = {}
        self.on_removed = on_removed

    def oldest(self) -> int:
        """Return the oldest offset that must be kept."""
        return min(self.needed, self._by_offset[0].offset) if self._by_offset else self.needed

    def of(self, name: str | None) -> list[Subscription]:
        """Return the places of a name."""
        return [place for place in self._by_name.get(name, ()) if place in self.absent]

    def knows(self, name: str | None) -> bool:
        """Whether a name has a place or a connected subscription."""
        return name in self._by_name

    def is_connected(self, name: str | None) -> bool:
        """Whether a name has a connected subscription that is not presumed dead."""
        return not self.connected.isdisjoint(self._namesakes(name))

    def has_successor(self, subscription: Subscription) -> bool:
        """Whether a subscription's name is also subscribed on another connection."""
        namesakes = self.connected.intersection(self._namesakes(subscription.name))
        return any(one._connection != subscription._connection for one in namesakes)

    def has_other_process(self, name: str | None, block: Block | None) -> bool:
        """Whether a name is connected from another process than that of ``block``."""
        namesakes = self.connected.intersection(self._namesakes(name))
        return any(other._block and not _is_of_process(other, block) for other in namesakes)

    def is_taken(self, name: str | None, connection: object, block: Block | None) -> bool:
        """Whether the process of a new stream has another open subscription with this name."""
        for other in self._namesakes(name):
            if block is None or other._block is None:
                if other in self.connected and other._connection == connection:
                    return True
            elif block.overlaps(other._block):
                return True
        return False

    def highest(self, name: str | None) -> Subscription | None:
        """Return the subscription or place of a name that has acknowledged the most."""
        return max(self._namesakes(name), key=_OFFSET, default=None)

    def join(
        self, name: str | None, position: int | None, connection: object, block: Block | None
    ) -> Subscription:
        """Add a subscription. It starts at ``position``, which must be kept, if one is given."""
        resumed = self._resumed(name, position, block)
        start = min(map(_OFFSET, resumed), default=self.needed) if position is None else position
        for other in self._namesakes(name):
            is_continued = other._block is None or _is_of_process(other, block)
            if other in self.connected:
                if is_continued:
                    other._replaced_at = max(other.offset, start)
            elif other in resumed and (is_continued or block is None or not other._is_interrupted):
                self.remove(other)
        joined = Subscription(start, name)
        joined._block, joined._connection = block, connection
        # A stream may resume the place that its own failed attempt has left.
        attempts = (other._has_resumed for other in resumed if other._block == block)
        joined._has_resumed = bool(resumed and block) and all(attempts)
        if name is not None:
            self._by_name.setdefault(name, []).append(joined)
        self.connected.add(joined)
        self._at_needed += start == self.needed
        if start < self.needed or not self._at_needed:
            self._advance()
        return joined

    def acknowledge(self, subscription: Subscription, offset: int) -> bool:
        """Move a connected subscription to ``offset``. Return whether `needed` may have moved."""
        self._at_needed += (offset == self.needed) - (subscription.offset == self.needed)
        subscription.offset = offset
        if self._at_needed:
            return False
        self._advance()
        return True

    def acknowledge_late(self, subscription: Subscription, offset: int) -> None:
        """Like `acknowledge`, for a subscription that has ended."""
        if subscription in self.absent:
            self._unlist(subscription)
            subscription.offset = offset
            insort(self._by_offset, subscription, key=_OFFSET)
        else:
            subscription.offset = offset
        if not self.connected:
            self.consumed = max(self.consumed, offset)
            self._advance()

    def interrupt(self, subscription: Subscription) -> None:
        """Record that a subscription is about to end because its gateway stops."""
        subscription._is_interrupted = True
        if subscription._block is None:
            subscription._replaced_at = -1  # The stream was alive, so it may be an idle replica.

    def leave(self, subscription: Subscription, *, may_return: bool = True) -> None:
        """End a subscription. It becomes a place unless it is closed, replaced or has no name."""
        self.connected.remove(subscription)
        if subscription.is_closed:
            for place in set(self.of(subscription.name)) - self.reserved:
                self.remove(place)
        is_over = subscription.is_closed or subscription._is_replaced
        if subscription.name is not None and may_return and not is_over:
            self._keep(subscription)
        else:
            self._forget(subscription)
        if subscription._is_replaced and self._by_offset and not self.connected:
            # Only the dead stream had left these messages unacknowledged.
            self.consumed = max(self.consumed, self._by_offset[0].offset)
        self._at_needed -= subscription.offset == self.needed
        if not self._at_needed:
            self._advance()

    def connected_processes(self) -> set[tuple[str, bytes]]:
        """Return the name and the token of each process that is subscribed."""
        return {(one.name, one._block.process) for one in self.connected if one.name and one._block}

    def remove(self, place: Subscription) -> None:
        """Remove a place."""
        del self.absent[place]
        self.reserved.discard(place)
        self._unlist(place)
        self._forget(place)
        self.on_removed(place)

    def furthest_behind(self) -> Iterator[Subscription]:
        """Return the places that alone keep the oldest message."""
        oldest = self.oldest()
        return takewhile(lambda place: place.offset == oldest < self.needed, self._by_offset)

    def superseded(self, name: str | None) -> set[Subscription]:
        """Return the places of a name's departed processes that another process has overtaken."""
        identified = [namesake for namesake in self._namesakes(name) if namesake._block]
        identified.sort(key=lambda namesake: (namesake.offset, namesake in self.connected))
        return {place for place in identified[:-1] if place in self.absent}

    def awaited(self) -> dict[str | None, int]:
        """Return the earliest offset of each absent subscriber, without superseded places."""
        superseded = self._all_superseded()
        return {one.name: one.offset for one in reversed(self._by_offset) if one not in superseded}

    def sweep(self) -> list[Subscription]:
        """Age the superseded places, and return those that are due to be removed."""
        superseded = self._all_superseded()
        for place, sweeps in self.absent.items():
            self.absent[place] = sweeps + 1 if place in superseded else 0
        return [place for place, sweeps in self.absent.items() if sweeps > SUPERSEDED_SWEEPS_MAX]

    def _all_superseded(self) -> set[Subscription]:
        shared = {place.name for place in self.absent if len(self._by_name[place.name]) > 1}
        return {place for name in shared for place in self.superseded(name)}

    def _resumed(
        self, name: str | None, position: int | None, block: Block | None
    ) -> list[Subscription]:
        """Return the subscriptions and places that a new stream resumes."""
        namesakes = sorted(self._namesakes(name), key=_OFFSET)
        if own := [other for other in namesakes if _is_of_process(other, block)]:
            return own[-1:]
        if position is None:
            return [other for other in namesakes if other._block is None] or namesakes[-1:]
        places = [place for place in namesakes if place in self.absent]
        reached = [place for place in places if place.offset <= position]
        return reached[-1:] or places[:1] or namesakes[-1:]

    def _namesakes(self, name: str | None) -> list[Subscription]:
        return [other for other in self._by_name.get(name, ()) if not other._is_replaced]

    def _keep(self, place: Subscription) -> None:
        self.absent[place] = 0
        place._connection = None
        insort(self._by_offset, place, key=_OFFSET)
        if place._is_interrupted:
            self.reserved.add(place)

    def _unlist(self, place: Subscription) -> None:
        first = bisect_left(self._by_offset, place.offset, key=_OFFSET)
        del self._by_offset[self._by_offset.index(place, first)]

    def _forget(self, subscription: Subscription) -> None:
        if namesakes := self._by_name.get(subscription.name):
            namesakes.remove(subscription)
            if not namesakes:
                del self._by_name[subscription.name]

    def _advance(self) -> None:
        """Find `needed`. After the last subscriber has left, the unconsumed messages stay."""
        offsets = [one.offset for one in self.connected]
        self.needed = min(offsets) if offsets else self.consumed
        self.consumed = max(self.consumed, self.needed)
        self._at_needed = offsets.count(self.needed)


def _is_of_process(subscription: Subscription, block: Block | None) -> bool:
    other = subscription._block
    return block is not None and other is not None and other.process == block.process
