"""The store on disk: one SQLite file, with a row for each batch and for each partition."""

from __future__ import annotations

import json
import os
import sqlite3
import struct
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache, partial
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Final, TypeAlias

from ztransport.topics._directory import PAGE_BYTES, RESTORE, Directory, empty_wal
from ztransport.topics._store import (
    OFFSET_BITS,
    OFFSET_MAX,
    OWN_ID,
    READ_BYTES,
    Batch,
    DamagedBatch,
    DiskFull,
    Head,
    State,
    StorageError,
    Store,
)

_Statement: TypeAlias = tuple[str, list[object]]

_RESERVE_BYTES: Final = 64 << 20
"""The disk space that is left free, because deleting messages needs space too."""

_SHRINK_PAGES: Final = (4 << 20) // PAGE_BYTES
_STATEMENT_ROWS: Final = 64

# A batch's key is its partition's id, followed by its end offset.
_HEADS: Final = f"SELECT key & {OFFSET_MAX}, time, total FROM batches WHERE key > ? AND key <= ?"  # noqa: S608
_READ: Final = "SELECT key, total, count, crc, data FROM batches WHERE key > ? AND key <= ?"
_INSERT: Final = "INSERT OR ROLLBACK INTO batches VALUES {}"
_SAVE: Final = "REPLACE INTO states VALUES {}"
_REMOVE: Final = "DELETE FROM states WHERE id IN (VALUES {})"
_CUT: Final = """DELETE FROM batches WHERE key IN
    (SELECT key FROM (VALUES {}) CROSS JOIN batches WHERE key > column1 AND key <= column2)"""


