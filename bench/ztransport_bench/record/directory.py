"""Reads and writes the record of `bench run`: what was measured, where, and by which command.

The record is a directory. `manifest.json` describes the run, and `windows.jsonl` gets one line per
window as soon as that is measured, so an interrupt, a kill or a full disk loses nothing earlier.
Both are validated against the JSON Schemas in `schemas` when written and when read. The functions
of `file` are re-exported here.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import stat
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from importlib import resources
from pathlib import Path
from typing import Any, BinaryIO

from ztransport_bench.host import sudo
from ztransport_bench.host.errors import BenchError
from ztransport_bench.record import redaction, reformatting
from ztransport_bench.record.file import (
    SCHEMA_VERSION,
    Record,
    create,
    newest,
    read,
    timestamp,
    write,
)
from ztransport_bench.record.scenario import Scenario, scenario_of
from ztransport_bench.record.window import Window

__all__ = [
    "AFTER",
    "BEFORE",
    "KIND",
    "MANIFEST",
    "PROFILE",
    "SCHEMA_VERSION",
    "WINDOWS",
    "Record",
    "Run",
    "RunDirectory",
    "create",
    "newest",
    "open_run",
    "read",
    "timestamp",
    "write",
    "write_whole",
]

KIND = "ztransport bench"
MANIFEST = "manifest.json"
WINDOWS = "windows.jsonl"
BEFORE = "before"
"""The earlier side of `--before`, and also the subfolder with its record."""
AFTER = "after"
PROFILE = "profile.pstats"
BROKEN = "windows.broken"
"""The file to which a resumed run moves the unreadable lines of `WINDOWS`, so that nothing is
discarded.
"""
FAULT_CHARACTERS_MAX = 160
NO_OBJECT = "no JSON object"
FILE_BYTES_MAX = 512 << 20
"""The size limit for the file `WINDOWS`. A default run writes a few MiB."""
OBJECT_BYTES_MAX = 8 << 20
"""The size limit for the manifest, and for one line of `WINDOWS`."""
BROKEN_LINES_MAX = 10_000
NUMBER_MAX = 1e18


@dataclass(frozen=True, slots=True)
class Run:
    """A run as read from its directory.

    `windows` has its lines as they are stored, for users. The benchmark itself reads `rows`.

    If some lines are unreadable, `cut` describes the damage and its remedy, `lost` has their line
    numbers, and the manifest marks the run as incomplete.
    """

    path: Path
    manifest: Record
    windows: list[Record] = field(repr=False)
    cut: str | None = None
    lost: tuple[int, ...] = ()
    _rows: list[Window] = field(default_factory=list, init=False, repr=False, compare=False)

    @property
    def scenario(self) -> Scenario:
        """The experiment that the manifest describes."""
        return scenario_of(self.manifest)

    @property
    def rows(self) -> list[Window]:
        """The `windows`, each as a `Window`. That list grows while its run is being measured."""
        if [row.stored for row in self._rows] != self.windows:
            self._rows[:] = map(Window.of, self.windows)
        return self._rows

    def with_rows(self, rows: Iterable[Window]) -> Run:
        """Return the same run with other windows."""
        return replace(self, windows=[row.stored for row in rows])


class RunDirectory:
    """A run directory open for writing. A failed write leaves the earlier lines readable."""

    def __init__(self, path: Path, manifest: Record, windows: list[Record]) -> None:
        """Wrap an existing run directory. To open one, use `create` or `resume` instead."""
        self.path = path
        self.manifest = manifest
        self.windows = windows
        self.rows = list(map(Window.of, windows))

    @classmethod
    def create(cls, path: Path, manifest: Record) -> RunDirectory:
        """Start a record in a new directory.

        Raises BenchError if it already holds a record or cannot be written, and ValueError if the
        manifest violates its schema.
        """
        _require_valid("manifest", manifest)
        run = cls(path, manifest, [])
        _require_unused(path)
        try:
            with sudo.created_for_user(path / WINDOWS):
                path.mkdir(parents=True, exist_ok=True)
                (path / WINDOWS).write_bytes(b"")
            run.update()
        except BaseException as error:
            if not (path / MANIFEST).exists():
                with contextlib.suppress(OSError):
                    (path / WINDOWS).unlink()
            if isinstance(error, OSError):
                raise run._write_error(error) from None
            raise error from None
        return run

    @classmethod
    def resume(cls, path: Path) -> RunDirectory:
        """Reopen an unfinished run, moving unreadable lines to `BROKEN`. Raises BenchError."""
        stored = open_run(path)
        run = cls(path, stored.manifest, stored.windows)
        lines = list(_read_lines(path))
        broken = [lines[number - 1] for number in stored.lost]
        intact = [line for number, line in enumerate(lines, 1) if number not in stored.lost]
        try:
            if broken:
                _append_or_roll_back(path / BROKEN, _join_lines(broken))
                _write_atomically(path / WINDOWS, _join_lines(intact))
            elif intact:
                # Appending even nothing shows at once whether the file can be written.
                missing_newline = b"" if intact[-1].endswith(b"\n") else b"\n"
                _append_or_roll_back(path / WINDOWS, missing_newline)
        except OSError as error:
            raise run._write_error(error) from None
        return run

    def append(self, window: Record) -> None:
        """Append the result of one measurement window to the file `WINDOWS`, unbuffered.

        Raises BenchError if the write fails, after removing any partial line, and ValueError if the
        result violates its schema.
        """
        _require_valid("window", window)
        line = json.dumps(window, allow_nan=False).encode() + b"\n"
        try:
            _append_or_roll_back(self.path / WINDOWS, line)
        except OSError as error:
            raise self._write_error(error) from None
        self.windows.append(window)
        self.rows.append(Window.of(window))

    def update(self, **facts: object) -> None:
        """Set keys of the manifest and rewrite it atomically. Raises BenchError, ValueError."""
        changed = {**self.manifest, **facts}
        _require_valid("manifest", changed)
        try:
            write_whole(self.path / MANIFEST, json.dumps(changed, indent=1) + "\n")
        except OSError as error:
            raise self._write_error(error) from None
        self.manifest = changed

    def finish(self, **facts: object) -> None:
        """Mark the run as complete, and set further keys of the manifest. Raises BenchError."""
        self.update(**{"complete": True, "finished_at": timestamp(), **facts})

    def _write_error(self, error: OSError) -> BenchError:
        return BenchError(
            f"{self.path}: {error.strerror}; {len(self.windows)} windows are kept and readable: "
            "free space or fix permissions, and run the same command again to resume"
        )


def open_run(path: Path, *, windows: bool = True) -> Run:
    """Read a run directory, or only its manifest.

    Unreadable lines, such as the last one of a killed run, are skipped and reported in `Run.cut`.
    Raises BenchError if nothing can be read or the schema version is newer.
    """
    manifest = _read_manifest(path)
    if not windows:
        return Run(path, manifest, [])
    source = path / WINDOWS
    kept: list[Record] = []
    faults: dict[int, str] = {}
    number = 0
    line = b""
    for number, line in enumerate(_read_lines(path), 1):
        if number - len(kept) > BROKEN_LINES_MAX:
            raise _damage_error(source, f"more than {BROKEN_LINES_MAX:,} lines are no windows")
        if not line.strip():
            continue
        window = _parse_object(line)
        if window is None:
            faults[number] = NO_OBJECT
            continue
        _require_known_version(f"{source} line {number}", window)
        if violation := _schema_violation("window", window):
            faults[number] = violation
        else:
            kept.append(window)
    if manifest["complete"] and not number:
        raise _damage_error(source, "it is empty, although the run was finished")
    if not faults:
        return Run(path, manifest, kept)
    # A killed run leaves just one fault: its last line is unfinished.
    is_cut = faults == {number: NO_OBJECT} and not line.endswith(b"\n")
    message = _damage_message(source, faults, len(kept), is_cut)
    return Run(path, {**manifest, "complete": False}, kept, message, tuple(faults))


def write_whole(path: Path, text: str) -> None:
    """Replace a file atomically, through a temporary file and a rename. Raises OSError."""
    _write_atomically(path, text.encode(errors="replace"))


def _write_atomically(path: Path, content: bytes) -> None:
    temporary = path.with_name(f".{path.name}.new")
    try:
        with sudo.created_for_user(temporary):
            temporary.write_bytes(content)
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def _read_manifest(path: Path) -> Record:
    source = path / MANIFEST
    try:
        with _open_bounded(source, OBJECT_BYTES_MAX) as file:
            content = file.read(OBJECT_BYTES_MAX)
    except OSError as error:
        raise BenchError(
            f"{source}: {error.strerror}; name a directory that bench run has written"
        ) from None
    manifest = _parse_object(content)
    if manifest is None:
        raise _manifest_error(path, NO_OBJECT, _syntax_error(content))
    _require_known_version(str(source), manifest)
    if violation := _schema_violation("manifest", manifest):
        raise _manifest_error(path, violation)
    if fault := reformatting.integer_as_float(_load_schema("manifest"), manifest):
        raise BenchError(f"{source}: {fault}: it was reformatted; restore it")
    return redaction.without_secrets(manifest)


def _syntax_error(content: bytes) -> str:
    """Say where a text stops being JSON; empty if it is JSON, or no text."""
    with contextlib.suppress(ValueError, RecursionError):
        try:
            json.loads(content)
        except json.JSONDecodeError as error:
            return f"; its first error is at line {error.lineno}, column {error.colno}"
    return ""


def _manifest_error(path: Path, fault: str, detail: str = "") -> BenchError:
    return BenchError(
        f"{path / MANIFEST}: {fault}: it was cut off or changed; restore it, or name another "
        f"directory and measure again ({path / WINDOWS} keeps what was measured){detail}"
    )


def _open_bounded(source: Path, bytes_max: int) -> BinaryIO:
    """Open a file that is not too large to read. Raises BenchError, OSError."""
    status = source.stat()
    if not stat.S_ISREG(status.st_mode):
        raise _damage_error(source, "it is not a regular file")
    if status.st_size > bytes_max:
        raise _damage_error(source, f"it is larger than {bytes_max >> 20} MiB")
    return source.open("rb")


def _damage_error(source: Path, cause: str) -> BenchError:
    return BenchError(f"{source}: {cause}, so it is no record; restore it, or measure again")


def _read_lines(path: Path) -> Iterator[bytes]:
    """Yield the lines of a run's file `WINDOWS`. Raises BenchError."""
    source = path / WINDOWS
    try:
        with _open_bounded(source, FILE_BYTES_MAX) as file:
            if cause := reformatting.other_format(file.read(reformatting.HEAD_BYTES)):
                raise BenchError(f"{source}: {cause}")
            file.seek(0)
            while line := file.readline(OBJECT_BYTES_MAX):
                if len(line) == OBJECT_BYTES_MAX:
                    raise _damage_error(source, f"a line has {OBJECT_BYTES_MAX >> 20} MiB or more")
                yield line
    except OSError as error:
        raise BenchError(
            f"{source}: {error.strerror}; without it there is nothing to report: run again"
        ) from None


