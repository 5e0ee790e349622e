"""The format of tamper-evident logs, and their verification.

The lines of a file are the leaves of a Merkle tree (RFC 6962, section 2.1). Its root is signed in a
checkpoint (https://c2sp.org/tlog-checkpoint) in a file next to it, so that tools for transparency
logs can verify it too.

Some lines have a field ``signature``, which signs the tree of all earlier lines in their file.
These locate a change. They sign the raw 32 bytes of the root, not a text, so that they cannot be
reused as the signature of a checkpoint.

A checkpoint has a second signature line, under the name ``KEY/state``, which other tools skip. It
signs a `State`, which marks the end of a file and chains it to the previous file. Checkpoints of
version 0.1.0 have none; their files are linked only by the lines' ``sequence``.
"""

from __future__ import annotations

import base64
import itertools
import json
import os
import re
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from ztransport._errors import ConfigurationError
from ztransport._ztransport import Tree
from ztransport.edge.audit._checkpoints import (
    Checkpoint,
    LogChanged,
    Note,
    SigningKey,
    State,
    VerifierKey,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = [
    "Checkpoint",
    "Log",
    "LogChanged",
    "Note",
    "SigningKey",
    "State",
    "Tree",
    "VerifierKey",
    "verify",
]

LINE_BYTES_MAX: Final = 32 << 20
"""Read limit for one line, which exceeds any line that an edge writes."""


@dataclass
class Log:
    """The result of reading one log file and verifying it against a checkpoint."""

    note: Note
    tree: Tree = field(default_factory=Tree)
    """The Merkle tree of all complete lines."""
    signed: int = 0
    """The number of lines that the checkpoint covers."""
    first: bytes = b""
    last_signed: bytes = b""
    last: bytes = b""
    bytes_count: int = 0
    """The total size of all complete lines."""
    gaps: list[bytes] = field(default_factory=list)
    """The lines with a field ``lost`` or ``omitted``, which report how many other lines were not
    written.
    """
    rest: bytes = b""
    """The first line after the checkpoint that is incomplete or out of sequence."""
    worker: int = 0
    """The number of the ``--workers`` process that signed this file; 0 if its checkpoint names
    none.
    """

    @property
    def sequence(self) -> int:
        """The sequence number of the last line; 0 if there is none."""
        return _sequence(self.last)

    def add(self, line: bytes) -> None:
        """Add the next line to the tree and to the totals."""
        self.tree.append(
            line[:-1] if line.endswith(b"\n") else line + b"\n"
        )  # a line without its newline must not hash like the complete line
        self.first = self.first or line
        self.last = line
        self.bytes_count += len(line)
        # A substring test is enough, because quotes inside JSON values are escaped.
        if b'"lost":' in line or b'"omitted":' in line:
            self.gaps.append(line)


def origin_of(name: str, worker: int, path: Path) -> str:
    """Return the name that identifies a log file in the first line (origin) of its checkpoints."""
    return f"{name}/worker-{worker}/{int(path.stem)}" if worker else f"{name}/{int(path.stem)}"


def worker_of(name: str) -> int:
    """Return the number in ``worker-N``, the name of a worker's folder; 0 for any other name."""
    found = re.fullmatch(r"worker-([1-9][0-9]{0,5})", name)
    return int(found[1]) if found else 0


def check_worker(log: Log, worker: int, path: Path) -> None:
    """Raise `LogChanged` if a different worker process has signed a log file.

    Files of earlier releases name no worker, and are accepted.
    """
    if worker and log.worker not in (0, worker):
        raise LogChanged(f"{path} is a file of worker {log.worker}, not of worker {worker}")


def checkpoint_path(path: Path) -> Path:
    """Return the path of a log file's checkpoint."""
    return path.with_suffix(".checkpoint")


def files_of(folder: Path) -> dict[int, Path]:
    """Return the files of a log, keyed and sorted by file number."""
    found = filter(_is_numbered, folder.glob("*.jsonl")) if folder.is_dir() else [folder]
    return dict(sorted((int(path.stem), path) for path in found if path.stem.isdecimal()))


def logs_in(folder: Path) -> list[Path]:
    """Return the folders of all logs in and below an edge's folder, even if files are missing."""
    last = max((worker_of(path.name) for path in folder.glob("worker-*/")), default=0)
    workers = [folder / f"worker-{number}" for number in range(1, last + 1)]
    has_own = bool(files_of(folder)) or any(map(_is_numbered, folder.glob("*.checkpoint")))
    if not (has_own or workers):
        return []
    # `rglob` lists a symbolic link to a folder, such as an archive, but does not enter it.
    found = {path for path in folder.rglob("*") if path.is_dir() and files_of(path)}
    return [folder] * has_own + workers + sorted(found - {folder, *workers})


def _is_numbered(path: Path) -> bool:
    return path.stem.isdecimal() and path.stem == f"{int(path.stem):06}"


def _lines(file: BinaryIO) -> Iterator[bytes]:
    return iter(partial(file.readline, LINE_BYTES_MAX), b"")


def read_log(path: Path, key: VerifierKey, checkpoint: Checkpoint | None = None) -> Log:
    """Read a file and verify it against its own checkpoint, or against ``checkpoint``.

    Lines after the checkpoint are accepted unverified, up to the first that is out of sequence.
    Raises `LogChanged` or `OSError`.
    """
    note = Note(checkpoint, None, b"") if checkpoint else key.read_note(checkpoint_path(path))
    checkpoint = note.checkpoint
    worker = worker_of(checkpoint.origin.removeprefix(f"{key.name}/").partition("/")[0])
    if checkpoint.origin != (origin := origin_of(key.name, worker, path)):
        raise LogChanged(f"{path} is the file of {checkpoint.origin}, not of {origin}")
    log = Log(note, worker=worker)
    with path.open("rb") as file:
        for line in itertools.islice(_lines(file), checkpoint.size):
            log.add(line)
        if (log.tree.size, log.tree.root) != checkpoint[1:]:
            raise LogChanged(_describe_change(path, key, checkpoint.size))
        log.signed, log.last_signed = log.tree.size, log.last
        for line in _lines(file):
            if note.is_closed:
                raise LogChanged(f"{path} was closed after line {log.signed}: the rest was added")
            if not _is_next(line, log.sequence):
                log.rest = line
                break
            log.add(line)
    return log


def _is_next(line: bytes, before: int) -> bool:
    number = _sequence(line) if line.endswith(b"\n") else 0
    return number == before + 1 if before else number > 0


def _sequence(line: bytes) -> int:
    return _number(line, "sequence")


def _number(line: bytes, name: str) -> int:
    value = _fields(line).get(name)
    return value if isinstance(value, int) else 0


def check_order(log: Log, after: Log, path: Path) -> None:
    """Raise `LogChanged` unless the file at ``path`` ends where the one after it begins."""
    if after.note.state is not None and after.note.state.previous:
        fits = after.note.state.previous == log.note.digest
    else:
        fits = not after.first or _sequence(after.first) == log.sequence + 1
    if not fits:
        raise LogChanged(
            f"{path} does not end where the next file begins: lines are missing or were added, "
            "or it is another copy"
        )


def _fields(line: bytes) -> dict[str, object]:
    """Parse a line as a JSON object; a corrupted line gives no fields."""
    try:
        found = json.loads(line)
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}


