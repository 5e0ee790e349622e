"""Gives both sides of `--before` the same files where Git does not, or names those that differ."""

from __future__ import annotations

import filecmp
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from ztransport_bench.analysis.pair_analysis import STORAGE_BYTES
from ztransport_bench.host import git
from ztransport_bench.host.opened_files import stamp
from ztransport_bench.plan.checkout import OWN_PACKAGES, Checkout, is_extension
from ztransport_bench.plan.handler import Handler

BY_PRODUCTS = ("__pycache__", ".egg-info", ".dist-info", ".git", "pyvenv.cfg")
"""What Python and Git keep in a checkout for themselves."""


def lend(new: Handler, checkout: Checkout) -> list[str]:
    """Copy the ignored files that the new code used into an unpacked revision, and name them.

    An extension may hold the very change. Storage already holds the trial's messages, which the
    earlier code is about to get. So neither is lent. Raises OSError.
    """
    used = (file for file in _used(new, checkout) if not checkout.counterpart(file).exists())
    wanted = [file for file in used if not (is_extension(file) or _is_storage(file, new))]
    ignored = git.untracked(wanted, only_ignored=True)
    lent = [file for file in ignored if _can_create(checkout.counterpart(file), checkout)]
    for file in lent:
        copy = checkout.counterpart(file).resolve()
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.touch(0o600)
        shutil.copyfile(file, copy)
    return sorted(os.path.relpath(file, checkout.current) for file in lent)


def _can_create(copy: Path, checkout: Checkout) -> bool:
    """In place of a folder, the revision may have a file, or a link into the user's own files."""
    is_blocked = any(folder.is_file() for folder in copy.parents)
    return not is_blocked and copy.resolve().is_relative_to(checkout.earlier)


def unequal_files(earlier: Handler, new: Handler, checkout: Checkout) -> list[str]:
    """Name the untracked files that one side used, and the other lacks or has differently."""
    names = {*_unmatched(new, earlier, checkout)}
    if Path(checkout.earlier, ".git").exists():  # An unpacked revision has no such file of its own.
        names.update(_unmatched(earlier, new, checkout.swapped()))
    return sorted(names)


def _unmatched(own: Handler, other: Handler, checkout: Checkout) -> Iterator[str]:
    used = _used(own, checkout) - {*map(Path, other.inputs)}
    modules = _modules(own)
    # A new module is part of the change even before `git add`, and each build has its own version.
    built = [file for file in used & modules if not _has_module(checkout.counterpart(file))]
    data = [file for file in used - modules if _differs(file, checkout.counterpart(file), own)]
    files = [*git.untracked(built, only_ignored=True), *git.untracked(data)]
    # A search for settings, as python-dotenv makes, goes on above the checkout.
    only_own = map(Path, own.inputs.keys() - other.inputs.keys())
    above = (file for file in only_own if file.parent in Path(checkout.current).parents)
    files += (file for file in above if not checkout.is_earlier(file) and file.name[0] == ".")
    return (os.path.relpath(file, checkout.current) for file in files)


def _used(handler: Handler, checkout: Checkout) -> set[Path]:
    files = filter(checkout.is_current, {*map(Path, handler.inputs), *_modules(handler)})
    return {
        file
        for file in files
        if file.is_file()
        and not any(part.endswith(BY_PRODUCTS) for part in file.relative_to(checkout.current).parts)
    }


def _modules(handler: Handler) -> set[Path]:
    modules = handler.modules.items()
    return {Path(file) for name, (file, _) in modules if name.partition(".")[0] not in OWN_PACKAGES}


def _has_module(file: Path) -> bool:
    """Whether a module is there. Another release of Python gives an extension another suffix."""
    if is_extension(file):
        return any(file.parent.glob(f"{file.name.partition('.')[0]}.*so"))
    return file.exists()


def _differs(file: Path, other: Path, handler: Handler) -> bool:
    if _is_storage(file, handler):
        return handler.inputs[str(file)][0] > STORAGE_BYTES
    return not (other.is_file() and (is_extension(file) or filecmp.cmp(file, other, shallow=False)))


def _is_storage(file: Path, handler: Handler) -> bool:
    """Whether the trial has changed a file, or SQLite's write-ahead log for it."""
    first = handler.inputs.get(str(file))
    logged_bytes, *_ = stamp(Path(f"{file}-wal")) or [0]
    return first is not None and (first != stamp(file) or logged_bytes > 0)
