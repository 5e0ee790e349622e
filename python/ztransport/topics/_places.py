"""Tracks the offsets of a partition's subscribers, and decides where a new subscription starts.

These rules are pure: they know offsets, but no messages, clock or event loop.

A subscriber's *name* is its node id. It runs as one *process*, or as several during a deploy. Each
`subscribe` call of a process is a *reader*, which a `Block` identifies. A subscription that ends
without unsubscribing leaves a *place*: its committed offset, from which messages are retained.

1. A reader that reconnects resumes its own subscription, and affects no other.
2. A new process inherits one place for each reader of its name's *leader*, the process with the
   highest acknowledged offsets. The places of the other processes are *superseded*. They are
   retained for a while, in case their process is a live replica that returns with its position.
3. Readers have no durable names, so a new one may be resuming any place of its process. It starts
   at the lowest offset and removes the highest, which leaves the lowest for the readers after it.
4. After such a replay, the remaining places count as *passed over*. A reader starts at those only
   if it finds no other place, so a reader that never returns causes only one replay.

A stream that identifies no reader is *anonymous*, and may belong to any process of its name.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from operator import attrgetter
from typing import Final

from ztransport._broker.wire import Block
from ztransport.topics._namesakes import Namesakes
from ztransport.topics._subscription import Subscription

SUPERSEDED_SWEEPS_MAX: Final = 10
"""The number of consecutive sweeps that a superseded place survives."""

_INHERITED: Final = 0
"""The reader number of a place that its process has inherited, and not claimed yet."""

_NOBODY: Final = Namesakes()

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
        self._by_name: dict[str | None, Namesakes] = {}
        self._on_removed = on_removed

    def oldest(self) -> int:
        """Return the oldest offset that must be kept."""
        return min(self.needed, self._by_offset[0].offset) if self._by_offset else self.needed

    def of(self, name: str | None) -> list[Subscription]:
        """Return the places of a name."""
        return self._named(name).places()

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

    def join(
        self, name: str | None, position: int | None, connection: object, block: Block | None
    ) -> Subscription:
        """Add a subscription. It starts at ``position``, which must be kept, if one is given."""
        earlier = list(self._readers(name, block, block.number, block.number + 1)) if block else []
        if earlier:
            start = min(map(_OFFSET, earlier)) if position is None else position
            has_resumed = all(one._has_resumed for one in earlier)
        else:
            start, has_resumed = self._claim(name, position, block)
        # The name's anonymous streams on other connections are presumed dead.
        for other in (*earlier, *self._named(name).anonymous_elsewhere(connection)):
            if other in self.absent:
                self.remove(other)
            else:
                other._replaced_at = max(other.offset, start)
        joined = self._create(start, name, block, connection)
        # An anonymous stream may have claimed the place that its own failed attempt has left.
        joined._has_resumed = has_resumed and block is not None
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
        for place in self.unsubscribed_with(subscription):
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

    def unsubscribed_with(self, subscription: Subscription) -> list[Subscription]:
        """Return the places that end with a subscription: none, unless it unsubscribes."""
        if not subscription.is_closed:
            return []
        block = subscription._block
        places = (one for one in self.of(subscription.name) if one not in self.reserved)
        return [one for one in places if block is None or not block.overlaps(one._block)]

    def connected_processes(self) -> set[tuple[str, bytes]]:
        """Return the name and the token of each process that is subscribed."""
        return {(one.name, one._block.process) for one in self.connected if one.name and one._block}

    def remove(self, place: Subscription) -> None:
        """Remove a place."""
        del self.absent[place]
        self.reserved.discard(place)
        self._unlist(place)
        self._forget(place)
        self._on_removed(place)

    def furthest_behind(self) -> Iterator[Subscription]:
        """Return the places that alone keep the oldest message."""
        oldest = self.oldest()
        return takewhile(lambda place: place.offset == oldest < self.needed, self._by_offset)

    def superseded(self, name: str | None) -> set[Subscription]:
        """Return the places of a name's departed processes that another process has overtaken."""
        processes = sorted(self._processes(name).values(), key=self._rank)
        return {place for own in processes[:-1] if self.connected.isdisjoint(own) for place in own}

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

    def _claim(
        self, name: str | None, position: int | None, block: Block | None
    ) -> tuple[int, bool]:
        """Remove the place that a new reader resumes. Return its start, and whether it had one."""
        if block is not None:
            self._end_outlived(name, block)
            self._inherit(name, position, block)
        relatives = self._relatives(self.of(name), name, block)
        places = _candidates(relatives, block)
        if position is not None:
            if places:
                self.remove(_last_reached(places, position) or min(places, key=_OFFSET))
            return position, bool(places)
        if not places:  # No connected relative is below `needed`.
            return min([self.needed, *map(_OFFSET, relatives)]), False
        candidates = _candidates(self._relatives(self._named(name), name, block), block)
        fewest = min(place._passed_over for place in places)
        freshest = sorted((one for one in places if one._passed_over == fewest), key=_OFFSET)
        self.remove(freshest[-1])
        if freshest[0].offset < freshest[-1].offset:
            for place in places:
                place._passed_over += 1
        # A connected candidate may be this reader's own stream, whose loss is not noticed yet.
        return min(map(_OFFSET, (freshest[0], *self.connected.intersection(candidates)))), True

    def _relatives(
        self, some: Iterable[Subscription], name: str | None, block: Block | None
    ) -> list[Subscription]:
        """Return those of a name's subscriptions that may belong to the process of ``block``."""
        namesakes = [one for one in some if not one._is_replaced]
        if block is None:
            superseded = self.superseded(name) if namesakes else ()
            return [one for one in namesakes if one not in superseded]
        return [one for one in namesakes if (one._block or block).process == block.process]

    def _readers(
        self, name: str | None, block: Block, first: float = -math.inf, end: float = math.inf
    ) -> Iterator[Subscription]:
        """Return the subscriptions of the process of ``block`` whose numbers are in a range."""
        readers = self._named(name).readers(block.process, first, end)
        return (one for one in readers if not one._is_replaced)

    def _end_outlived(self, name: str | None, block: Block) -> None:
        """Turn the streams of a process's closed readers into places before their resets arrive."""
        older = self._readers(name, block, end=max(block.open_numbers, default=0))
        ended = (one for one in older if _number(one) not in block.open_numbers)
        for one in self._named(name).oldest_first(self.connected.intersection(ended)):
            self._copy(one)
            one._replaced_at = math.inf

    def _inherit(self, name: str | None, position: int | None, block: Block) -> None:
        """Give a process its predecessor's places, until it has as many subscriptions."""
        if any(_number(one) not in block.open_numbers for one in self._readers(name, block)):
            return
        processes = self._processes(name)
        own = processes.pop(block.process, [])
        if not (larger := [others for others in processes.values() if len(others) > len(own)]):
            return
        predecessor = sorted(self._predecessor(larger, position), key=_OFFSET)
        for one in predecessor[: len(predecessor) - len(own)]:
            place = one if self._is_vacant(one) else self._copy(one)
            self._by_name[name].hand_over(place, Block(block.process, _INHERITED))

    def _predecessor(
        self, processes: list[list[Subscription]], position: int | None
    ) -> list[Subscription]:
        """Return the process that has left a place at a stored position, or else the leader."""
        vacant = {one: own for own in processes for one in own if self._is_vacant(one)}
        if position is not None and (reached := _last_reached(vacant, position)):
            return vacant[reached]
        return max(reversed(processes), key=self._rank)

    def _rank(self, process: list[Subscription]) -> tuple[int, int, int, bool]:
        """Order processes so that the highest can stand in for all readers of the others."""
        read = (
            one.offset for one in process if _number(one) != _INHERITED and not one._passed_over
        )
        replays = max(one._passed_over for one in process)
        return len(process), min(read, default=-1), replays, not self.connected.isdisjoint(process)

    def _is_vacant(self, subscription: Subscription) -> bool:
        return subscription in self.absent and not subscription._is_interrupted

    def _named(self, name: str | None) -> Namesakes:
        return self._by_name.get(name, _NOBODY)

    def _namesakes(self, name: str | None) -> list[Subscription]:
        return [one for one in self._named(name) if not one._is_replaced]

    def _processes(self, name: str | None) -> dict[bytes, list[Subscription]]:
        processes: dict[bytes, list[Subscription]] = {}
        for one in self._namesakes(name):
            if one._block is not None:
                processes.setdefault(one._block.process, []).append(one)
        return processes

    def _create(
        self, offset: int, name: str | None, block: Block | None, connection: object = None
    ) -> Subscription:
        created = Subscription(offset, name)
        created._block, created._connection = block, connection
        if name is not None:
            self._by_name.setdefault(name, Namesakes()).add(created)
        return created

    def _copy(self, original: Subscription) -> Subscription:
        self._keep(place := self._create(original.offset, original.name, original._block))
        place._passed_over = original._passed_over
        return place

    def _keep(self, place: Subscription) -> None:
        self.absent[place] = 0
        self._by_name[place.name].note_absent(place)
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


def _number(subscription: Subscription) -> int:
    return _INHERITED if subscription._block is None else subscription._block.number


def _candidates(relatives: list[Subscription], block: Block | None) -> list[Subscription]:
    """Return the subscriptions that a new reader may be continuing."""
    still_open = block.open_numbers if block else ()
    return [one for one in relatives if _number(one) not in still_open]


def _last_reached(places: Iterable[Subscription], position: int) -> Subscription | None:
    return max((place for place in places if place.offset <= position), key=_OFFSET, default=None)
