"""Format 2 of the store on disk: its tables, and how records and batches become their rows."""

import json
import struct
import zlib
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import accumulate, chain, pairwise
from typing import Any, Final, TypeAlias

from ztransport._broker.wire import OFFSET_BITS, OFFSET_MAX
from ztransport.topics._records import (
    Batch,
    Changes,
    LogChanges,
    NameRecord,
    PartitionRecord,
    Standing,
    StoreRecord,
    Totals,
)
from ztransport.topics._stores.protocol import Damaged

Statement: TypeAlias = tuple[str, Sequence[object]]
"""An SQL statement and its values."""

FORMAT: Final = 2
"""Raise this, and migrate, with any change that an earlier release would misread or drop."""

BATCHES_TABLE: Final = """CREATE TABLE batches
(key INTEGER PRIMARY KEY, time REAL, total INT, count INT, crc INT, data BLOB)"""

# The key of `names` puts the rows that one subscriber moves together into the same pages.
RECORD_TABLES: Final = (
    "CREATE TABLE store (id INTEGER PRIMARY KEY, crc INT, record TEXT)",
    """CREATE TABLE partitions (id INTEGER PRIMARY KEY, topic BLOB, closed INT, active REAL,
    messages INT, bytes INT, unread INT, holders INT, crc INT, record TEXT)""",
    """CREATE INDEX closed_topics ON partitions (topic, active, messages, bytes, unread, holders,
    closed) WHERE closed""",
    """CREATE TABLE names (topic BLOB, name BLOB, partition INT, crc INT, record TEXT,
    PRIMARY KEY (topic, name, partition)) WITHOUT ROWID""",
)

_INSERT: Final = "INSERT OR ROLLBACK INTO batches VALUES {}"
_INSERT_ONE: Final = _INSERT.format("(?,?,?,?,?,?)")
_CUT: Final = """DELETE FROM batches WHERE key IN
(SELECT key FROM (VALUES {}) CROSS JOIN batches WHERE key > column1 AND key <= column2)"""
_FORGET: Final = "DELETE FROM names WHERE topic = ? AND name = ? AND partition = ?"

_ROWS_MAX: Final = 64

_encode: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


class BadRecord(Exception):
    """A record fails its checksum."""


def batch_key(partition: int, offset: int) -> int:
    """Return the key of the batch that ends at ``offset``."""
    return partition << OFFSET_BITS | offset


def _checksum(key: int, total: int, count: int, data: bytes) -> int:
    return zlib.crc32(data, int(key + total + count) & 0xFFFFFFFF)


def messages(found: Iterable[Any], offset: int, end: int) -> list[bytes]:
    """Return the messages of consecutive rows from ``offset`` on, up to the first damage.

    Raises `Damaged` if that is at the start. Without any row, the damage reaches up to ``end``.
    """
    intact: list[bytes] = []
    damage_end = end
    for key, total, count, crc, data in found:
        batch_end = key & OFFSET_MAX
        if None in (total, count, data) or _checksum(key, total, count, data) != crc:
            damage_end = batch_end
            break
        skipped = offset - (batch_end - count)
        if skipped < 0:  # A row is missing.
            damage_end = batch_end - count
            break
        if count == 1:
            intact.append(data[4:])
        else:
            bounds = [*accumulate(struct.unpack_from(f"<{count}I", data), initial=4 * count)]
            intact += [data[start:stop] for start, stop in pairwise(bounds[skipped:])]
        offset = batch_end
    if not intact:
        raise Damaged(damage_end)
    return intact


def insertions(batches: Iterable[Batch]) -> list[Statement]:
    rows = []
    for batch in batches:
        payloads = batch.messages
        count = len(payloads)
        key = batch_key(batch.partition, batch.end)
        if count == 1:
            data = len(payloads[0]).to_bytes(4, "little") + payloads[0]
        else:
            data = b"".join([struct.pack(f"<{count}I", *map(len, payloads)), *payloads])
        crc = _checksum(key, batch.total, count, data)
        rows.append((key, batch.time, batch.total, count, crc, data))
    if len(rows) == 1:  # This is most commits of a broker that is not busy.
        return [(_INSERT_ONE, rows[0])]
    return _statements(_INSERT, rows)


