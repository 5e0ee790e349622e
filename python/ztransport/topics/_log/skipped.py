"""The messages that a name's start has skipped, and that nobody has acknowledged."""

from typing import Final

_RANGES_MAX: Final = 32


class Skipped:
    """A log is cut only at its front, so these messages cannot wait as unread ones do.

    Instead, the next new name gets them while they are kept, and otherwise learns their number.
    """

    def __init__(self, ranges: tuple[tuple[int, int], ...] = (), deleted: int = 0) -> None:
        self.ranges = ranges
        """The begin and the end of each range that is still kept, in ascending order."""
        self.deleted = deleted

    def add(self, begin: int, end: int) -> None:
        """Add a range behind all others."""
        ranges = [*self.ranges, (begin, end)]
        if len(ranges) > _RANGES_MAX:  # Joining two can overstate a loss, but never hides one.
            (first_begin, _), (_, second_end) = ranges[:2]
            ranges[:2] = [(first_begin, second_end)]
        self.ranges = tuple(ranges)

    def discard(self, begin: int, end: int) -> None:
        """Remove the offsets that a name has acknowledged."""
        ranges = self.ranges
        self.ranges = ()
        for low, high in ranges:
            if low < begin:
                self.add(low, min(high, begin))
            if high > end:
                self.add(max(low, end), high)

    def cut(self, begin: int) -> None:
        """Count the messages before ``begin`` as deleted."""
        self.deleted += sum(min(high, begin) - low for low, high in self.ranges if low < begin)
        self.discard(0, begin)

    def take_deleted(self) -> int:
        """Return the number of deleted messages, which one name is about to learn."""
        deleted = self.deleted
        self.deleted = 0
        return deleted
