"""The messages of one partition, and the state of the topic that it belongs to."""

from __future__ import annotations

import logging
import math
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

import ztransport as zt
from ztransport._broker import wire
from ztransport.topics._store import Batch, Head, State, Store

_BATCH_BYTES: Final = 1 << 20
_BATCH_MESSAGES: Final = 2048  # `total_at` adds up part of a batch.
_STORED: Final = ("number", "siblings", "origin", "begin", "begin_total", "end")

_logger = logging.getLogger("ztransport.broker")


@dataclass(eq=False, slots=True)
class TopicState:
    """What the partitions of a topic share."""

    name: str
    declared: tuple[str, ...]
    used_at: float
    acknowledged_at: dict[str, float] = field(default_factory=dict)  # By name, in any partition.
    size: int = 0  # The bytes that count against the budget.
    users: int = 0
    holders: int = 0  # The number of committed offsets for which messages wait.
    is_viewed: bool = False
    is_half_full: bool = False
    refusal: tuple[float, str] = 0.0, ""  # Until when its last cause serves, and that cause.

    @property
    def is_live(self) -> bool:
        """Whether only views read the topic, so that no message waits for a first subscriber."""
        return self.is_viewed and not self.holders


class Commit:
    """The publishers that wait for one transaction."""

    def __init__(self) -> None:
        self.replies: list[tuple[zt.Reply, int]] = []  # Each has its message's offset.
        self.done = trio.Event()
        self.error: zt.Error | None = None

    async def wait(self) -> None:
        await self.done.wait()
        if self.error is not None:
            raise self.error

    def finish(self, error: zt.Error | None = None) -> None:
        self.error, pack = error, wire.OFFSET.pack
        for reply, offset in self.replies:
            reply.send(pack(offset)) if error is None else reply.fault(error)
        self.replies.clear()
        self.done.set()


class Messages:
    """The offsets from `begin` up to `end` are stored, and those up to `next` await a commit.

    Each *total* is the number of payload bytes before the offset of the same name.
    """

    commit: Commit | None = None  # The transaction of the last accepted message.

    def __init__(self, store: Store, topic: TopicState, key: int, state: State, last: list[Head]):
        self._store, self.topic, self.key = store, topic, key
        self.number: int = state["number"]
        self.label = f"partition {self.number} of {topic.name!r}"
        self.siblings: int = state["siblings"]  # The number of partitions at this one's creation.
        self.origin: int = state["origin"]  # The offset of the partition's first message ever.
        self.begin: int = state["begin"]
        self.begin_total: int = state["begin_total"]
        self.end, self.stored_at, self.end_total = (last or [(self.begin, 0, self.begin_total)])[0]
        self.next, self.next_total = self.end, self.end_total
        self.pending: list[bytes] = []  # The accepted messages that no transaction has taken yet.
        self.watchers: set[Callable[[list[bytes]], object]] = set()  # They get each stored batch.
        self.damaged: dict[int, int] = {}  # Where reads have failed, and where that damage ends.
        self.oldest_time = -math.inf  # No message that is kept is older.

    @property
    def size(self) -> int:
        """The bytes that count against the budget."""
        return self.next_total - self.begin_total + self._store.overhead * (self.next - self.begin)

    def state(self) -> State:
        state = {name: getattr(self, name) for name in _STORED}
        return {"topic": self.topic.name, "is_viewed": self.topic.is_viewed, **state}

    def take_batches(self, now: float) -> list[Batch]:
        """Remove the pending messages, and return them in batches of at most about 1 MiB."""
        messages, self.pending = self.pending, []
        size = self.next_total - self.end_total
        if size <= _BATCH_BYTES and len(messages) <= _BATCH_MESSAGES:
            return [(self.next, now, self.next_total, self.key, messages)]
        batches: list[Batch] = []
        end, total = self.end, self.end_total
        step = max(1, min(_BATCH_MESSAGES, len(messages) * _BATCH_BYTES // max(1, size)))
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

    def read(self, offset: int, end: int | None = None) -> list[bytes]:
        """Return some messages from ``offset`` on; none if that one is deleted or damaged."""
        if not self.begin <= offset < self.end or offset in self.damaged:
            return []
        if isinstance(found := self._store.read(self.key, offset, end or self.end), list):
            return found
        _logger.error("%s is damaged: offsets %d to %d are lost", self.label, offset, found - 1)
        self.damaged[offset] = found
        return []

    def time_at(self, offset: int) -> float:
        return self._store.heads(self.key, offset, 1)[0][1]

    def total_at(self, offset: int) -> int:
        if not self.begin < offset < self.end:
            return self.begin_total if offset <= self.begin else self.end_total
        ((end, _, total),) = self._store.heads(self.key, offset, 1)
        return total - sum(map(len, self.read(offset, end)))

    def first_after(self, time: float, end: int) -> int:
        """Return the first offset that was stored after ``time``, but at most ``end``."""
        return min(end, self.begin + bisect_right(range(self.begin, end), time, key=self.time_at))

    def cut(self, floor: int, size_max: int, before: float) -> int:
        """Delete about ``size_max`` bytes of old batches that end by ``floor``; return how many."""
        size = self.size
        for end, time, total in self._store.heads(self.key, self.begin, 512):
            self.oldest_time = time
            if end > floor or time > before or size - self.size >= size_max:
                break
            self.begin, self.begin_total = end, total
        self.topic.size -= size - self.size
        return size - self.size
