"""Changes files that servers read while they run, such as users and token keys."""

from __future__ import annotations

import fcntl
import logging
import os
import shlex
import stat
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ztransport._errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterator

OTHERS_MAY_WRITE: Final = 0o022

_logger = logging.getLogger("ztransport")


def check_owner_writes(path: Path) -> None:
    """Refuse a file that is writable by its group or by others."""
    if path.stat().st_mode & OTHERS_MAY_WRITE:
        command = shlex.join(["chmod", "go-w", str(path)])
        raise ConfigurationError(f"{path}: others can change it; run `{command}`")


def is_shared_with_own_group(path: Path) -> bool:
    """Whether only the file's owner and one of this process's groups have access to it.

    Kubernetes leaves the files of a volume like that if the pod has an ``fsGroup``.
    """
    found = path.stat()
    return not found.st_mode & stat.S_IRWXO and found.st_gid in (os.getegid(), *os.getgroups())


def warn_if_readable(path: Path, harm: str) -> None:
    """Log a warning if every user can read a secret."""
    if path.stat().st_mode & stat.S_IROTH:
        text = "%s is world-readable, so any user can %s: run `chmod o-rwx %s`"
        _logger.warning(text, path, harm, shlex.quote(str(path)))


@contextmanager
def locked(path: Path) -> Iterator[Path]:
    """Lock a file's folder against other writers, and yield its path with symlinks resolved."""
    path = Path(os.path.realpath(path))
    if not path.parent.is_dir():
        raise ConfigurationError(f"{path}: there is no folder {path.parent}: make it first")
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        yield path
    finally:
        os.close(folder)


def replace(path: Path, text: str) -> None:
    """Replace a file atomically, keeping its owner and mode. A new file gets mode 0600."""
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=f".{path.name}-") as folder:
        new = Path(folder, path.name)
        new.touch(mode=0o600)
        with new.open("w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        if path.exists():
            old = path.stat()
            if (old.st_uid, old.st_gid) != (new.stat().st_uid, new.stat().st_gid):
                os.chown(new, old.st_uid, old.st_gid)
            new.chmod(old.st_mode & 0o777)
        new.replace(path)
