"""Commits to the store on disk, and keeps its files small and free of deleted messages."""

import logging
import math
import os
import sqlite3
import time
from contextlib import suppress
from typing import Final

from ztransport._broker.throttle import REPEAT_SECONDS, Throttle
from ztransport.topics._records import Changes
from ztransport.topics._stores.database import PAGE_BYTES, WAL_BYTES, Database, empty_wal
from ztransport.topics._stores.protocol import Refused, StorageError
from ztransport.topics._stores.rows import Statement

_RESERVE_BYTES: Final = 64 << 20  # Deleting messages needs space too.
_SHRINK_PAGES: Final = (4 << 20) // PAGE_BYTES
_STEP_SECONDS: Final = 0.25  # Deletions that follow this closely are steps of one.
_ERASE_SECONDS: Final = 60
"""How long deleted messages may stay in the write-ahead log of a busy broker. Emptying the log
each second would slow its commits, which would then have to grow the file.
"""

_FULL: Final = "the broker's disk is full"
_LOCKED: Final = "another program has locked the broker's store"
_PINNED: Final = "the broker's disk is full until a backup or a query of its store ends"

_logger = logging.getLogger("ztransport.broker")


class Writer:
    """`commit` runs in one thread at a time, and the other methods on the event loop."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._failure = database.failure
        self._connection = database.writer
        self._directory = database.directory
        self._warnings = Throttle(REPEAT_SECONDS)
        disk = os.statvfs(self._directory.path)
        self._reserve = min(_RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 4)
        self._usual_wal_bytes = min(WAL_BYTES, self._reserve)
        self._wal_bytes = self._directory.wal_bytes()
        self._must_shrink = False
        self._must_empty_wal = False
        self._has_deleted = False
        """Whether this run has left copies of deleted messages in the write-ahead log."""
        self._deleted_at = -math.inf
        self._seconds_to_erase = _ERASE_SECONDS if self._directory.has_crashed else math.inf

    def _free_bytes(self) -> int:
        disk = os.statvfs(self._directory.path)
        return disk.f_bavail * disk.f_frsize

    def space(self, unused_pages: int) -> int:
        """Return the bytes that the store can still take."""
        return self._free_bytes() + unused_pages * PAGE_BYTES - self._reserve

    def plan_tidying(self, unused_pages: int, pages: int, *, is_quiet: bool) -> bool:
        """Decide what the next commit does first, and return whether there is anything."""
        is_sparse = unused_pages > max(pages / 2, 4 * _SHRINK_PAGES)
        self._must_shrink = is_sparse and self._free_bytes() > _RESERVE_BYTES / 4
        self._seconds_to_erase -= 1
        must_erase = self._seconds_to_erase <= 0 or (self._has_deleted and is_quiet)
        self._must_empty_wal = must_erase or self._wal_bytes > self._usual_wal_bytes
        return self._must_shrink or self._must_empty_wal

    def commit(self, statements: list[Statement], changes: Changes | None) -> None:
        """Write ``changes`` and any messages. Raises `Refused` or `StorageError`."""
        if self._failure.error is not None:  # After a failed sync, a later one proves nothing.
            raise self._failure.error
        try:
            if self._must_shrink or self._must_empty_wal:
                self._tidy()
            if statements:
                self._write(statements)
            if changes is not None:
                self._note_changes(changes)
        except (sqlite3.Error, OSError) as error:
            raise self._explain(error) from error

    def _write(self, statements: list[Statement]) -> None:
        if self._wal_bytes > self._usual_wal_bytes and not self._has_room_for_wal():
            raise self._refusal(_PINNED)
        execute = self._connection.execute
        if len(statements) == 1:
            execute(*statements[0])
        else:
            execute("BEGIN IMMEDIATE")
            for statement in statements:
                execute(*statement)
            execute("COMMIT")
        self._wal_bytes = self._directory.check_in_place()

    def _note_changes(self, changes: Changes) -> None:
        self._directory.write_checkpoint(changes.store.serial)
        if changes.removed or any(log.has_cut for log in changes.logs):
            self._note_deletion()

    def _note_deletion(self) -> None:
        self._has_deleted = True
        self._seconds_to_erase = min(self._seconds_to_erase, _ERASE_SECONDS)
        # A long deletion soon fills the write-ahead log with overwritten pages. Copying those step
        # by step delays a publisher much less than SQLite's own copy of 16 MiB would.
        if time.monotonic() < self._deleted_at + _STEP_SECONDS:
            empty_wal(self._connection, "PASSIVE")
        self._deleted_at = time.monotonic()

    def _explain(self, error: sqlite3.Error | OSError) -> Refused | StorageError:
        with suppress(sqlite3.Error):
            self._connection.rollback()
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_BUSY:
            return self._refusal(_LOCKED)
        if code == sqlite3.SQLITE_FULL:
            empty_wal(self._connection, "PASSIVE")  # The next commit can reuse the log's space.
            return self._refusal(_FULL)
        return self._database.fail(error)

    def _has_room_for_wal(self) -> bool:
        """Whether the write-ahead log may grow further.

        It cannot be emptied while another program reads the store. Copying it into the database
        afterwards can take as much space again, and without that space nothing could be deleted.
        """
        return self._wal_bytes + self._reserve // 2 < self._free_bytes() or self._empty_wal()

    def _tidy(self) -> None:
        must_shrink = self._must_shrink
        must_empty_wal = self._must_empty_wal
        self._must_shrink = False
        self._must_empty_wal = False
        if must_empty_wal:
            self._empty_wal()
        if must_shrink and self._wal_bytes <= self._usual_wal_bytes:
            self._connection.executescript(f"PRAGMA incremental_vacuum({_SHRINK_PAGES})")
            empty_wal(self._connection, "PASSIVE")
            self._wal_bytes = self._directory.wal_bytes()

    def _empty_wal(self) -> bool:
        is_empty = empty_wal(self._connection)
        if is_empty:
            self._wal_bytes = 0
            self._has_deleted = False
            self._seconds_to_erase = math.inf
        return is_empty

    def _refusal(self, cause: str) -> Refused:
        if self._warnings.allows():
            _logger.warning("publishers are refused: %s", cause)
        return Refused(cause)