class DiskStore(Store):
    """One connection writes, in any thread, and the other reads on the event loop."""

    is_durable = True
    overhead = 64

    def __init__(self, path: Path) -> None:
        self._directory = Directory(path)
        self._reader, self._writer = self._directory.reader, self._directory.writer
        self.checkpoint = self._directory.checkpoint

    def close(self) -> None:
        super().close()
        self._directory.close()

    def _fail(self, cause: object, remedy: str) -> StorageError:
        if self.failure is None:
            self.failure = StorageError(f"{self._directory.file} has failed: {cause}: {remedy}")
            if self.on_failure is not None:
                self.on_failure()
        return self.failure

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError, TypeError) as error:  # Damage can change a column's type.
            raise self._fail(error, f"check the disk; {RESTORE}") from error

    def load(self) -> Iterator[tuple[int, State, Head | None]]:
        with self._reading():
            rows = self._reader.execute("SELECT id, crc, CAST(state AS BLOB) FROM states")
            for key, crc, state in rows.fetchall():
                if zlib.crc32(state, key) != crc:
                    raise self._fail("the subscribers' offsets are damaged", RESTORE)
                last = self._reader.execute(f"{_HEADS} ORDER BY key DESC LIMIT 1", _keys(key))
                yield key, json.loads(state), next(iter(last.fetchall()), None)

    def heads(self, key: int, offset: int, count: int) -> list[Head]:
        with self._reading():
            query = f"{_HEADS} ORDER BY key LIMIT ?"
            heads = self._reader.execute(query, (*_keys(key, offset), count)).fetchall()
        if not heads:
            raise self._fail("stored messages are missing", RESTORE)
        return heads

    def read(self, key: int, offset: int, end: int) -> list[bytes]:
        messages: list[bytes] = []
        size, query, keys = 0, f"{_READ} ORDER BY key", _keys(key, offset, end)
        with self._reading(), closing(self._reader.execute(query, keys)) as rows:
            for batch_key, total, count, crc, data in rows:
                end, next_offset = batch_key & OFFSET_MAX, offset + len(messages)
                if _checksum(batch_key, total, count, data) != crc:
                    break
                if end - count > next_offset:  # A row is missing.
                    end -= count
                    break
                bounds = accumulate(struct.unpack_from(f"<{count}I", data), initial=4 * count)
                messages += [data[a:b] for a, b in pairwise(bounds)][next_offset - end :]
                if (size := size + len(data) + self.overhead * count) >= READ_BYTES:
                    break
        if not messages:
            raise DamagedBatch(end)
        return messages

    def prepare(self, batches: list[Batch], states: dict[int, State | None]) -> Callable[[], None]:
        """Encode all rows here, because the thread must win the GIL again after each statement."""
        values: list[object] = []
        for end, time, total, key, messages in batches:
            count, batch_key = len(messages), key << OFFSET_BITS | end
            data = b"".join([struct.pack(f"<{count}I", *map(len, messages)), *messages])
            values += batch_key, time, total, count, _checksum(batch_key, total, count, data), data
        statements, serial = _statements(_INSERT, 6, values), 0
        if own := states.get(OWN_ID):
            statements, serial = _state_statements(states) + statements, own["serial"]
        return partial(self._commit, statements, serial)

    def _commit(self, statements: list[_Statement], serial: int) -> None:
        if self.failure is not None:  # After a failed sync, a later one proves nothing.
            raise self.failure
        try:
            if self.is_sparse:
                self._shrink()
            if len(statements) > 1:
                statements = [("BEGIN", []), *statements, ("COMMIT", [])]
            for statement in statements:
                self._writer.execute(*statement)
            if serial:
                self._directory.write_checkpoint(serial)
        except (sqlite3.Error, OSError) as error:
            with suppress(sqlite3.Error):
                self._writer.rollback()
            if not _is_full(error):
                raise self._fail(error, f"check the disk, and start again; or {RESTORE}") from error
            empty_wal(self._writer, "PASSIVE")  # The next commit can then reuse the log's space.
            raise DiskFull from error

    def _shrink(self) -> None:
        self.is_sparse = False
        try:
            self._writer.executescript(f"PRAGMA incremental_vacuum({_SHRINK_PAGES})")
        except sqlite3.Error as error:
            if not _is_full(error):
                raise
        empty_wal(self._writer, "PASSIVE")

    def space(self) -> float:
        with self._reading():
            disk = os.statvfs(self._directory.path)
            query = "SELECT * FROM pragma_freelist_count, pragma_page_count"
            unused, pages = self._reader.execute(query).fetchall()[0]
        self.is_sparse = 2 * unused > pages and unused > 4 * _SHRINK_PAGES
        reserve = min(_RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 4)
        return disk.f_bavail * disk.f_frsize + int(unused) * PAGE_BYTES - reserve


def _is_full(error: Exception) -> bool:
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL


def _keys(key: int, begin: int = 0, end: int = OFFSET_MAX) -> tuple[int, int]:
    return key << OFFSET_BITS | begin, key << OFFSET_BITS | end


def _checksum(batch_key: int, total: int, count: int, data: bytes) -> int:
    return zlib.crc32(data, (batch_key + total + count) & 0xFFFFFFFF)


def _state_statements(states: dict[int, State | None]) -> list[_Statement]:
    saved: list[object] = []
    removed: list[object] = []
    cut: list[object] = []
    for key, state in states.items():
        if state is None:
            removed.append(key)
            cut += _keys(key)
        else:
            text = json.dumps(state)
            saved += key, zlib.crc32(text.encode(), key), text
            cut += _keys(key, end=state.get("begin", 0))
    return (
        _statements(_CUT, 2, cut) + _statements(_REMOVE, 1, removed) + _statements(_SAVE, 3, saved)
    )


def _statements(template: str, columns: int, values: list[object]) -> list[_Statement]:
    statements, step = [], columns * _STATEMENT_ROWS
    for start in range(0, len(values), step):
        part = values[start : start + step]
        statements.append((_sql(template, columns, len(part) // columns), part))
    return statements


@cache
def _sql(template: str, columns: int, rows: int) -> str:
    return template.format(",".join([f"({','.join('?' * columns)})"] * rows))