def _describe_change(path: Path, key: VerifierKey, size: int) -> str:
    """Describe which part of a file was changed."""
    first, last = _changed_part(path, key, size)
    before = f"; before line {first} nothing was changed" if first > 1 else ""
    where = f"at line {first}" if first == last else f"between lines {first} and {last}"
    return (
        f"{path} is not as it was written: {where} something was changed, "
        f"added, moved or removed{before}"
    )


def _changed_part(path: Path, key: VerifierKey, size: int) -> tuple[int, int]:
    """Return the first and the last line that may have been changed."""
    tree, unchanged = Tree(), 0
    with path.open("rb") as file:
        for line in itertools.islice(_lines(file), size):
            if b'"signature":"' in line:
                if not _signs(line, key, tree.root):
                    return unchanged + 1, tree.size + 1
                unchanged = tree.size
            tree.append(line[:-1])
    return unchanged + 1, size


def _signs(line: bytes, key: VerifierKey, root: bytes) -> bool:
    """Whether a line holds the signature of all lines before it."""
    try:
        signature = base64.b64decode(str(_fields(line).get("signature")))
    except ValueError:
        return False
    return key.accepts(signature, root)


@dataclass
class Summary:
    """The totals of a log that has passed verification."""

    signed: int = 0
    """The number of lines that a valid checkpoint covers."""
    unsigned: int = 0
    """The number of lines after the last checkpoint, which may have been changed."""
    lost: int = 0
    """The number of lines that the edge could not write."""
    first: str = ""
    """The timestamp of the first signed line."""
    last: str = ""
    """The timestamp of the last signed line."""
    torn_bytes: int = 0
    """The size of an incomplete last line, such as a power failure leaves."""
    first_file: int = 1
    """The number of the oldest file in the folder."""
    is_closed: bool = False
    """Whether the last checkpoint marks the log as closed."""
    others: list[str] = field(default_factory=list)
    """Names in the folder that are not part of the log."""
    worker: int = 0
    """The worker number in the last file's checkpoint; 0 if it has none."""
    omitted: int = 0
    """The number of refused calls that were only counted, because of the rate limit on logging
    them.
    """

    def add(self, log: Log) -> None:
        """Add the next file's counts to the totals."""
        self.signed += log.signed
        self.unsigned += log.tree.size - log.signed
        self.lost += sum(_number(line, "lost") for line in log.gaps)
        self.omitted += sum(_number(line, "omitted") for line in log.gaps)
        self.worker = log.worker
        self.torn_bytes += len(log.rest)
        self.is_closed = log.note.is_closed
        if log.signed:
            self.first = self.first or json.loads(log.first)["time"]
            self.last = json.loads(log.last_signed)["time"]


