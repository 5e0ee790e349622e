"""Lists and reads the files of the repository."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@functools.cache
def tracked() -> tuple[str, ...]:
    """Return the paths of all files that Git tracks or would track, also without Git."""
    names = _listed_by_git()
    return tuple(sorted(n for n in names or _not_ignored() if n and (ROOT / n).is_file()))


def _listed_by_git() -> list[str] | None:
    """Return `None` in an unpacked archive, or if Git refuses a checkout of another user."""
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        return None
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    return None if done.returncode else done.stdout.split("\0")


def _not_ignored() -> Iterator[str]:
    patterns = [".git", *(line.rstrip("/") for line in text_of(".gitignore").split())]

    def is_kept(path: Path) -> bool:
        return not any(("/" / path.relative_to(ROOT)).match(pattern) for pattern in patterns)

    for folder, folders, files in os.walk(ROOT):
        folders[:] = [name for name in folders if is_kept(Path(folder, name))]
        paths = filter(is_kept, (Path(folder, name) for name in files))
        yield from (str(path.relative_to(ROOT)) for path in paths)


def text_of(name: str) -> str:
    """Return the text of one project file, with invalid UTF-8 replaced."""
    return (ROOT / name).read_text(encoding="utf-8", errors="replace")


def texts(*suffixes: str) -> dict[str, str]:
    """Return the text of every project file with one of these suffixes, by path."""
    return {name: text_of(name) for name in tracked() if name.endswith(suffixes)}
