"""Stores the messages of one partition, within its bounds and the broker's memory budget."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator, MutableSequence, Sequence
from itertools import islice

from trio.lowlevel import ParkingLot

from ztransport.topics import _memory
from ztransport.topics._budget import Budget
from ztransport.topics._memory import MESSAGE_OVERHEAD

_Watcher = Callable[[list[bytes]], object]


class Log:
    """A partition's messages, from the offset `begin` up to `end`. `size` counts payload bytes."""

    def __init__(self, messages_max: int, bytes_max: int, begin: int, budget: Budget) -> None:
        self._messages_max, self._bytes_max, self._budget = messages_max, bytes_max, budget
        self._messages: list[bytes] = []
        """The messages from the offset `_first` on. Those before `begin` are blanked, and removed
        once they fill half the list, because removing any shifts all the others.
        """
        self._first = self.begin = self.end = begin
        self.size = self._dropped_bytes = 0
        self._watchers: tuple[_Watcher, ...] = ()
        self._appended = ParkingLot()
        self.history: deque[bytes] | None = None
        """The consumed messages that directly precede `begin`, if they are kept for subscribers of
        an earlier broker. They only use the space that the queue leaves free, and stay charged to
        the budget.
        """
        self._history_bytes = 0
        self.measure: Callable[[], None] = budget.measure
        self.find_memory: Callable[[int], int] = lambda needed: needed
        """Tries to make the given bytes available in the broker's memory budget, and returns how
        many bytes this log may add.
        """

    def __len__(self) -> int:
        return self.end - self.begin

    @property
    def capacity(self) -> tuple[int, int]:
        """The bounds in messages and bytes, as integers even if they are infinite."""
        return int(min(self._messages_max, sys.maxsize)), int(min(self._bytes_max, sys.maxsize))

    @property
    def cost(self) -> int:
        """The bytes that the queued messages take from the budget."""
        return self.size + MESSAGE_OVERHEAD * (self.end - self.begin)

    @property
    def cost_with_history(self) -> int:
        """The bytes that the queued messages and the `history` of consumed ones take together."""
        return self.cost + self._history_cost

    @property
    def _history_cost(self) -> int:
        return self._history_bytes + MESSAGE_OVERHEAD * len(self.history or ())

    def storage(self) -> Iterator[MutableSequence[bytes]]:
        """Yield the containers that hold messages, so that a compaction can reallocate those."""
        if self._messages:
            yield self._messages
        if self.history:
            yield self.history

    def append(self, batch: Sequence[bytes]) -> int:
        """Store as many messages as fit, in order, and return their number."""
        count, budget = len(batch), self._budget
        size = len(batch[0]) if count == 1 else sum(map(len, batch))
        cost = size + MESSAGE_OVERHEAD * count
        if (
            self.end - self.begin + count > self._messages_max
            or self.size + size > self._bytes_max
            or cost > budget.free
        ):
            count, size = self._admit(batch)
            batch, cost = batch[:count], size + MESSAGE_OVERHEAD * count
        self._messages += map(_memory.on_heap, batch) if budget.prefers_heap else batch
        self.end += count
        self.size += size
        budget.free -= cost
        budget.until_measurement -= cost
        if count:
            if self.history:
                self._trim_history(self.history)
            for watcher in self._watchers:
                watcher(self._messages[-count:])
        if budget.until_measurement < 0:
            self.measure()
        return count

    def has_space_for(self, message: bytes) -> bool:
        """Whether a message fits without an eviction or the memory reserve."""
        size = len(message)
        return (
            self.end - self.begin + 1 <= self._messages_max
            and self.size + size <= self._bytes_max
            and size + MESSAGE_OVERHEAD <= self._budget.free
        )

    def _admit(self, batch: Sequence[bytes]) -> tuple[int, int]:
        """Return the number and the bytes of a batch's first messages that fit after evictions."""
        count = int(min(len(batch), self._messages_max - len(self)))
        size = sum(map(len, islice(batch, count)))
        space, free = self._bytes_max - self.size, self._budget.free
        if size + MESSAGE_OVERHEAD * count > free:
            free = self.find_memory(0)
        while size > space or size + MESSAGE_OVERHEAD * count > free:
            count -= 1
            size -= len(batch[count])
        while count < len(batch) and self._make_space(batch[count], count, size):
            size += len(batch[count])
            count += 1
        return count, size

    def _make_space(self, message: bytes, count: int, size: int) -> bool:
        """Evict subscribers until ``message`` fits behind ``count`` new ones of ``size`` bytes.

        Returns whether it fits. An oversized message is refused without evicting any subscriber.
        """
        if len(message) > self._bytes_max:
            return False
        bytes_max = self._bytes_max - size - len(message)
        while len(self) + count >= self._messages_max or self.size > bytes_max:
            if not self._evict():
                return False
        budget, cost = self._budget, len(message) + MESSAGE_OVERHEAD
        if cost > budget.limit:
            return False
        needed = size + MESSAGE_OVERHEAD * count + cost
        if needed <= budget.free or needed <= self.find_memory(needed):
            return True
        budget.refused = cost
        return False

    def _evict(self) -> bool:
        """Try to free space in a full log, and return whether to check again. `Queue` does so."""
        return False

    def read(self, offset: int, count_max: int) -> list[bytes]:
        """Return at most ``count_max`` messages from ``offset`` on, which stay queued."""
        if offset < self.begin:
            return []
        start = offset - self._first
        return self._messages[start : start + count_max]

    def watch(self, watcher: _Watcher) -> None:
        """Call ``watcher`` with each batch that is queued from now on."""
        if watcher not in self._watchers:
            self._watchers += (watcher,)

    def unwatch(self, watcher: _Watcher) -> None:
        """Stop calling ``watcher``."""
        self._watchers = tuple([other for other in self._watchers if other != watcher])

    def _wake_readers(self, _: list[bytes]) -> None:
        self.unwatch(self._wake_readers)
        self._appended.unpark_all()

    async def wait_beyond(self, offset: int) -> None:
        """Wait until there is a message at ``offset``."""
        while self.end <= offset:
            self.watch(self._wake_readers)
            await self._appended.park()

    def keep_history(self, is_kept: bool) -> None:
        """Drop the history, and begin a new one if consumed messages are to be kept."""
        self._budget.free += self._history_cost
        self.history, self._history_bytes = deque() if is_kept else None, 0

    def _trim_history(self, history: deque[bytes]) -> None:
        """Drop the oldest consumed messages until the rest fits beside the queued ones."""
        count_max = self._messages_max - (self.end - self.begin)
        bytes_max = self._bytes_max - self.size
        while history and (self._history_bytes > bytes_max or len(history) > count_max):
            size = len(history.popleft())
            self._history_bytes -= size
            self._budget.free += size + MESSAGE_OVERHEAD

    def _restore(self, offset: int) -> None:
        """Move the consumed messages from ``offset`` on back from the history into the queue."""
        if self.history and offset < self.begin:
            count = min(self.begin - offset, len(self.history))
            restored = [self.history.pop() for _ in range(count)][::-1]
            self._messages[: self.begin - self._first] = restored
            size = sum(map(len, restored))
            self.size += size
            self._history_bytes -= size
            self._dropped_bytes -= size
            self._first = self.begin = self.begin - count

    def _drop_before(self, begin: int) -> None:
        start, stop = self.begin - self._first, begin - self._first
        dropped = self._messages[start:stop]
        size = sum(map(len, dropped))
        if self.history is not None:
            self.history += dropped
            self._history_bytes += size
        else:
            self._budget.free += size + MESSAGE_OVERHEAD * len(dropped)
        self._dropped_bytes += size
        self.size -= size
        self.begin = begin
        if 2 * stop >= len(self._messages):
            del self._messages[:stop]
            self._first = begin
        else:
            self._messages[start:stop] = [b""] * len(dropped)
