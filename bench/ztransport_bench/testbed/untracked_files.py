"""Gives both sides of `--before` the same files where Git does not, or names those that differ.

The files are those that the new code imports or opens in its smoke test, including SQLite
databases. The copies have mode 0600, and are deleted after the run. These differences go unseen:

- A file that C code or a child process opens, or that the code first uses after the smoke test.
- A file or folder whose existence the code only checks.
- A library, unless a file such as `pyproject.toml`, `requirements.txt` or `uv.lock` shows the
  change.
"""

from __future__ import annotations

import filecmp
import os
import shutil
from pathlib import Path

from ztransport_bench.host import git
from ztransport_bench.host.opened_files import stamp
from ztransport_bench.plan.before_option import STORAGE_BYTES
from ztransport_bench.plan.checkout import OWN_PACKAGES, Checkout, is_extension
from ztransport_bench.plan.handler import Handler

BY_PRODUCTS = ("__pycache__", ".egg-info", ".dist-info", ".git", "pyvenv.cfg")
"""What Python and Git keep in a checkout for themselves."""


def lend(new: Handler, checkout: Checkout) -> list[str]:
    """Copy the ignored files that the new code used into an unpacked revision, and name them.

    An extension may hold the very change. Storage already holds the trial's messages, which the
    earlier code is about to get. So neither is lent. Raises OSError.
    """
    wanted = []
    for file in _used_files(new, checkout):
        is_missing = not checkout.counterpart(file).exists()
        if is_missing and not is_extension(file) and not _is_storage(file, new):
            wanted.append(file)
    ignored = git.untracked(wanted, only_ignored=True)
    lent = [file for file in ignored if _can_create(checkout.counterpart(file), checkout)]
    for file in lent:
        copy = checkout.counterpart(file).resolve()
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.touch(0o600)
        shutil.copyfile(file, copy)
    return sorted(os.path.relpath(file, checkout.current) for file in lent)


def _can_create(copy: Path, checkout: Checkout) -> bool:
    """Whether a copy would land within the unpacked revision.

    In place of a folder, the revision may have a file, or a link into the user's own files.
    """
    is_blocked = any(folder.is_file() for folder in copy.parents)
    return not is_blocked and copy.resolve().is_relative_to(checkout.earlier)


def unequal_files(earlier: Handler, new: Handler, checkout: Checkout) -> list[str]:
    """Name the untracked files that one side used, and the other lacks or has differently."""
    names = set(_unmatched_files(new, earlier, checkout))
    if Path(checkout.earlier, ".git").exists():  # An unpacked revision has no such file of its own.
        names.update(_unmatched_files(earlier, new, checkout.swapped()))
    return sorted(names)


def _unmatched_files(side: Handler, other: Handler, checkout: Checkout) -> list[str]:
    """Name the untracked files of the side in `checkout.current` that the other side lacks."""
    used = _used_files(side, checkout) - {Path(file) for file in other.inputs}
    modules = _module_files(side)
    # A module counts only if it is missing, because each build has its own version, and only if
    # Git ignores it, because a new module is part of the change even before `git add`.
    built = [file for file in used & modules if not _has_module(checkout.counterpart(file))]
    data = [file for file in used - modules if _differs(file, checkout.counterpart(file), side)]
    files = [*git.untracked(built, only_ignored=True), *git.untracked(data)]
    # A search for settings, as python-dotenv makes, goes on above the checkout.
    for file in map(Path, side.inputs.keys() - other.inputs.keys()):
        is_above = file.parent in Path(checkout.current).parents
        if is_above and not checkout.is_earlier(file) and file.name.startswith("."):
            files.append(file)
    return [os.path.relpath(file, checkout.current) for file in files]


def _used_files(handler: Handler, checkout: Checkout) -> set[Path]:
    """Return the files in `checkout.current` that the code read or imported."""
    used = set()
    for file in {*map(Path, handler.inputs), *_module_files(handler)}:
        if checkout.is_current(file) and file.is_file():
            parts = file.relative_to(checkout.current).parts
            if not any(part.endswith(BY_PRODUCTS) for part in parts):
                used.add(file)
    return used


def _module_files(handler: Handler) -> set[Path]:
    files = set()
    for name, (file, _) in handler.modules.items():
        if name.partition(".")[0] not in OWN_PACKAGES:
            files.add(Path(file))
    return files


def _has_module(file: Path) -> bool:
    """Whether a module is there. Another release of Python gives an extension another suffix."""
    if is_extension(file):
        return any(file.parent.glob(f"{file.name.partition('.')[0]}.*so"))
    return file.exists()


def _differs(file: Path, other: Path, handler: Handler) -> bool:
    """Whether the other side lacks a file, or has it with other content."""
    if _is_storage(file, handler):  # The trial changed it, so only its initial size is known.
        initial_bytes = handler.inputs[str(file)][0]
        return initial_bytes > STORAGE_BYTES
    if not other.is_file():
        return True
    # Two builds of one extension differ even if its source does not.
    return not is_extension(file) and not filecmp.cmp(file, other, shallow=False)


def _is_storage(file: Path, handler: Handler) -> bool:
    """Whether the trial has changed a file, or SQLite's write-ahead log for it."""
    initial_stamp = handler.inputs.get(str(file))
    if initial_stamp is None:
        return False
    log_stamp = stamp(Path(f"{file}-wal"))
    log_bytes = log_stamp[0] if log_stamp else 0
    return initial_stamp != stamp(file) or log_bytes > 0
