"""A store's directory: its lock, the modes of its files, and the file ``checkpoint``."""

import errno
import fcntl
import os
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

DATABASE: Final = "topics.sqlite"

_WAL: Final = f"{DATABASE}-wal"
_CHECKPOINT: Final = "checkpoint"
_FILES: Final = (DATABASE, _WAL, f"{DATABASE}-shm", _CHECKPOINT)


class Directory:
    """Creates and locks a directory until ``opened`` is closed.

    Raises `BlockingIOError` if another broker has it, and `OSError` if it cannot be written.
    """

    def __init__(self, path: Path, opened: ExitStack) -> None:
        self.path = path
        self.database = path / DATABASE
        self._opened = opened
        self._wal = path / _WAL
        self.has_crashed = self.wal_bytes() > 0
        """Whether the last broker has left a write-ahead log, which a stop empties."""
        created = [one for one in (path, *path.parents) if not one.exists()]
        path.mkdir(0o700, parents=True, exist_ok=True)
        for one in created:
            os.fsync(self._open(one.parent))
        self._lock = self._open(path)
        fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # SQLite would make the file readable for all.
        self._open(self.database, os.O_RDWR | os.O_CREAT)
        self._make_private()
        self.serial = 0
        """The number in ``checkpoint``, or 0 if there is none."""
        with suppress(FileNotFoundError):
            self.serial = int.from_bytes((path / _CHECKPOINT).read_bytes()[:8], "little")

    def _open(self, path: Path, flags: int = os.O_RDONLY) -> int:
        descriptor = os.open(path, flags, 0o600)
        self._opened.callback(os.close, descriptor)
        return descriptor

    def _make_private(self) -> None:
        """Restrict the files of a restored backup. Access for a group alone is on purpose."""
        for name in _FILES:
            with suppress(FileNotFoundError, PermissionError):
                if (self.path / name).stat().st_mode & 0o007:
                    (self.path / name).chmod(0o600)

    def adopt(self) -> None:
        """Create the remaining files, once the database is known to be a store and is open."""
        self._checkpoint = self._open(self.path / _CHECKPOINT, os.O_RDWR | os.O_CREAT)
        # Each commit checks these files, so their paths are encoded only once.
        self._paths = bytes(self.database), bytes(self._wal)
        database, wal = map(os.stat, self._paths)
        self._identity = database.st_dev, database.st_ino, wal.st_ino
        is_shared = any(file.name not in _FILES for file in self.path.iterdir())
        patterns = [f"/{name}" for name in _FILES] if is_shared else ["*"]
        with suppress(OSError):  # The user may have such a file, or the disk may be full.
            descriptor = self._open(self.path / ".gitignore", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
            os.write(descriptor, "".join(f"{pattern}\n" for pattern in patterns).encode())

    def wal_bytes(self) -> int:
        """Return the size of the write-ahead log."""
        try:
            return self._wal.stat().st_size
        except FileNotFoundError:
            return 0

    def check_in_place(self) -> int:
        """Raise `OSError` unless a restart would find the open files. Return `wal_bytes`.

        SQLite goes on writing to a file that has been deleted or replaced.
        """
        database, wal = map(os.stat, self._paths)
        if (database.st_dev, database.st_ino, wal.st_ino) != self._identity:
            raise OSError("its files were replaced while the broker ran")
        return wal.st_size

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
