"""The file of names and passwords that an edge accepts.

Each line is ``name:hash``, where the hash is argon2id in its usual form (``$argon2id$v=19$…``).
While a password is being replaced, the older hash and a space come before it.
Blank lines and comments, which start with ``#``, are ignored and kept.
"""

from __future__ import annotations

import logging
import os
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ztransport._base import lazy_types
from ztransport._base.checks import edge_extra
from ztransport._errors import ConfigurationError
from ztransport._formats import files, updates

_PASSWORDS_MAX = 2
_HASH = r"\$argon2id(\$v=\d+)?\$[mtp=,\d]+(\$[A-Za-z0-9+/]+){2}"

_logger = logging.getLogger("ztransport.edge")


def read(path: Path) -> dict[str, tuple[str, ...]]:
    """Read each name's hashes, the older one first. Raises `ConfigurationError` with a remedy."""
    return _parse(path, _lines(path))


def _command(*words: object) -> str:
    return f"`ztransport users {shlex.join(map(str, words))}`"


def _lines(path: Path) -> list[str]:
    remedy = f"make it with {_command('set', path, 'NAME')}"
    with suppress(OSError, ValueError):
        if os.path.getsize(path) > files.TABLE_BYTES_MAX:  # noqa: PTH202 it may be a str
            remedy = "remove users, or keep them in an LDAP directory (--directory)"
    text = files.read_text(path, remedy, files.TABLE_BYTES_MAX)
    updates.check_owner_writes(path)
    return text.split("\n")[:-1]


def _parse(path: Path, lines: list[str]) -> dict[str, tuple[str, ...]]:
    found: dict[str, tuple[str, ...]] = {}
    for number, line in enumerate(lines, 1):
        if files.is_comment(line):
            continue
        name, _, rest = line.partition(":")
        place, hashes = f"{path}:{number}", tuple(files.value_of(rest).split(" "))
        for hashed in hashes:
            _check_line(place, name, hashed)
        if len(hashes) > _PASSWORDS_MAX:
            raise ConfigurationError(
                f"{place}: a name must have at most two hashes: remove the oldest"
            )
        if name in found:
            _logger.warning("%s: %r is listed twice; only the last line counts", place, name)
        if name != name.strip():
            _logger.warning("%s: the spaces in %r are part of the login name", place, name)
        found[name] = hashes
    return found


def _check_line(place: str, name: str, hashed: str) -> None:
    with edge_extra("argon2-cffi"):
        import argon2

    try:
        kind = argon2.extract_parameters(hashed).type
    except argon2.exceptions.InvalidHashError:
        kind = None
    if not name or kind is not argon2.Type.ID or not re.fullmatch(_HASH, hashed):
        raise ConfigurationError(
            f"{place}: this is no NAME:HASH with a hash of argon2id; use `ztransport users set`"
        )


def hasher() -> lazy_types.PasswordHasher:
    """Return an argon2id hasher with the costs of RFC 9106's second recommendation."""
    with edge_extra("argon2-cffi"):
        import argon2
    return argon2.PasswordHasher()


def check_name(name: str) -> None:
    """Raise `ConfigurationError` unless a line of the file can hold this name."""
    if not name.isprintable() or files.is_comment(name) or ":" in name:
        raise ConfigurationError(
            f"{name!r} is no name: use printable characters, without ':' or a leading '#'"
        )


def set_password(file: Path, name: str, password: str) -> None:
    """Add a user, or replace that user's passwords."""
    with _changing(file) as known:
        known[name] = (_hash(password, known.get(name, ())),)


def add_secret(file: Path, name: str, password: str) -> None:
    """Give a user a second password."""
    with _changing(file) as known:
        hashes = _hashes_of(file, known, name)
        if (hashed := _hash(password, hashes)) in hashes:
            return
        if len(hashes) == _PASSWORDS_MAX:
            remedy = f"run {_command('retire-secret', file, name)} first"
            raise ConfigurationError(f"{name!r} has two secrets already: {remedy}")
        known[name] = (*hashes, hashed)


def retire_secret(file: Path, name: str) -> None:
    """Remove the older of a user's two passwords."""
    with _changing(file) as known:
        if len(hashes := _hashes_of(file, known, name)) == 1:
            remedy = f"add another with {_command('add-secret', file, name)}"
            raise ConfigurationError(f"{name!r} has only one secret: {remedy}")
        known[name] = hashes[-1:]


def _hashes_of(file: Path, known: dict[str, tuple[str, ...]], name: str) -> tuple[str, ...]:
    if name not in known:
        raise ConfigurationError(f"{file} has no {name!r}: see {_command('list', file)}")
    return known[name]


def _hash(password: str, hashes: tuple[str, ...]) -> str:
    """Hash a password, or return its existing hash among ``hashes``.

    Issued tokens are tied to the hash, so setting the same password again must not change it.
    """
    with edge_extra("argon2-cffi"):
        from argon2.exceptions import VerificationError

    for hashed in hashes:
        with suppress(VerificationError):
            if not hasher().check_needs_rehash(hashed) and hasher().verify(hashed, password):
                return hashed
    return hasher().hash(password)


def remove(file: Path, name: str) -> None:
    """Remove a user."""
    with _changing(file) as known:
        _hashes_of(file, known, name)
        del known[name]


@contextmanager
def _changing(path: Path) -> Iterator[dict[str, tuple[str, ...]]]:
    """Yield the names and hashes, and write them back if nothing fails.

    Readers see the old file or the new one. Commands that run at the same time take turns.
    """
    hasher()
    with updates.locked(path) as real:
        lines = _lines(real) if real.exists() else []
        known = _parse(real, lines)
        yield known
        updates.replace(real, "".join(f"{line}\n" for line in _updated(lines, known)))


def _updated(lines: list[str], known: dict[str, tuple[str, ...]]) -> Iterator[str]:
    """Yield the file's lines updated to the users in ``known``, keeping its comments in place."""
    left = {name: " ".join(hashes) for name, hashes in known.items()}
    for line in lines:
        name, _, rest = line.partition(":")
        if files.is_comment(line):
            yield line
        elif name in left:
            old = re.search(r"\s+".join(map(re.escape, files.value_of(rest).split())), rest)
            assert old is not None
            yield f"{name}:{rest[: old.start()]}{left.pop(name)}{rest[old.end() :]}"
    yield from (f"{name}:{hashed}" for name, hashed in left.items())