def _damage_message(source: Path, faults: dict[int, str], kept: int, is_cut: bool) -> str:
    """Describe the first unreadable line. `faults` has each one's fault by its line number."""
    first = min(faults)
    damage = "is cut off" if is_cut else f"is broken ({faults[first]})"
    if len(faults) > 1:
        damage += f" and {len(faults) - 1} more are"
    return (
        f"{source} line {first} {damage}; {kept} windows of the others are read: "
        "run the command of its manifest again to measure what is missing"
    )


def _parse_object(text: bytes) -> Record | None:
    """Parse a JSON object; None if the text is anything else, or has a number out of range."""
    try:
        value = json.loads(
            text, parse_constant=_parse_float, parse_float=_parse_float, parse_int=_parse_int
        )
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None


def _parse_float(text: str) -> float:
    """Parse a JSON number. Raises ValueError if it could overflow a report's arithmetic."""
    number = float(text)
    if number == 0 or 1 / NUMBER_MAX <= abs(number) <= NUMBER_MAX:
        return number
    raise ValueError(f"{text} is out of range")


def _parse_int(text: str) -> int:
    number = int(text)
    if number.bit_length() > 64:
        raise ValueError(f"{text} is out of range")
    return number


def _require_known_version(place: str, document: Record) -> None:
    version = document.get("schema_version")
    if isinstance(version, int) and version > SCHEMA_VERSION:
        raise BenchError(
            f"{place}: schema version {version} is newer than {SCHEMA_VERSION}: update ztransport"
        )


