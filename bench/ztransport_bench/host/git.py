"""Reads a Git repository without changing it: not its files, its index or its references."""

from __future__ import annotations

import os
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from ztransport_bench.host.errors import BenchError

_READ_ONLY = (
    "--no-optional-locks",
    *("-c", "core.splitIndex=false", "-c", "core.sparseCheckout=false"),
    *("-c", "core.fsmonitor=false", "-c", f"core.hooksPath={os.devnull}"),
)
_HOOK_VARIABLES = ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE")
"""Git sets these for a hook. They would direct every command to that hook's repository."""
_SUBMODULE = "160000 "


def run(folder: Path, *arguments: str, **variables: str) -> str:
    """Run a command in a folder, and return its output. Raises BenchError with Git's message."""
    command = ["git", *_READ_ONLY, "-C", str(folder), *arguments]
    inherited = {name: value for name, value in os.environ.items() if name not in _HOOK_VARIABLES}
    try:
        process = subprocess.run(
            command, capture_output=True, env=inherited | variables, check=False
        )
    except OSError as error:
        raise BenchError(f"git: {error.strerror}") from None
    if process.returncode:
        raise BenchError(process.stderr.decode(errors="replace").partition("\n")[0])
    return os.fsdecode(process.stdout).removesuffix("\n")


def output(folder: Path, *arguments: str) -> str | None:
    """Return a command's output; None if it fails."""
    try:
        return run(folder, *arguments)
    except BenchError:
        return None


def head(folder: Path) -> dict[str, object]:
    """Return a folder's commit, and whether a tracked file has changed since."""
    changed = output(folder, "status", "--porcelain", "--untracked-files=no")
    return {"commit": output(folder, "rev-parse", "HEAD"), "commit_is_dirty": bool(changed)}


def untracked(files: Iterable[Path], *, only_ignored: bool = False) -> Iterator[Path]:
    """Yield those files that Git does not track. Outside a repository, it also ignores none."""
    by_folder = defaultdict[Path, list[tuple[str, Path]]](list)
    for file in files:
        # Git does not look behind a symbolic link. Asking in each folder reaches into submodules.
        entry = _outermost_link(file) or file
        by_folder[entry.parent].append((entry.name, file))
    selection = ("--others", "--ignored", "--exclude-standard") if only_ignored else ("--cached",)
    for folder, entries in by_folder.items():
        listed = {*(output(folder, "ls-files", "-z", *selection, ":(glob)*") or "").split("\0")}
        yield from (file for name, file in entries if (name in listed) == only_ignored)


def _outermost_link(file: Path) -> Path | None:
    for folder in reversed(file.parents):
        if folder.is_symlink():
            return folder
    return None


def unpack(repository: Path, commit: str, folder: Path, index: Path) -> None:
    """Write a commit's files into a folder, with the submodules that are checked out.

    `index` is a scratch file. `git archive` needs none, but omits files marked `export-ignore`.
    """
    folder.mkdir(exist_ok=True)
    index.unlink(missing_ok=True)
    run(repository, "read-tree", "--no-recurse-submodules", commit, GIT_INDEX_FILE=str(index))
    run(repository, "checkout-index", "--all", f"--prefix={folder}/", GIT_INDEX_FILE=str(index))
    for entry in run(repository, "ls-tree", "-rz", commit).split("\0"):
        facts, _, path = entry.partition("\t")
        if facts.startswith(_SUBMODULE) and (repository / path / ".git").exists():
            unpack(repository / path, facts.split()[2], folder / path, index)
