"""Indexes the subscriptions of one name, so that a new one need not pass over all the others."""

from __future__ import annotations

import itertools
from bisect import bisect_left, insort
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from ztransport._broker.wire import Block
    from ztransport.topics._subscription import Subscription


class Namesakes:
    """The connected subscriptions and the places of one name, the oldest first."""

    def __init__(self) -> None:
        self._serials: dict[Subscription, int] = {}
        self._counter = itertools.count()
        self._places: set[Subscription] = set()
        self._readers: list[tuple[bytes, int, int, Subscription]] = []
        """Those with a `Block`, sorted by process, number and serial."""
        self._anonymous: dict[object, set[Subscription]] = {}
        """The connected ones without a `Block`, by their connection."""

    def __len__(self) -> int:
        return len(self._serials)

    def __iter__(self) -> Iterator[Subscription]:
        return iter(self._serials)

    def add(self, one: Subscription) -> None:
        """Add a connected subscription."""
        self._serials[one] = next(self._counter)
        if one._block is None:
            self._anonymous.setdefault(one._connection, set()).add(one)
        else:
            insort(self._readers, (*self._key(one, one._block), one))

    def note_absent(self, one: Subscription) -> None:
        """Turn a subscription into a place, which has no connection."""
        self._disconnect(one)
        self._places.add(one)

    def hand_over(self, place: Subscription, block: Block) -> None:
        """Give a place to another reader."""
        self._unlist(place)
        place._block = block
        insort(self._readers, (*self._key(place, block), place))

    def remove(self, one: Subscription) -> None:
        """Remove a subscription or a place."""
        self._disconnect(one)
        self._unlist(one)
        self._places.discard(one)
        del self._serials[one]

    def places(self) -> list[Subscription]:
        """Return the places."""
        return self.oldest_first(self._places)

    def readers(self, process: bytes, first: float, end: float) -> Iterator[Subscription]:
        """Return a process's readers with numbers from ``first`` and below ``end``, by number."""
        start, stop = (bisect_left(self._readers, (process, number)) for number in (first, end))
        return (self._readers[index][-1] for index in range(start, stop))

    def anonymous_elsewhere(self, connection: object) -> list[Subscription]:
        """Return the anonymous streams on other connections."""
        return [one for other, own in self._anonymous.items() if other != connection for one in own]

    def oldest_first(self, some: Iterable[Subscription]) -> list[Subscription]:
        """Sort subscriptions by the time at which they were added."""
        return sorted(some, key=self._serials.__getitem__)

    def _key(self, one: Subscription, block: Block) -> tuple[bytes, int, int]:
        return block.process, block.number, self._serials[one]

    def _unlist(self, one: Subscription) -> None:
        if one._block is not None:
            del self._readers[bisect_left(self._readers, self._key(one, one._block))]

    def _disconnect(self, one: Subscription) -> None:
        if own := self._anonymous.get(one._connection):
            own.discard(one)
            if not own:
                del self._anonymous[one._connection]
        one._connection = None
