"""A store's directory: its lock, its file ``checkpoint``, and the opening of its database."""

from __future__ import annotations

import errno
import fcntl
import os
import sqlite3
import weakref
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

import ztransport as zt

FORMAT: Final = 1
"""The version of the tables and of their JSON. Raise it with any change that an earlier release
would misread or drop, and migrate the earlier formats when they are opened.
"""

PAGE_BYTES: Final = 16 << 10

_APPLICATION_ID: Final = int.from_bytes(b"ztlg")

_SCHEMA: Final = f"""
PRAGMA page_size = {PAGE_BYTES};
PRAGMA auto_vacuum = INCREMENTAL;
BEGIN;
PRAGMA application_id = {_APPLICATION_ID};
PRAGMA user_version = {FORMAT};
CREATE TABLE states (id INTEGER PRIMARY KEY, crc INT, state TEXT);
CREATE TABLE batches (key INTEGER PRIMARY KEY, time REAL, total INT, count INT, crc INT, data BLOB);
COMMIT;
"""

_SETTINGS: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA secure_delete = OFF;
PRAGMA temp_store = MEMORY;
PRAGMA journal_size_limit = 33554432;
"""

RESTORE: Final = "restore the directory from a backup, or give another --data-dir"


class Directory:
    """Locks a directory, and opens its files. Raises `ConfigurationError` if that fails.

    SQLite drops the commits behind a damaged byte of its write-ahead log, and reports nothing. So
    the file ``checkpoint`` has a copy of the serial number of a recent commit.
    """

    def __init__(self, path: Path) -> None:
        self.path, self.file = path, path / "topics.sqlite"
        try:
            with ExitStack() as opened:
                self._lock(opened)
                self._open_database(opened)
                self._checkpoint = _open(opened, path / "checkpoint", os.O_RDWR | os.O_CREAT)
                self.checkpoint = int.from_bytes(os.pread(self._checkpoint, 8, 0), "little")
                self.close = weakref.finalize(self, opened.pop_all().close)
                self.close.atexit = False  # A thread may still be committing then.
        except BlockingIOError:
            remedy = "give each broker its own --node-id or --data-dir"
            raise zt.ConfigurationError(f"another broker uses {path}: {remedy}") from None
        except (OSError, sqlite3.OperationalError) as error:
            raise zt.ConfigurationError(
                f"cannot store messages in {path}: {error}: give a writable directory with free"
                " space (--data-dir), or use --in-memory and lose the messages at each stop"
            ) from None
        except sqlite3.DatabaseError as error:
            text = f"{self.file} is not a broker's store, or is cut short ({error})"
            raise zt.ConfigurationError(f"{text}: {RESTORE}") from None

    def _lock(self, opened: ExitStack) -> None:
        created = [path for path in (self.path, *self.path.parents) if not path.exists()]
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        for path in created:
            os.fsync(_open(opened, path.parent, os.O_RDONLY))
        self._descriptor = _open(opened, self.path, os.O_RDONLY)
        fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def _open_database(self, opened: ExitStack) -> None:
        # SQLite would create the file readable for all, and open one that is read-only.
        os.close(os.open(self.file, os.O_RDWR | os.O_CREAT, 0o600))
        # The reader is closed last, and cannot delete the index of the write-ahead log. A restart
        # on a full disk could not create that file again.
        self.reader = opened.enter_context(closing(self._connect("ro")))
        self.writer = opened.enter_context(closing(self._connect("rw")))
        self._check_format()
        self.writer.executescript(_SETTINGS)
        opened.callback(empty_wal, self.writer)

    def _connect(self, mode: str) -> sqlite3.Connection:
        uri = f"{self.file.as_uri()}?mode={mode}"
        return sqlite3.connect(
            uri, uri=True, isolation_level=None, check_same_thread=False, cached_statements=256
        )

    def _check_format(self) -> None:
        wal = self.file.with_name(f"{self.file.name}-wal")
        # After a crash, the write-ahead log has any page that was written in part.
        if self.file.stat().st_size % PAGE_BYTES and not (wal.exists() and wal.stat().st_size):
            raise sqlite3.DatabaseError("its size is no whole number of pages")
        application, version, tables = self.writer.execute(
            "SELECT *, (SELECT count(*) FROM sqlite_master)"
            " FROM pragma_application_id, pragma_user_version"
        ).fetchall()[0]
        if not (application or version or tables):
            self.writer.executescript(_SCHEMA)
        elif application != _APPLICATION_ID:
            raise sqlite3.DatabaseError("another program has written it")
        elif version != FORMAT:
            raise zt.ConfigurationError(
                f"{self.file} has the format {version}, of a later release, but ztransport"
                f" {zt.__version__} reads only the format {FORMAT}: upgrade ztransport, or give"
                " another --data-dir"
            )

    def write_checkpoint(self, serial: int) -> None:
        """Record a committed serial number. Only the first is synced, as a stale one is safe."""
        try:
            os.pwrite(self._checkpoint, serial.to_bytes(8, "little"), 0)
        except OSError as error:
            if error.errno != errno.ENOSPC or not self.checkpoint:
                raise
        if not self.checkpoint:
            os.fsync(self._checkpoint)
            os.fsync(self._descriptor)
        self.checkpoint = serial


def empty_wal(writer: sqlite3.Connection, mode: str = "TRUNCATE") -> None:
    """Copy the write-ahead log into the database. If that fails, the log stays valid."""
    with suppress(sqlite3.Error):
        writer.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()


def _open(opened: ExitStack, path: Path, flags: int) -> int:
    descriptor = os.open(path, flags, 0o600)
    opened.callback(os.close, descriptor)
    return descriptor