def verify(
    folder: Path,
    key: VerifierKey,
    kept: Path | None = None,
    *,
    first_file: int | None = None,
    worker: int | None = None,
) -> Summary:
    """Verify a log folder or one of its files, also against a checkpoint ``kept`` elsewhere.

    No file from number ``first_file`` on may be missing. For a folder with ``kept`` the default is
    1; otherwise the log may begin anywhere. Only ``worker`` may have signed it; the default is the
    N of a folder named ``worker-N``.

    Raises `LogChanged` for the first modified part, or `OSError`.
    """
    names = sorted(folder.iterdir()) if folder.is_dir() else []
    if not (files := files_of(folder)):
        raise ConfigurationError(f"{folder} holds no audit log: name its folder, or a file of it")
    if _is_last_being_created(files, key):
        _, created = files.popitem()
        names = [path for path in names if path.stem != created.stem]
    _check_complete(folder, files, first_file or (1 if kept and names else min(files)))
    summary = Summary(first_file=min(files), others=list(_others(names, files)))
    # Read the newest file first. If an edge is still writing, each older file is then already
    # complete when it is read.
    logs = {number: read_log(files[number], key) for number in reversed(files)}
    worker = worker or worker_of(Path(os.path.abspath(files[min(files)])).parent.name)  # noqa: PTH100
    for number, path in files.items():
        check_worker(log := logs[number], worker, path)
        if log.rest.endswith(b"\n") or len(log.rest) == LINE_BYTES_MAX:
            raise LogChanged(
                f"{path}: line {log.tree.size + 1} is not signed and not the next entry"
            )
        if number + 1 in logs:
            check_order(log, logs[number + 1], path)
        summary.add(log)
    if kept is not None:
        note = key.read_note(kept, cosigned=True)
        number = int(note.checkpoint.origin.rpartition("/")[2])
        if number not in files:
            raise LogChanged(f"{folder} has no file {number}, of which {kept} is a checkpoint")
        read_log(files[number], key, note.checkpoint)
        if not _follows(logs[number], note):
            raise LogChanged(f"{files[number]} has an older checkpoint than {kept}, or added lines")
    return summary


def _is_last_being_created(files: dict[int, Path], key: VerifierKey) -> bool:
    """Whether an edge has created the last file, but not yet signed its first checkpoint.

    The edge closes the file before it only afterwards, so that one's checkpoint is read first.
    """
    last = max(files)
    if last - 1 not in files:
        return False
    state = key.read_note(checkpoint_path(files[last - 1])).state
    is_open = state is not None and not state.is_closed
    return is_open and not files[last].stat().st_size and not checkpoint_path(files[last]).exists()


def _check_complete(folder: Path, files: dict[int, Path], first: int) -> None:
    if first < min(files):
        raise LogChanged(
            f"{folder} has no file {first}; if you have archived the oldest files, "
            f"give --first-file {min(files)}"
        )
    for number in range(min(files), max(files) + 1):
        if number not in files:
            raise LogChanged(f"{folder} has no file {number}, but one before it and one after it")


def _others(paths: list[Path], files: dict[int, Path]) -> Iterator[str]:
    """Yield the names of the files in a log's folder that do not belong to the log.

    Raises `LogChanged` if one of them looks like a log file, or like the checkpoint of a missing
    one.
    """
    own = {*files.values(), *map(checkpoint_path, files.values())}
    for path in paths:
        if path in own:
            continue
        if path.suffix == ".jsonl":
            raise LogChanged(f"{path} is not part of the log: move it out of the folder")
        if path.suffix == ".checkpoint" and _is_numbered(path) and int(path.stem) > max(files):
            raise LogChanged(f"{path.with_suffix('.jsonl')} is missing, but has a checkpoint")
        yield path.name


def _follows(log: Log, kept: Note) -> bool:
    """Whether a log file's checkpoint is ``kept``, a copy stored elsewhere, or a later one."""
    if log.signed != kept.checkpoint.size or kept.state is None:
        return log.signed >= kept.checkpoint.size
    state, has_more = log.note.state, log.tree.size > log.signed or bool(log.rest)
    is_chained = state is not None and kept.state.previous in (b"", state.previous)
    return is_chained and not (kept.is_closed and has_more)
