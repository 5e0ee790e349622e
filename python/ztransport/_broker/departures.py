"""Keeps a subscriber's next subscription from overtaking the end of its previous one."""

from __future__ import annotations

from contextlib import contextmanager
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from trio.lowlevel import ParkingLot

if TYPE_CHECKING:
    from collections.abc import Iterator

    import ztransport as zt

_IS_CLOSED: Final = attrgetter("_is_closed")


class Departures:
    """The streams of one subscriber whose handlers still run.

    A handler needs several iterations of the event loop to notice that its stream has ended. A new
    subscription in that time would be taken for a second reader: it would not take over the place,
    and later ones would resume there, before messages that were acknowledged since.
    """

    def __init__(self) -> None:
        self._streams: set[zt.Stream] = set()
        self._left = ParkingLot()

    @contextmanager
    def of(self, stream: zt.Stream) -> Iterator[None]:
        """Mark the block in which a handler serves ``stream``, and deals with its end."""
        self._streams.add(stream)
        try:
            yield
        finally:
            self._streams.remove(stream)
            self._left.unpark_all()

    async def wait(self) -> None:
        """Wait until the handlers of the streams that are over have left their blocks."""
        while any(map(_is_over, filter(_IS_CLOSED, self._streams))):
            await self._left.park()


def _is_over(stream: zt.Stream) -> bool:
    # After both sides have finished, the subscriber may take any time to read the rest.
    return stream._is_broken_off or stream.acknowledged_count == stream.sent_count
