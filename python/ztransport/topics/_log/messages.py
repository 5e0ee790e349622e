"""The offsets and sizes of a partition's messages."""

import math
from collections.abc import Iterable, Sequence
from typing import Final

from ztransport.topics._records import Batch, Head, PartitionRecord

_BATCH_BYTES: Final = 1 << 20
_BATCH_MESSAGES: Final = 2048  # Finding the total at an offset adds up part of a batch.


class Messages:
    """The offsets from `begin` up to `end` are stored, and those up to `next` await a commit.

    Each *total* is the number of payload bytes before the offset of the same name.
    """

    def __init__(self, record: PartitionRecord, last: Head | None, overhead: int) -> None:
        self._id = record.id
        self._overhead = overhead
        self.origin = record.origin
        self.begin = record.begin
        self.begin_total = record.begin_total
        self.end = last.end if last else record.begin
        self.end_total = last.total if last else record.begin_total
        self.stored_at = last.time if last else record.stored_at
        self.next = self.end
        self.next_total = self.end_total
        self.pending: list[bytes] = []
        """The accepted messages that no transaction has taken yet."""
        self.oldest_time = -math.inf
        """No message that is kept is older."""
        self._damaged: dict[int, int] = {}
        """The offsets at which reads have failed, each with the end of that damage."""

    @property
    def size(self) -> int:
        """The bytes that count against the budget."""
        return self.next_total - self.begin_total + self._overhead * (self.next - self.begin)

    @property
    def uncommitted_size(self) -> int:
        """The part of `size` that is not stored yet."""
        return self.next_total - self.end_total + self._overhead * (self.next - self.end)

    def lag(self, offset: int) -> int:
        """Return the number of stored messages from ``offset`` on."""
        return self.end - max(self.begin, offset)

    def is_readable(self, offset: int) -> bool:
        return self.begin <= offset < self.end and offset not in self._damaged

    def first_intact(self, offset: int) -> int:
        """Return the first offset from ``offset`` on that is neither deleted nor damaged."""
        offset = max(offset, self.begin)
        while offset in self._damaged:
            offset = self._damaged[offset]
        return offset

    def note_damage(self, begin: int, end: int) -> None:
        self._damaged[begin] = end

    def append(self, batch: Sequence[bytes], size: int) -> bool:
        """Accept messages with ``size`` bytes. Return whether no others were pending."""
        is_first = not self.pending
        self.pending += batch
        self.next += len(batch)
        self.next_total += size
        return is_first

    def take_batches(self, now: float) -> list[Batch]:
        """Remove the pending messages, and return them in batches of at most about 1 MiB."""
        pending = self.pending
        self.pending = []
        size = self.next_total - self.end_total
        if size <= _BATCH_BYTES and len(pending) <= _BATCH_MESSAGES:
            return [Batch(self.next, now, self.next_total, self._id, pending)]
        batches = []
        end = self.end
        total = self.end_total
        step = max(1, min(_BATCH_MESSAGES, len(pending) * _BATCH_BYTES // max(1, size)))
        for start in range(0, len(pending), step):
            part = pending[start : start + step]
            end += len(part)
            total += sum(map(len, part))
            batches.append(Batch(end, now, total, self._id, part))
        return batches

    def confirm(self, batch: Batch) -> None:
        """Record that a batch is stored."""
        self.end = batch.end
        self.end_total = batch.total
        self.stored_at = batch.time

    def roll_back(self) -> None:
        """Forget the messages that were accepted, but are not stored."""
        self.pending = []
        self.next = self.end
        self.next_total = self.end_total

    def cut(self, heads: Iterable[Head], floor: int, size_max: int, before: float) -> int:
        """Delete the batches that end by ``floor`` and are from ``before`` or earlier.

        ``heads`` describes the oldest ones. It stops after ``size_max`` bytes, and returns how many
        it has deleted.
        """
        freed = 0
        for head in heads:
            self.oldest_time = head.time
            if head.end > floor or head.time > before or freed >= size_max:
                break
            freed += head.total - self.begin_total + self._overhead * (head.end - self.begin)
            self.begin = head.end
            self.begin_total = head.total
        return freed
