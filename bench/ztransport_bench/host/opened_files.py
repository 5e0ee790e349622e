"""Notes the files that this process opens. An audit hook costs time, so only a trial has one."""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

EVENTS = ("open", "sqlite3.connect", "ctypes.dlopen")

_first_seen: dict[str, list[int] | None] = {}


def watch() -> None:
    """Begin to note files. Python cannot undo that."""
    sys.addaudithook(_note)


def inputs() -> dict[str, list[int]]:
    """Return the files that were there to be read, each with its `stamp` at that time."""
    return {file: first for file, first in _first_seen.copy().items() if first}


def stamp(file: Path) -> list[int] | None:
    """Return the size and the modification time; None unless this is a readable regular file."""
    with suppress(OSError, ValueError):
        status = file.stat()
        if stat.S_ISREG(status.st_mode) and os.access(file, os.R_OK):
            return [status.st_size, status.st_mtime_ns]
    return None


def _note(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in EVENTS or not isinstance(arguments[0], str | bytes | os.PathLike):
        return
    name = os.fsdecode(arguments[0])
    if event == "sqlite3.connect" and name.startswith("file:"):
        name = unquote(urlsplit(name).path)
    is_output = event == "open" and arguments[2] & (os.O_WRONLY | os.O_TRUNC)
    # Either a symbolic link or its destination may be the file that Git does not track.
    with suppress(OSError, ValueError):
        for file in (os.path.abspath(name), os.path.realpath(name)):  # noqa: PTH100
            _first_seen.setdefault(file, None if is_output else stamp(Path(file)))
