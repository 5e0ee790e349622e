"""Lists and reads the files of the repository."""

from __future__ import annotations

import functools
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@functools.cache
def tracked() -> tuple[str, ...]:
    """Return the paths of all files that Git tracks or would track."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listing = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    return tuple(sorted(n for n in listing.split("\0") if n and (ROOT / n).is_file()))


def text_of(name: str) -> str:
    """Return the text of one project file, with invalid UTF-8 replaced."""
    return (ROOT / name).read_text(encoding="utf-8", errors="replace")


def texts(*suffixes: str) -> dict[str, str]:
    """Return the text of every project file with one of these suffixes, by path."""
    return {name: text_of(name) for name in tracked() if name.endswith(suffixes)}
