"""The messages of one partition, and the topic that it belongs to."""

from __future__ import annotations

import logging
import math
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from ztransport.topics._store import Batch, DamagedBatch, Head, State, Store

if TYPE_CHECKING:
    import trio

    from ztransport.topics._commits import Commit
    from ztransport.topics._partition import Partition
    from ztransport.topics._subscribers import Subscribers

_BATCH_BYTES: Final = 1 << 20
_CUT_BATCHES: Final = 512

_logger = logging.getLogger("ztransport.broker")


@dataclass(eq=False, slots=True)
class Topic:
    """What the partitions of a topic share. A partition exists only once it has been used."""

    name: str
    declared: tuple[str, ...]
    used_at: float
    logs: dict[int, Log] = field(default_factory=dict)
    size: int = 0
    """The bytes that count against the budget."""
    users: int = 0
    holders: int = 0
    """The number of committed offsets, in all partitions, for which messages wait."""
    acknowledged_at: dict[str, float] = field(default_factory=dict)
    """When each name has last acknowledged a message in any partition."""
    is_viewed: bool = False
    is_half_full: bool = False

    @property
    def is_live(self) -> bool:
        """Whether only views read the topic, so that no message waits for a first subscriber."""
        return self.is_viewed and not self.holders


class Log:
    """The offsets from `begin` up to `end` are stored, and those up to `next` await a commit."""

    subscribers: Subscribers

    def __init__(self, store: Store, topic: Topic, key: int, state: State) -> None:
        self._store, self.topic, self.key = store, topic, key
        self.number: int = state["number"]
        self.origin: int = state["origin"]
        """The offset of the first message that the partition has ever had."""
        self.siblings: int = state["siblings"]
        """The number of partitions of each topic when this one was created."""
        self.begin: int = state["begin"]
        self.begin_total: int = state["begin_total"]
        """Each total is the number of payload bytes before the offset of the same name."""
        self.end = self.next = self.begin
        self.end_total = self.next_total = self.begin_total
        self.pending: list[bytes] = []
        """The accepted messages that no transaction has taken yet."""
        self.commit: Commit | None = None
        """The transaction of the last accepted message, on disk."""
        self.on_stored: Callable[[list[bytes]], object] | None = None
        self.grown: trio.Event | None = None
        """If a task waits for the next stored message, the event that wakes it."""
        self.partition: Partition | None = None
        self.damaged: dict[int, int] = {}
        """The offsets at which reads have failed, each with the end of the damage."""
        self.stored_at = self._oldest_time = -math.inf

    @property
    def label(self) -> str:
        """The partition's name in errors and in the log."""
        return f"partition {self.number} of {self.topic.name!r}"

    @property
    def size(self) -> int:
        """The bytes that count against the budget."""
        return self.next_total - self.begin_total + self._store.overhead * (self.next - self.begin)

    def state(self) -> State:
        """Return what is stored besides the messages."""
        fields = "number", "siblings", "origin", "begin", "begin_total", "end"
        state = {name: getattr(self, name) for name in fields} | self.subscribers.state()
        return {"topic": self.topic.name, "is_viewed": self.topic.is_viewed, **state}

    def take_batches(self, now: float) -> list[Batch]:
        """Remove the pending messages, and return them in batches of at most about 1 MiB."""
        messages, self.pending = self.pending, []
        if (size := self.next_total - self.end_total) <= _BATCH_BYTES:
            return [(self.next, now, self.next_total, self.key, messages)]
        batches: list[Batch] = []
        end, total, step = self.end, self.end_total, max(1, len(messages) * _BATCH_BYTES // size)
        for start in range(0, len(messages), step):
            part = messages[start : start + step]
            end, total = end + len(part), total + sum(map(len, part))
            batches.append((end, now, total, self.key, part))
        return batches

    def roll_back(self) -> None:
        """Forget the messages that were accepted, but are not stored."""
        self.topic.size -= self.size
        self.pending, self.next, self.next_total = [], self.end, self.end_total
        self.topic.size += self.size

    def head(self, offset: int) -> Head:
        """Describe the batch that contains a stored offset."""
        return self._store.heads(self.key, offset, 1)[0]

    def read(self, offset: int, end: int | None = None) -> list[bytes]:
        """Return some messages from ``offset`` on; none if that one is deleted or damaged."""
        if not self.begin <= offset < self.end or offset in self.damaged:
            return []
        try:
            return self._store.read(self.key, offset, end or self.end)
        except DamagedBatch as damage:
            text = "%s is damaged on the disk: the messages from offset %d to %d are lost"
            _logger.error(text, self.label, offset, damage.end - 1)  # noqa: TRY400
            self.damaged[offset] = damage.end
            return []

    def total_at(self, offset: int) -> int:
        """Return the payload bytes before an offset. It may read one batch."""
        if not self.begin < offset < self.end:
            return self.begin_total if offset <= self.begin else self.end_total
        end, _, total = self.head(offset)
        return total - sum(map(len, self.read(offset, end)))

    def first_after(self, time: float, end: int) -> int:
        """Return the first offset that was stored after ``time``, but at most ``end``."""
        offsets = range(self.begin, end)
        return min(end, self.begin + bisect_right(offsets, time, key=lambda at: self.head(at)[1]))

    def may_have_older(self, time: float) -> bool:
        """Return `False` if the oldest message is known to have been stored after ``time``."""
        return self._oldest_time <= time

    def cut(self, floor: int, size_max: int, before: float = math.inf) -> int:
        """Delete about ``size_max`` bytes of batches that end by ``floor`` and are old enough.

        Returns the bytes that are freed. The store deletes them with the partition's next state.
        """
        if floor <= self.begin:
            return 0
        size = self.size
        for end, time, total in self._store.heads(self.key, self.begin, _CUT_BATCHES):
            self._oldest_time = time
            if end > floor or time > before or size - self.size >= size_max:
                break
            self.begin, self.begin_total = end, total
        self.topic.size -= size - self.size
        return size - self.size
