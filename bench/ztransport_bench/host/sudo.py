"""Gives the results of a command under sudo to the user who ran it.

A high priority needs root. If root kept `results`, that user could neither run nor report again.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def created_for_user(*paths: Path) -> Iterator[None]:
    """Give sudo's user those of these paths and their parents that the block creates."""
    owner = _invoking_user()
    missing = []
    for path in paths if owner else ():
        missing += [part for part in (path, *path.parents) if not os.path.lexists(part)]
    try:
        yield
    finally:
        for part in missing:
            with suppress(OSError):  # It was not created, or its file system has no owners.
                os.lchown(part, *owner)


def _invoking_user() -> tuple[int, ...]:
    """Return the ids of the user and group that sudo has made root; empty without sudo."""
    ids = [os.environ.get(name, "") for name in ("SUDO_UID", "SUDO_GID")]
    if os.geteuid() != 0 or not all(map(str.isdecimal, ids)):
        return ()
    return tuple(map(int, ids))
