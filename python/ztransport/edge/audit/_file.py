"""Appends to one file of an audit log, and maintains its Merkle tree and signed checkpoint."""

from __future__ import annotations

import logging
import os
from hashlib import sha256
from typing import TYPE_CHECKING

from ztransport._backends.trio_threads import Threads
from ztransport.edge.audit._signed_log import (
    Checkpoint,
    LogChanged,
    State,
    Tree,
    check_worker,
    checkpoint_path,
    origin_of,
    read_log,
)

if TYPE_CHECKING:
    from pathlib import Path

    from ztransport.edge.audit._signed_log import Log, SigningKey

disk = Threads("ztransport-audit")

_logger = logging.getLogger("ztransport.audit")


class File:
    """An audit log file that is open for appending."""

    def __init__(self, path: Path, key: SigningKey, worker: int, *, is_last: bool = True) -> None:
        """Open or create the file, and verify it, which may take seconds.

        A checkpoint's first line, its origin, identifies the file. In earlier releases it had no
        worker number. The log's last file gets the number with its next checkpoint. An older file
        keeps its origin, because its successor is chained to the hash of that checkpoint.

        Raises `LogChanged` or `OSError`.
        """
        self.path = path
        self._origin = origin_of(key.name, worker, path)
        self._key = key
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        self._descriptor = os.open(path, flags, 0o640)
        self.waiting = bytearray()
        """Bytes that could not be written yet: whole lines, and the rest of a partly written one.
        """
        try:
            self.found = log = self._read()
            check_worker(log, worker, path)
        except BaseException:
            self.close()
            raise
        self.worker = log.worker or (worker if is_last else 0)
        self._origin = origin_of(key.name, self.worker, path)
        self.tree = log.tree
        self.bytes_count = log.bytes_count
        self.sequence = log.sequence
        self.lost = self._cut_off_rest()
        self._signed, self._state, _ = log.note
        self.previous = self._state.previous if self._state else b""
        self._is_closed = log.note.is_closed
        """Whether the checkpoint on disk marks the file as closed. New lines are then buffered
        until `save` has replaced that checkpoint with an open one.
        """
        self._is_deleted = False
        """Whether the file was deleted. Lines are then buffered, and so counted as lost."""
        if unsigned := log.tree.size - log.signed:
            _logger.warning("%s: the last %d lines are signed only now", path, unsigned)

    def _read(self) -> Log:
        if not checkpoint_path(self.path).exists() and not os.fstat(self._descriptor).st_size:
            # Sign an empty checkpoint before the first line is written, so that a missing
            # checkpoint always indicates tampering.
            self._sign(Checkpoint(self._origin, 0, Tree().root), State())
            _sync_folder(self.path.parent)
        return read_log(self.path, self._key.verifier)

    def _cut_off_rest(self) -> int:
        """Truncate a line that a power failure left incomplete. Return 1 if so, else 0."""
        rest = os.fstat(self._descriptor).st_size - self.bytes_count
        if rest:
            _logger.warning("%s: the last %d bytes are no whole line and cut off", self.path, rest)
            os.ftruncate(self._descriptor, self.bytes_count)
        return int(rest > 0)

    @property
    def waiting_count(self) -> int:
        """The number of buffered lines, including a partly written one."""
        return self.waiting.count(b"\n")

    def write(self, line: bytes) -> None:
        """Write a line that is already in `tree`, or buffer it behind earlier ones.

        A failed write buffers the line and raises `OSError`.
        """
        self.bytes_count += len(line)
        if self.waiting or self._is_closed or self._is_deleted:
            self.waiting += line
            return
        try:
            written = os.write(self._descriptor, line)
        except OSError:
            self.waiting += line
            raise
        if written < len(line):
            self.waiting += line[written:]
            self.write_waiting()

    def write_waiting(self) -> None:
        """Write the buffered lines. Raises `OSError`."""
        while self.waiting:
            del self.waiting[: os.write(self._descriptor, self.waiting)]

    def outside_change(self) -> str:
        """Return what another program, such as logrotate, has done to the file; else ``""``."""
        opened = os.fstat(self._descriptor)
        self._is_deleted = not opened.st_nlink
        if self._is_deleted:
            return "deleted"
        try:
            is_in_place = os.path.samestat(opened, self.path.stat())
        except FileNotFoundError:
            is_in_place = False
        if not is_in_place:
            return "renamed"
        excess = opened.st_size - (self.bytes_count - len(self.waiting))
        return "truncated" if excess < 0 else "appended to" if excess else ""

    def _checkpoint(self) -> Checkpoint:
        return Checkpoint(self._origin, self.tree.size, self.tree.root)

    def final_digest(self) -> bytes:
        """Return the hash of the checkpoint that would close the file now.

        Ed25519 signatures are deterministic, so the hash is known before that checkpoint is saved.
        """
        note = self._key.note(self._checkpoint(), State(True, self.previous))
        return sha256(note.encode()).digest()

    async def save(self, *, closing: bool, is_last: bool = True) -> None:
        """Write the buffered lines and sign a checkpoint. Raises `OSError` or `LogChanged`."""
        change = self.outside_change()
        # Operators may archive a file that has all its lines as soon as they see its successor.
        is_archived = change in ("renamed", "deleted") and not (is_last or self.waiting)
        if change and not is_archived:
            raise LogChanged(
                f"{self.path}: it was {change} while the edge wrote it: restart the edge with a "
                "new folder, and keep logrotate away from it"
            )
        if self._is_closed and (self.waiting or not closing):
            await disk.run(self._sign, self._signed, State(False, self.previous))
            # Make the new checkpoint durable before writing lines. Otherwise a power failure could
            # leave them in a file that is still marked as closed.
            await disk.run(_sync_folder, self.path.parent)
            self._is_closed = False
        self.write_waiting()
        self._is_closed = closing
        checkpoint, state = self._checkpoint(), State(closing, self.previous)
        if (checkpoint, state) != (self._signed, self._state):
            await disk.run(self._sign, checkpoint, state)
            if closing:
                await disk.run(_sync_folder, self.path.parent)

    def _sign(self, checkpoint: Checkpoint, state: State) -> None:
        """Flush the lines to disk, then replace the checkpoint. Blocks, and raises `OSError`."""
        os.fdatasync(self._descriptor)
        target = checkpoint_path(self.path)
        new = target.with_suffix(".new")
        note = self._key.note(checkpoint, state).encode()
        with new.open("wb") as file:
            file.write(note)
            file.flush()
            os.fsync(file.fileno())
        new.replace(target)
        self._signed, self._state = checkpoint, state

    def close(self) -> None:
        """Close the descriptor. Later writes fail with `OSError`."""
        os.close(self._descriptor)
        self._descriptor = -1


def _sync_folder(folder: Path) -> None:
    """Flush a directory, so that created and renamed files survive a power failure."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
