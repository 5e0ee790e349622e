"""The memory budget that all queues of a broker share.

Counting messages is not enough: the rest of the program needs memory too, and an allocator often
cannot reuse what small messages have freed for large ones. So the budget also measures the
process's *headroom*, the bytes by which it can still grow, and lowers its capacity to match.

The queues must leave a fixed margin of headroom, plus an eighth of what they hold. A fixed ceiling
alone would refuse messages forever once the process had reached it and could not shrink. With the
proportional part, emptied queues can reuse the memory that they have freed.

Short queues may exceed the capacity. Otherwise a worker that publishes a result before it
acknowledges its job could never drain a backlog. Each topic gets at most half of the reserve that
remains, so there is some left for the next one.
"""

from __future__ import annotations

import sys
from typing import Final

from ztransport.topics import _memory

_MARGIN_BYTES_MIN: Final = 16 << 20
"""The least headroom for the buffers of connections, which can grow between two measurements."""

_STEP_BYTES_MIN: Final = 64 << 10
_STEP_BYTES_MAX: Final = 4 << 20
"""The bounds of the bytes that are queued between two measurements."""

_WASTE_BYTES_MAX: Final = 32 << 20


class Budget:
    """Counts the bytes of queues and histories, which update `free` directly for speed.

    ``limit`` is the capacity while ``process`` has enough headroom. It follows the process's limit.
    """

    def __init__(self, limit: int = sys.maxsize, process: _memory.Headroom | None = None) -> None:
        self.limit = self.capacity = limit
        self.free = limit
        """The capacity that is not used. It is negative while the queues exceed the capacity."""
        self.refused = 0
        """The cost of the last message that was refused."""
        self.until_measurement = self._step = 0
        """The bytes that may be queued before `measure` is due."""
        self.traffic = 0
        """The bytes that were ever queued, up to the last measurement."""
        self.is_fragmented = False
        """Whether the memory outside the queues has grown enough to be worth a compaction."""
        self.prefers_heap = False
        """Whether new messages must be stored with `memory.on_heap`."""
        self.headroom = 0
        self._potential = 0
        """The highest sum of headroom and queued bytes since the last compaction."""
        self._process = process
        if process is not None:
            process.on_resized = self._resize
        self.measure()

    @property
    def reserve(self) -> int:
        """The bytes by which short queues may exceed the limit."""
        return self.limit // 16

    @property
    def _margin(self) -> int:
        return max(self.limit // 12, _MARGIN_BYTES_MIN)

    def _resize(self) -> None:
        self.limit, self._potential = _memory.queues_limit(), 0

    @property
    def used(self) -> int:
        """The bytes that the queues and histories hold."""
        return self.capacity - self.free

    @property
    def is_exhausted(self) -> bool:
        """Whether the last message that was refused would still not fit."""
        return self.free < self.refused

    def available(self, held: int) -> int:
        """Return the bytes that a topic may add to the ``held`` bytes of its queues."""
        used = self.used
        headroom = self.headroom - min(used, self._margin // 2)
        remaining = min(self.limit + self.reserve - used, headroom)
        return max(0, self.free, remaining // 2 - held)

    def measure(self) -> None:
        """Adjust the capacity to the process's size."""
        if self._process is None:
            self.until_measurement = sys.maxsize
            return
        used, self.headroom = self.used, self._process.read()
        self.prefers_heap = self._process.lacks_address_space
        self.capacity = max(0, min(8 * (self.headroom - self._margin), self.limit))
        self.free = self.capacity - used
        self._note_waste(self.headroom + used)
        self.traffic += self._step - self.until_measurement
        self._step = max(_STEP_BYTES_MIN, min(self.headroom // 32, _STEP_BYTES_MAX))
        self.until_measurement = self._step

    def compacted(self) -> None:
        """Measure the process after a compaction, and accept the waste that is left."""
        self.is_fragmented, self._potential = False, 0
        self.measure()

    def _note_waste(self, potential: int) -> None:
        self._potential = max(self._potential, potential)
        self.is_fragmented |= self._potential - potential > min(self.limit // 128, _WASTE_BYTES_MAX)