def _require_unused(path: Path) -> None:
    """Raise BenchError if `path` already holds measurements, even without their manifest."""
    if (path / MANIFEST).exists():
        raise BenchError(f"{path} holds a record: name another directory")
    with contextlib.suppress(OSError):
        if (path / WINDOWS).stat().st_size:
            raise BenchError(
                f"{path} holds windows without their {MANIFEST}: restore it, or name another "
                "directory with --directory"
            )


def _require_valid(schema: str, document: Record) -> None:
    if violation := _schema_violation(schema, document):
        raise ValueError(f"a {schema} to write breaks its schema: {violation}")


def _schema_violation(schema: str, document: Record) -> str | None:
    """Describe the first schema violation in one short line; None if there is none."""
    with contextlib.suppress(ValueError):
        _fast_validator(schema)(document)
        return None
    # The full validator has the last word on what the fast one refuses.
    error = next(_validator(schema).iter_errors(document), None)
    if error is None:
        return None
    place = "/".join(str(part) for part in error.absolute_path) or "the object"
    message = " ".join(error.message.split())
    return f"{place}: {message}"[:FAULT_CHARACTERS_MAX]


@functools.cache
def _fast_validator(schema: str) -> Any:
    """Return a fast validator. It knows only draft 7, so the schemas may use no later assertion."""
    import fastjsonschema  # only run directories need it

    return fastjsonschema.compile(_load_schema(schema), use_default=False)


@functools.cache
def _validator(schema: str) -> Any:
    import jsonschema  # slow to import and to run, so it sees only what the fast one refuses

    return jsonschema.Draft202012Validator(_load_schema(schema))


def _load_schema(name: str) -> Any:
    file = resources.files("ztransport_bench.record").joinpath("schemas", f"{name}.json")
    return json.loads(file.read_text())


def _join_lines(lines: list[bytes]) -> bytes:
    """Join lines, and end the one that was cut off with a newline too."""
    return b"".join(line.removesuffix(b"\n") + b"\n" for line in lines)


def _append_or_roll_back(path: Path, line: bytes) -> None:
    """Append to a file, and truncate it to its old size if the write fails."""
    with sudo.created_for_user(path), path.open("ab", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        try:
            unwritten = memoryview(line)
            while unwritten:
                written = file.write(unwritten)
                unwritten = unwritten[written:]
        except OSError:
            os.ftruncate(file.fileno(), size)
            raise
