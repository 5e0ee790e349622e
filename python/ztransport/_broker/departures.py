"""Keeps a subscriber's next subscription from overtaking the end of its previous one."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from trio.lowlevel import ParkingLot

if TYPE_CHECKING:
    from collections.abc import Iterator

    import ztransport as zt


class Departures:
    """Makes a subscriber's new stream wait until the handlers of its ended streams have returned.

    A handler needs several iterations of the event loop to notice that its stream has ended. A new
    subscription in that time would be taken for a second reader with the same name, and refused.

    With ``ends_at_finish``, a stream also counts as ended as soon as its peer has finished.
    """

    def __init__(self, *, ends_at_finish: bool = False) -> None:
        self._ends_at_finish = ends_at_finish
        self._streams: dict[int, zt.Stream] = {}
        self._ending: set[int] = set()
        """The `id` of each stream that has failed, or whose peer has finished. Streams add their
        own.
        """
        self._handler_ended = ParkingLot()

    def streams(self) -> list[zt.Stream]:
        """Return the streams that are tracked."""
        return [*self._streams.values()]

    @contextmanager
    def of(self, stream: zt.Stream) -> Iterator[None]:
        """Track a stream. Once it has ended, `wait` does not return before this block exits."""
        self._streams[id(stream)] = stream
        stream._report_end_to(self._ending, id(stream))
        try:
            yield
        finally:
            del self._streams[id(stream)]
            self._handler_ended.unpark_all()

    async def wait(self) -> None:
        """Wait until the handlers of the streams that have ended are done with them."""
        while self._has_departing():
            await self._handler_ended.park()

    def _has_departing(self) -> bool:
        self._ending -= {key for key in self._ending if key not in self._streams}
        return any(self._is_over(self._streams[key]) for key in self._ending)

    def _is_over(self, stream: zt.Stream) -> bool:
        if self._ends_at_finish or stream._is_broken_off:
            return True
        # A stream that both sides have finished counts only once all is acknowledged, because the
        # subscriber may take any time to read the rest, and new streams must not wait for that.
        return stream._is_closed and stream.acknowledged_count == stream.sent_count
