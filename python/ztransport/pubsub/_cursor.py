"""Turns acknowledgements in any order into a committed offset."""

from __future__ import annotations

from ztransport._broker.wire import OFFSET_MAX


def split_stamp(stamped: int) -> tuple[int, int]:
    """Return the offset in a position's first field, and the bits above it, which stay in place."""
    return stamped & OFFSET_MAX, stamped & ~OFFSET_MAX


class Cursor:
    """How far a subscriber has read and acknowledged one partition.

    The epoch changes with the broker's store. Offsets then begin again, and need a new cursor.
    """

    __slots__ = ("committed", "early", "epoch", "next_offset", "stamp")

    def __init__(self, offset: int, epoch: bytes) -> None:
        self.epoch = epoch
        self.stamp = 0
        """What a position has above its offset, by which the partition recognises it."""
        self.next_offset = offset
        """The offset of the first message that has not been delivered."""
        self.committed = offset
        """The offset of the first message that has not been acknowledged."""
        self.early: dict[int, int] = {}
        """The sizes of the messages that were acknowledged out of order, by offset. They wait here
        for the earlier ones, because a broker accepts only a cumulative count.
        """

    def acknowledge(self, offset: int, size: int) -> None:
        """Mark a message as processed, and advance `committed` if all earlier ones are too."""
        if offset == self.committed:
            self._commit(offset + 1)
        elif offset > self.committed:
            self.early[offset] = size

    def skip_to(self, offset: int) -> None:
        """Move the cursor past the messages before ``offset``, which the broker has dropped."""
        if offset > self.committed:
            self.next_offset = max(self.next_offset, offset)
            self.early = {early: size for early, size in self.early.items() if early >= offset}
            self._commit(offset)

    def _commit(self, offset: int) -> None:
        while offset in self.early:
            del self.early[offset]
            offset += 1
        self.committed = offset
