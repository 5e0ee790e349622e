"""A store's directory: its lock, its file ``checkpoint``, and the format of its database."""

import errno
import fcntl
import os
import sqlite3
import weakref
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import ztransport as zt

FORMAT: Final = 1
"""Raise this, and migrate, with any change that an earlier release would misread or drop."""
PAGE_BYTES: Final = 16 << 10
RESTORE: Final = "restore the directory from a backup, or give another --data-dir"

_APPLICATION_ID: Final = int.from_bytes(b"ztlg")
_SCHEMA: Final = f"""PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = INCREMENTAL;
BEGIN; PRAGMA application_id = {_APPLICATION_ID}; PRAGMA user_version = {FORMAT};
CREATE TABLE states (id INTEGER PRIMARY KEY, crc INT, state TEXT);
CREATE TABLE batches (key INTEGER PRIMARY KEY, time REAL, total INT, count INT, crc INT, data BLOB);
COMMIT"""
_SETTINGS: Final = """PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
PRAGMA secure_delete = OFF; PRAGMA temp_store = MEMORY; PRAGMA journal_size_limit = 33554432"""
_HEADER: Final = """SELECT *, (SELECT count(*) FROM sqlite_master)
FROM pragma_application_id, pragma_user_version"""


class Directory:
    """Locks a directory, and opens its files. Raises `ConfigurationError` if that fails."""

    def __init__(self, path: Path) -> None:
        self.path, self.file = path, path / "topics.sqlite"
        try:
            with ExitStack() as opened:
                self._open(opened)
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

    def _open(self, opened: ExitStack) -> None:
        def open_file(path: Path, flags: int = os.O_RDONLY) -> int:
            opened.callback(os.close, descriptor := os.open(path, flags, 0o600))
            return descriptor

        created = [path for path in (self.path, *self.path.parents) if not path.exists()]
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        for path in created:
            os.fsync(open_file(path.parent))
        self._lock = open_file(self.path)
        fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        open_file(self.file, os.O_RDWR | os.O_CREAT)  # SQLite would make it readable for all.
        connect = partial(sqlite3.connect, uri=True, isolation_level=None, check_same_thread=False)
        # The reader is closed last, and cannot delete the index of the write-ahead log, which a
        # restart on a full disk could not create again.
        self.reader = opened.enter_context(closing(connect(f"{self.file.as_uri()}?mode=ro")))
        self.writer = opened.enter_context(closing(connect(self.file.as_uri())))
        self._check_format()
        self.writer.executescript(_SETTINGS)
        opened.callback(empty_wal, self.writer, "TRUNCATE")
        self._checkpoint = open_file(self.path / "checkpoint", os.O_RDWR | os.O_CREAT)
        self.serial = int.from_bytes(os.pread(self._checkpoint, 8, 0), "little")

    def _check_format(self) -> None:
        wal = Path(f"{self.file}-wal")  # After a crash, it has any page that was written in part.
        if self.file.stat().st_size % PAGE_BYTES and not (wal.exists() and wal.stat().st_size):
            raise sqlite3.DatabaseError("its size is no whole number of pages")
        ((application, version, tables),) = self.writer.execute(_HEADER)
        if not (application or version or tables):
            self.writer.executescript(_SCHEMA)
        elif application != _APPLICATION_ID:
            raise sqlite3.DatabaseError("another program has written it")
        elif version != FORMAT:
            raise zt.ConfigurationError(
                f"{self.file} has the format {version}, of a later release, but ztransport"
                f" {zt.__version__} reads only the format {FORMAT}: upgrade ztransport"
            )

    def write_checkpoint(self, serial: int) -> None:
        """Copy a commit's number, because SQLite silently drops those behind a damaged byte."""
        try:
            os.pwrite(self._checkpoint, serial.to_bytes(8, "little"), 0)
        except OSError as error:
            if error.errno != errno.ENOSPC or not self.serial:
                raise
        if not self.serial:  # A stale number is safe, but a missing one begins a new epoch.
            os.fsync(self._checkpoint)
            os.fsync(self._lock)
        self.serial = serial


def empty_wal(writer: sqlite3.Connection, mode: str = "PASSIVE") -> None:
    """Copy the write-ahead log into the database. If that fails, the log stays valid."""
    with suppress(sqlite3.Error):
        writer.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()
