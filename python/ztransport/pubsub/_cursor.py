"""Turns acknowledgements in any order into a committed offset."""

from __future__ import annotations


class Cursor:
    """A subscriber's progress through one partition, during one epoch of its broker."""

    __slots__ = ("committed", "early", "epoch", "next_offset")

    def __init__(self, offset: int, epoch: bytes) -> None:
        self.epoch = epoch
        self.next_offset = offset
        """The offset of the first message that has not been delivered."""
        self.committed = offset
        """The offset of the first message that has not been acknowledged."""
        self.early: set[int] = set()
        """The acknowledged offsets above `committed`. A broker only takes a cumulative count."""

    def acknowledge(self, offset: int) -> None:
        """Record that a message is processed."""
        if offset == self.committed and not self.early:
            self.committed = offset + 1
        elif offset == self.committed:
            self._commit(offset + 1)
        elif offset > self.committed:
            self.early.add(offset)

    def skip_to(self, offset: int) -> None:
        """Record that the broker no longer has the messages before ``offset``."""
        if offset > self.committed:
            self.next_offset = max(self.next_offset, offset)
            self.early = {early for early in self.early if early >= offset}
            self._commit(offset)

    def _commit(self, offset: int) -> None:
        while offset in self.early:
            self.early.remove(offset)
            offset += 1
        self.committed = offset
