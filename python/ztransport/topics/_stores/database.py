"""Opens a store's database: checks what it is, and creates or migrates its tables."""

import sqlite3
import weakref
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

import ztransport as zt
from ztransport.topics._records import Changes, StoreRecord
from ztransport.topics._rules import Rules
from ztransport.topics._stores import migration, rows
from ztransport.topics._stores.directory import DATABASE, Directory
from ztransport.topics._stores.protocol import Failure, StorageError

PAGE_BYTES: Final = 16 << 10
WAL_BYTES: Final = 32 << 20
"""The write-ahead log is cut to this size when it is reused."""
RESTORE: Final = "restore the directory from a backup, or give another --data-dir"

_APPLICATION_ID: Final = int.from_bytes(b"ztlg")
_BUSY_MILLISECONDS: Final = 1_000
_LAYOUT: Final = f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = INCREMENTAL"
_SETTINGS: Final = f"""PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
PRAGMA secure_delete = ON; PRAGMA temp_store = MEMORY; PRAGMA journal_size_limit = {WAL_BYTES};
PRAGMA cache_size = -16384; PRAGMA busy_timeout = {_BUSY_MILLISECONDS}"""
_HEADER: Final = """SELECT *, (SELECT count(*) FROM sqlite_master)
FROM pragma_application_id, pragma_user_version"""


class Database:
    """The connections to a store. Raises `ConfigurationError` if it cannot be opened."""

    def __init__(self, path: Path, rules: Rules) -> None:
        self.failure = Failure()
        try:
            with ExitStack() as opened:
                self._open(path, rules, opened)
                self.close = weakref.finalize(self, opened.pop_all().close)
                self.close.atexit = False  # A thread may still be committing then.
        except rows.BadRecord:
            text = f"the subscribers' offsets in {path} are damaged"
            raise StorageError(f"{text}: {RESTORE}") from None
        except BlockingIOError:
            remedy = "give each broker its own --data-dir"
            raise zt.ConfigurationError(f"another broker uses {path}: {remedy}") from None
        except (OSError, sqlite3.OperationalError) as error:
            raise zt.ConfigurationError(
                f"cannot store messages in {path}: {error}: give a writable directory with free"
                " space (--data-dir), or use --in-memory and lose the messages at each stop"
            ) from None
        except sqlite3.DatabaseError as error:
            text = f"{path / DATABASE} is not a broker's store, or is cut short ({error})"
            raise zt.ConfigurationError(f"{text}: {RESTORE}") from None

    def fail(self, cause: object) -> StorageError:
        """Report that the store has failed, and return the error to raise."""
        remedy = f"check the disk and start again, or {RESTORE}"
        return self.failure.report(f"{self.directory.database} has failed: {cause}: {remedy}")

    def _open(self, path: Path, rules: Rules, opened: ExitStack) -> None:
        self.directory = Directory(path, opened)
        uri = self.directory.database.as_uri()
        # The readers are closed last, and cannot delete the index of the write-ahead log, which a
        # restart on a full disk could not create again.
        self.reader = opened.enter_context(closing(_connect(f"{uri}?mode=ro")))
        self.thread_reader = opened.enter_context(closing(_connect(f"{uri}?mode=ro")))
        self.writer = opened.enter_context(closing(_connect(uri)))
        version = self._check_format()
        if version is None:
            self._create()
        self.writer.executescript(_SETTINGS)
        opened.callback(empty_wal, self.writer)
        if version == 1:
            self._migrate(migration.read_format_1(self.writer, rules))
        self.record = self._read_record()
        self._check_serial(self.record)
        self.directory.adopt()

    def _check_format(self) -> int | None:
        """Return the store's format, or `None` for an empty file."""
        file = self.directory.database
        # After a crash, the write-ahead log has any page that was written in part.
        if file.stat().st_size % PAGE_BYTES and not self.directory.wal_bytes():
            raise sqlite3.DatabaseError("its size is no whole number of pages")
        ((application, version, tables),) = self.writer.execute(_HEADER)
        if not (application or version or tables):
            return None
        if application != _APPLICATION_ID:
            raise sqlite3.DatabaseError("another program has written it")
        if version not in (1, rows.FORMAT):
            raise zt.ConfigurationError(
                f"{file} has the format {version}, of a later release, but ztransport"
                f" {zt.__version__} reads only up to the format {rows.FORMAT}: upgrade ztransport"
            )
        return int(version)

    def _create(self) -> None:
        self.writer.executescript(_LAYOUT)
        identity = f"PRAGMA application_id = {_APPLICATION_ID}"
        self._write_format([(identity, ()), (rows.BATCHES_TABLE, ())])

    def _migrate(self, contents: Changes) -> None:
        self._check_serial(contents.store)  # A store that is refused stays as it is.
        self._write_format([*rows.updates(contents), ("DROP TABLE states", ())])

    def _write_format(self, statements: list[rows.Statement]) -> None:
        """Add the tables of records in one transaction, so that a crash leaves no half of it."""
        self.writer.execute("BEGIN IMMEDIATE")
        for table in rows.RECORD_TABLES:
            self.writer.execute(table)
        for statement in statements:
            self.writer.execute(*statement)
        self.writer.execute(f"PRAGMA user_version = {rows.FORMAT}")
        self.writer.execute("COMMIT")

    def _read_record(self) -> StoreRecord:
        found = self.writer.execute("SELECT crc, CAST(record AS BLOB) FROM store").fetchall()
        return rows.store_record(*found[0]) if found else StoreRecord()

    def _check_serial(self, record: StoreRecord) -> None:
        if record.serial < self.directory.serial:
            raise zt.ConfigurationError(
                f"the store in {self.directory.path} has lost confirmed messages, as a file is"
                " damaged or missing: restore the directory from a backup, or delete its file"
                " checkpoint to go on"
            )


def _connect(uri: str) -> sqlite3.Connection:
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)


def empty_wal(writer: sqlite3.Connection, mode: str = "TRUNCATE") -> bool:
    """Copy the write-ahead log into the database, and return whether that was done.

    It waits for no reader, such as a backup. If it fails, the log stays valid.
    """
    with suppress(sqlite3.Error):
        writer.execute("PRAGMA busy_timeout = 0")
        try:
            ((is_busy, frames, copied),) = writer.execute(f"PRAGMA wal_checkpoint({mode})")
        finally:
            writer.execute(f"PRAGMA busy_timeout = {_BUSY_MILLISECONDS}")
        return not is_busy and frames == copied
    return False
