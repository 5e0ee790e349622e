"""The store on disk: one SQLite file, with a row for each batch, partition and name."""

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from ztransport._broker.wire import OFFSET_MAX
from ztransport.topics._records import (
    Batch,
    Changes,
    ClosedTopic,
    Head,
    NameRecord,
    PartitionRecord,
    StoredPartition,
    Totals,
)
from ztransport.topics._rules import Rules
from ztransport.topics._stores import rows
from ztransport.topics._stores.database import Database
from ztransport.topics._stores.protocol import (
    READ_BYTES,
    Contents,
)
from ztransport.topics._stores.rows import batch_key
from ztransport.topics._stores.writer import Writer

_READ_MESSAGES: Final = 1_024

# Adding 0 and casting make a damaged value fail its checksum, whatever its type has become.
_RANGE: Final = "FROM batches WHERE key > ? AND key <= ? ORDER BY key"
_HEADS: Final = f"SELECT key & {OFFSET_MAX}, time + 0, total + 0 {_RANGE}"
# The query itself finds its last row, because a cursor always loads one row ahead of its reader.
_READ: Final = """SELECT key, total + 0, count + 0, crc, CAST(data AS BLOB) FROM batches
WHERE key > :first AND key <= ifnull((
    SELECT key FROM batches WHERE key > :first AND key <= :last
    AND (key >= :first + :count OR total >= :size + (
        SELECT total - length(data) FROM batches WHERE key > :first ORDER BY key LIMIT 1))
    ORDER BY key LIMIT 1), :last)
ORDER BY key"""
_PARTITIONS: Final = "SELECT id, crc, CAST(record AS BLOB) FROM partitions"
_NAMES: Final = "SELECT partition, crc, CAST(record AS BLOB) FROM names WHERE topic = ?"
_TOTALS: Final = """count(*), ifnull(sum(messages), 0), ifnull(sum(bytes), 0),
ifnull(sum(unread), 0), ifnull(sum(holders), 0) FROM partitions WHERE closed"""
_CLOSED: Final = f"SELECT topic, max(active), {_TOTALS} AND topic > ? GROUP BY topic LIMIT ?"
_PAGES: Final = "SELECT * FROM pragma_freelist_count, pragma_page_count"


class SqliteStore:
    """A `Store` on disk. One connection writes, in any thread, and another reads on the loop."""

    is_durable = True
    overhead = 64

    def __init__(self, path: Path, rules: Rules) -> None:
        self._database = Database(path, rules)
        self.failure = self._database.failure
        self._fail = self._database.fail
        self._is_quiet = True
        """Whether no message has been written since the last `plan_tidying`."""
        self._reader = self._database.reader
        self._writer = Writer(self._database)

    def close(self) -> None:
        self._database.close()

    def _select(self, query: str, *values: object) -> list[Any]:
        try:
            return self._reader.execute(query, values).fetchall()
        except sqlite3.Error as error:
            raise self._fail(error) from error

    def load(self) -> Contents:
        record = self._database.record
        ((topics, *totals),) = self._select(f"SELECT count(DISTINCT topic), {_TOTALS}")
        closed = Totals(*totals)
        found = self._select(f"{_PARTITIONS} WHERE NOT closed")
        if len(found) + closed.partitions != record.partition_count:
            raise self._fail("it is damaged, and rows are missing")
        has_epoch = self._database.directory.serial > 0
        return Contents(record, has_epoch, self._partitions(found), topics, closed)

    def closed_topics(self, after: bytes, count: int) -> list[ClosedTopic]:
        found = self._select(_CLOSED, after, count)
        return [ClosedTopic(name, active_at, Totals(*totals)) for name, active_at, *totals in found]

    def closed_partitions(self, topic: bytes) -> list[StoredPartition]:
        return [*self._partitions(self._select(f"{_PARTITIONS} WHERE closed AND topic = ?", topic))]

    def _partitions(self, found: list[Any]) -> Iterator[StoredPartition]:
        topics: defaultdict[str, list[PartitionRecord]] = defaultdict(list)
        try:
            for row in found:
                record = rows.partition_record(*row)
                topics[record.topic].append(record)
            for topic, records in topics.items():
                names: defaultdict[int, list[NameRecord]] = defaultdict(list)
                for partition, crc, text in self._select(_NAMES, topic.encode()):
                    names[partition].append(rows.name_record(partition, crc, text))
                for record in records:
                    yield self._with_last_batch(record, names[record.id])
        except rows.BadRecord:
            raise self._fail("the subscribers' offsets are damaged") from None

    def _with_last_batch(self, record: PartitionRecord, names: list[NameRecord]) -> StoredPartition:
        keys = batch_key(record.id, 0), batch_key(record.id, OFFSET_MAX)
        found = self._select(f"{_HEADS} DESC LIMIT 1", *keys)
        last = Head(*found[0]) if found else None
        end = last.end if last else record.begin
        if end < record.end or len(names) != record.name_count:
            raise self._fail("it is damaged, and rows are missing")
        return StoredPartition(record, names, last)

    def has_partition(self, partition: int) -> bool:
        return bool(self._select("SELECT 1 FROM partitions WHERE id = ?", partition))

    def heads(self, partition: int, offset: int, count: int) -> list[Head]:
        keys = batch_key(partition, offset), batch_key(partition, OFFSET_MAX)
        found = self._select(f"{_HEADS} LIMIT ?", *keys, count)
        if not found:
            raise self._fail("stored messages are missing")
        return [Head(*row) for row in found]

    def read(self, partition: int, offset: int, end: int) -> list[bytes]:
        return self._read(self._reader, partition, offset, end)

    def prepare_read(self, partition: int, offset: int, end: int) -> Callable[[], list[bytes]]:
        return partial(self._read, self._database.thread_reader, partition, offset, end)

    def _read(
        self, connection: sqlite3.Connection, partition: int, offset: int, end: int
    ) -> list[bytes]:
        bounds = {
            "first": batch_key(partition, offset),
            "last": batch_key(partition, end),
            "count": _READ_MESSAGES,
            "size": READ_BYTES,
        }
        try:
            found = connection.execute(_READ, bounds).fetchall()
        except sqlite3.Error as error:
            raise self._fail(error) from error
        return rows.messages(found, offset, end)

    def prepare(self, batches: list[Batch], changes: Changes | None) -> Callable[[], None]:
        # The deletions come first, so that the messages can use their pages.
        statements = [] if changes is None else rows.updates(changes)
        if batches:
            statements += rows.insertions(batches)
            self._is_quiet = False
        return partial(self._writer.commit, statements, changes)

    def space(self) -> float:
        ((unused_pages, _),) = self._select(_PAGES)
        try:
            return self._writer.space(unused_pages)
        except OSError as error:
            raise self._fail(error) from error

    def plan_tidying(self) -> bool:
        ((unused_pages, pages),) = self._select(_PAGES)
        is_quiet = self._is_quiet
        self._is_quiet = True
        try:
            return self._writer.plan_tidying(unused_pages, pages, is_quiet=is_quiet)
        except OSError as error:
            raise self._fail(error) from error
