"""The store on disk: one SQLite file, with a row for each batch and for each partition."""

import json
import logging
import os
import sqlite3
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import cache, partial
from itertools import accumulate, chain, pairwise
from pathlib import Path
from typing import Any, Final, TypeAlias

from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport.topics import _store
from ztransport.topics._directory import PAGE_BYTES, RESTORE, Directory, empty_wal
from ztransport.topics._store import OFFSET_BITS, OFFSET_MAX, Batch, DiskFull, Head, State

_Statement: TypeAlias = tuple[str, list[object]]

_RESERVE_BYTES: Final = 64 << 20  # Deleting messages needs space too.
_SHRINK_PAGES: Final = (4 << 20) // PAGE_BYTES

# A batch's key is its partition's id, followed by its end offset.
_RANGE: Final = "FROM batches WHERE key > ? AND key <= ? ORDER BY key"
_HEADS: Final = f"SELECT key & {OFFSET_MAX}, time + 0, total + 0 {_RANGE}"
_READ: Final = f"SELECT key, total + 0, count + 0, crc, CAST(data AS BLOB) {_RANGE}"
_CUT: Final = """DELETE FROM batches WHERE key IN
(SELECT key FROM (VALUES {}) CROSS JOIN batches WHERE key > column1 AND key <= column2)"""


class DiskStore(_store.Store):
    """One connection writes, in any thread, and the other reads on the event loop."""

    is_durable, overhead = True, 64

    def __init__(self, path: Path) -> None:
        self._directory, self._warnings = Directory(path), Throttle(REPEAT_SECONDS)
        self._writer, self.checkpoint = self._directory.writer, self._directory.serial

    def close(self) -> None:
        super().close()
        self._directory.close()

    def _fail(self, cause: object) -> _store.StorageError:
        if self.failure is None:
            text = f"{self._directory.file} has failed: {cause}: check the disk and start again, or"
            self.failure = _store.StorageError(f"{text} {RESTORE}")
            if self.on_failure is not None:
                self.on_failure()
        return self.failure

    def _rows(self, query: str, *values: int) -> Iterator[Any]:
        try:
            with closing(self._directory.reader.execute(query, values)) as rows:
                yield from rows
        except sqlite3.Error as error:
            raise self._fail(error) from error

    def load(self) -> Iterator[tuple[int, State, list[Head]]]:
        for key, crc, state in self._rows("SELECT id, crc, CAST(state AS BLOB) FROM states"):
            if zlib.crc32(state or b"", key) != crc:
                raise self._fail("the subscribers' offsets are damaged")
            yield key, json.loads(state), [*self._rows(f"{_HEADS} DESC LIMIT 1", *_keys(key))]

    def heads(self, key: int, offset: int, count: int) -> list[Head]:
        if not (heads := [*self._rows(f"{_HEADS} LIMIT ?", *_keys(key, offset), count)]):
            raise self._fail("stored messages are missing")
        return heads

    def read(self, key: int, offset: int, end: int) -> list[bytes] | int:
        messages: list[bytes] = []
        size = 0
        for batch_key, total, count, crc, data in self._rows(_READ, *_keys(key, offset, end)):
            end = batch_key & OFFSET_MAX
            if None in (total, count, data) or _checksum(batch_key, total, count, data) != crc:
                break
            if end - count > offset:  # A row is missing.
                end -= count
                break
            bounds = accumulate(struct.unpack_from(f"<{count}I", data), initial=4 * count)
            messages += [data[start:stop] for start, stop in pairwise(bounds)][offset - end :]
            offset, size = end, size + len(data) + self.overhead * count
            if size >= _store.READ_BYTES:
                break
        return messages or end

    def prepare(self, batches: list[Batch], states: dict[int, State | None]) -> Callable[[], None]:
        rows = []
        for end, time, total, key, messages in batches:
            count, key = len(messages), key << OFFSET_BITS | end
            data = b"".join([struct.pack(f"<{count}I", *map(len, messages)), *messages])
            rows.append((key, time, total, count, _checksum(key, total, count, data), data))
        statements = _statements("INSERT OR ROLLBACK INTO batches VALUES {}", rows)
        if not (own := states.get(0)):
            return partial(self._commit, statements, 0)
        cut = [_keys(key, 0, s.get("begin", 0) if s else OFFSET_MAX) for key, s in states.items()]
        texts = {key: json.dumps(state) for key, state in states.items() if state}
        saved = [(key, zlib.crc32(text.encode(), key), text) for key, text in texts.items()]
        removed = [(key,) for key in states.keys() - texts.keys()]
        statements += _statements("REPLACE INTO states VALUES {}", saved)
        statements += _statements("DELETE FROM states WHERE id IN (VALUES {})", removed)
        return partial(self._commit, _statements(_CUT, cut) + statements, own["serial"])

    def _commit(self, statements: list[_Statement], serial: int) -> None:
        if self.failure is not None:  # After a failed sync, a later one proves nothing.
            raise self.failure
        if len(statements) > 1:
            statements = [("BEGIN", []), *statements, ("COMMIT", [])]
        try:
            if self.is_sparse:
                self.is_sparse = False
                self._writer.executescript(f"PRAGMA incremental_vacuum({_SHRINK_PAGES})")
                empty_wal(self._writer)
            for statement in statements:
                self._writer.execute(*statement)
            if serial:
                self._directory.write_checkpoint(serial)
        except (sqlite3.Error, OSError) as error:
            with suppress(sqlite3.Error):
                self._writer.rollback()
            if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_FULL:
                raise self._fail(error) from error
            if self._warnings.allows():
                logging.getLogger("ztransport.broker").warning("the disk is full: free some space")
            empty_wal(self._writer)  # The next commit can then reuse the log's space.
            raise DiskFull from error

    def space(self) -> float:
        try:
            disk = os.statvfs(self._directory.path)
        except OSError as error:
            raise self._fail(error) from error
        ((unused, pages),) = self._rows("SELECT * FROM pragma_freelist_count, pragma_page_count")
        free = disk.f_bavail * disk.f_frsize
        self.is_sparse = unused > max(pages / 2, 4 * _SHRINK_PAGES) and free > _RESERVE_BYTES / 4
        reserve = min(_RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 4)
        return free + int(unused) * PAGE_BYTES - reserve


def _keys(key: int, begin: int = 0, end: int = OFFSET_MAX) -> tuple[int, int]:
    return key << OFFSET_BITS | begin, key << OFFSET_BITS | end


def _checksum(batch_key: int, total: int, count: int, data: bytes) -> int:
    return zlib.crc32(data, int(batch_key + total + count) & 0xFFFFFFFF)


def _statements(template: str, rows: Sequence[tuple[object, ...]]) -> list[_Statement]:
    """Put many rows into each statement, because the thread must win the GIL again after each."""
    parts = [rows[start : start + 64] for start in range(0, len(rows), 64)]
    return [(_sql(template, len(part[0]), len(part)), [*chain(*part)]) for part in parts]


@cache
def _sql(template: str, columns: int, rows: int) -> str:
    return template.format(",".join([f"({','.join('?' * columns)})"] * rows))
