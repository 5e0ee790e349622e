"""The store of a broker in memory."""

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from ztransport.topics._records import (
    Batch,
    Changes,
    ClosedTopic,
    Head,
    LogChanges,
    NameRecord,
    PartitionRecord,
    StoredPartition,
    StoreRecord,
    Totals,
)
from ztransport.topics._stores.protocol import READ_BYTES, Contents, Failure

_READ_BATCHES: Final = 256

_end: Final = attrgetter("end")


@dataclass(slots=True)
class _Partition:
    record: PartitionRecord
    names: dict[str, NameRecord] = field(default_factory=dict)

    def update(self, changes: LogChanges) -> None:
        self.record = changes.record
        for name in changes.names:
            self.names[name.key] = name
        for key in changes.forgotten:
            self.names.pop(key, None)


class MemoryStore:
    """A `Store` that keeps batches in lists, at half the CPU time of SQLite's ``:memory:``."""

    is_durable = False
    overhead = 320

    def __init__(self) -> None:
        self.failure = Failure()
        self._batches: defaultdict[int, list[Batch]] = defaultdict(list)
        self._partitions: dict[int, _Partition] = {}
        self._closed: dict[bytes, dict[int, Totals]] = {}
        self._closed_names: list[bytes] = []  # The keys of `_closed`, in order.

    def load(self) -> Contents:
        return Contents(StoreRecord(), False, (), 0, Totals())

    def closed_topics(self, after: bytes, count: int) -> list[ClosedTopic]:
        start = bisect_right(self._closed_names, after)
        topics = []
        for name in self._closed_names[start : start + count]:
            closed = self._closed[name]
            active_at = max(self._partitions[partition].record.active_at for partition in closed)
            totals = Totals(*map(sum, zip(*closed.values(), strict=True)))
            topics.append(ClosedTopic(name, active_at, totals))
        return topics

    def closed_partitions(self, topic: bytes) -> list[StoredPartition]:
        found = []
        for partition in self._closed.get(topic, ()):
            stored = self._partitions[partition]
            batches = self._batches.get(partition)
            last = batches[-1] if batches else None
            found.append(StoredPartition(stored.record, [*stored.names.values()], last))
        return found

    def has_partition(self, partition: int) -> bool:
        return partition in self._partitions

    def heads(self, partition: int, offset: int, count: int) -> list[Head]:
        batches = self._batches[partition]
        start = bisect_right(batches, offset, key=_end)
        return [*batches[start : start + count]]

    def read(self, partition: int, offset: int, end: int) -> list[bytes]:
        batches = self._batches[partition]
        start = bisect_right(batches, offset, key=_end)
        first = batches[start]
        messages = first.messages[offset - first.end :]
        for batch in batches[start + 1 : start + _READ_BATCHES]:
            if batch.end > end or batch.total - first.total > READ_BYTES:
                break
            messages += batch.messages
        return messages

    def prepare_read(self, partition: int, offset: int, end: int) -> Callable[[], list[bytes]]:
        return self.read(partition, offset, end).copy

    def prepare(self, batches: list[Batch], changes: Changes | None) -> Callable[[], None]:
        # Nothing can fail or block, so the work is done at once.
        for batch in batches:
            self._batches[batch.partition].append(batch)
        if changes is not None:
            for record in changes.removed:
                self._batches.pop(record.id, None)
                self._partitions.pop(record.id, None)
                self._unindex(record)
            for log in changes.logs:
                self._update(log)
        return _do_nothing

    def _update(self, changes: LogChanges) -> None:
        record = changes.record
        self._partitions.setdefault(record.id, _Partition(record)).update(changes)
        if changes.has_cut:
            batches = self._batches[record.id]
            del batches[: bisect_right(batches, record.begin, key=_end)]
        if changes.closed is None:
            self._unindex(record)
        else:
            self._index(record, changes.closed)

    def _index(self, record: PartitionRecord, totals: Totals) -> None:
        name = record.topic.encode()
        if name not in self._closed:
            self._closed[name] = {}
            self._closed_names.insert(bisect_left(self._closed_names, name), name)
        self._closed[name][record.id] = totals

    def _unindex(self, record: PartitionRecord) -> None:
        name = record.topic.encode()
        if name in self._closed:
            self._closed[name].pop(record.id, None)
            if not self._closed[name]:
                del self._closed[name]
                del self._closed_names[bisect_left(self._closed_names, name)]

    def space(self) -> float:
        return math.inf

    def plan_tidying(self) -> bool:
        return False

    def close(self) -> None:
        pass


def _do_nothing() -> None:
    pass
