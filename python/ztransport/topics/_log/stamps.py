"""How a partition recognises the positions that it has issued."""

from typing import Final

from ztransport._broker.wire import OFFSET_BITS
from ztransport.topics._records import PartitionRecord

BLANK: Final = 1
"""Stands for a stamp that could not be stored. Its positions count as having none."""

STAMPS: Final = range(BLANK + 1, 1 << 63 - OFFSET_BITS)

_EARLIER_MAX: Final = 1_024


class Stamps:
    """Each run of the broker marks a partition's positions with a new random number, its *stamp*.

    A position of another partition has an unknown stamp. So does one from after a snapshot that was
    restored, or else it lies beyond the offset at which its run ended here.
    """

    def __init__(self, record: PartitionRecord, spare: int) -> None:
        self.issued = record.stamp
        """This run's stamp, or `None` while no stream has got it."""
        self.earlier = record.earlier_stamps
        self._spare = spare

    def issue(self) -> int:
        """Return this run's stamp."""
        if self.issued is None:
            self.issued = self._spare
        return self.issued

    def end_run(self, begin: int, end: int) -> None:
        """Retire the stamp, and forget those whose messages are all deleted."""
        if self.issued is not None:
            runs = [*self.earlier, (self.issued, end)]
            kept = [(stamp, its_end) for stamp, its_end in runs if its_end > begin]
            self.earlier = tuple(kept[-_EARLIER_MAX:])
            self.issued = None

    def has_issued(self, stamp: int, offset: int, end: int) -> bool:
        """Whether a position is from this partition, whose messages now reach up to ``end``."""
        if stamp == self.issued and offset <= end:
            return True
        return any(stamp == known and offset <= its_end for known, its_end in self.earlier)