def updates(changes: Changes) -> list[Statement]:
    """Return the statements that delete messages and write records."""
    return [*_deletions(changes), *_replacements(changes)]


def _deletions(changes: Changes) -> list[Statement]:
    ends = [(log.record.id, log.record.begin) for log in changes.logs if log.has_cut]
    ends += [(record.id, OFFSET_MAX) for record in changes.removed]
    ranges = [(batch_key(partition, 0), batch_key(partition, end)) for partition, end in ends]
    statements = _statements(_CUT, ranges)
    for record in changes.removed:
        values = record.topic.encode(), record.id
        statements.append(("DELETE FROM names WHERE topic = ? AND partition = ?", values))
    ids = [(record.id,) for record in changes.removed]
    statements += _statements("DELETE FROM partitions WHERE id IN (VALUES {})", ids)
    for log in changes.logs:
        statements += [(_FORGET, _name_key(log.record, key)) for key in log.forgotten]
    return statements


def _replacements(changes: Changes) -> list[Statement]:
    names = []
    for log in changes.logs:
        for name in log.names:
            key = _name_key(log.record, name.key)
            names.append(key + _sealed(name, log.record.id))
    partitions = [_partition_row(log) for log in changes.logs]
    return [
        *_statements("REPLACE INTO names VALUES {}", names),
        *_statements("REPLACE INTO partitions VALUES {}", partitions),
        ("REPLACE INTO store VALUES (0, ?, ?)", _sealed(changes.store, 0)),
    ]


def _name_key(partition: PartitionRecord, key: str) -> tuple[bytes, bytes, int]:
    return partition.topic.encode(), key.encode(errors="surrogatepass"), partition.id


def _partition_row(log: LogChanges) -> tuple[object, ...]:
    record = log.record
    totals = log.closed or Totals()
    return (
        record.id,
        record.topic.encode(),
        log.closed is not None,
        record.active_at,
        totals.messages,
        totals.payload_bytes,
        totals.unread,
        totals.holders,
        *_sealed(record, record.id),
    )


def _sealed(record: tuple[object, ...], seed: int) -> tuple[int, str]:
    text = _encode(record)
    return zlib.crc32(text.encode(), seed), text


def unsealed(seed: int, crc: int, text: bytes | None) -> Any:
    """Return the JSON value of a row. Raises `BadRecord`."""
    if text is None or zlib.crc32(text, seed) != crc:
        raise BadRecord
    return json.loads(text)


def store_record(crc: int, text: bytes | None) -> StoreRecord:
    return StoreRecord(*unsealed(0, crc, text))


def partition_record(partition: int, crc: int, text: bytes | None) -> PartitionRecord:
    record = PartitionRecord(*unsealed(partition, crc, text))
    stamps = tuple((stamp, end) for stamp, end in record.earlier_stamps)
    skipped = tuple((begin, end) for begin, end in record.skipped)
    return record._replace(earlier_stamps=stamps, skipped=skipped)


def name_record(partition: int, crc: int, text: bytes | None) -> NameRecord:
    record = NameRecord(*unsealed(partition, crc, text))
    return record._replace(standing=Standing(record.standing))


def _statements(template: str, rows: Sequence[tuple[object, ...]]) -> list[Statement]:
    """Put many rows into each statement, because the thread must win the GIL again after each."""
    statements: list[Statement] = []
    for start in range(0, len(rows), _ROWS_MAX):
        part = rows[start : start + _ROWS_MAX]
        statements.append((_sql(template, len(part[0]), len(part)), [*chain(*part)]))
    return statements


@cache
def _sql(template: str, columns: int, rows: int) -> str:
    return template.format(",".join([f"({','.join('?' * columns)})"] * rows))
