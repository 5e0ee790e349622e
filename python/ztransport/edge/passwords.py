"""Password authentication (HTTP Basic, RFC 7617), and its implementation for users files."""

from __future__ import annotations

import base64
import hashlib
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import lru_cache
from os import PathLike
from pathlib import Path
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

import trio

from ztransport._backends.trio_threads import Threads
from ztransport._errors import error_reply
from ztransport._formats.files import check_path
from ztransport.edge import _users
from ztransport.edge._calls import Caller, Source
from ztransport.edge._watched import Watched
from ztransport.edge.authentication import Proven, Remembered, Shown, refused
from ztransport.edge.authentication._attempts import Attempts
from ztransport.grpc import Status

CHECKS_MAX: Final = 2
"""Limit of concurrent password checks; each argon2 hash needs 64 MiB."""

WAITING_MAX: Final = 1_024
"""Limit of the password checks that may wait; it applies per connection, per address and in total.
"""

WRONG_SECONDS: Final = 10.0
"""How long a wrong password is cached, so that a client that repeats it costs nothing."""


Found: TypeAlias = tuple[str, float] | tuple[str, float, frozenset[str]]
"""A successful login: the caller's name, the seconds to cache it, and optionally its groups."""

_threads = Threads("ztransport-passwords")
_logger = logging.getLogger("ztransport.edge")


class _Match(tuple[str, float]):
    """The result of `Passwords.find`, which also identifies the password that matched."""

    version = ""


@asynccontextmanager
async def _acquired(queue: trio.Lock | trio.CapacityLimiter) -> AsyncIterator[None]:
    """Acquire a lock or limiter. Raises `Rejected` if too many tasks are waiting for it."""
    if queue.statistics().tasks_waiting >= WAITING_MAX:
        raise error_reply(
            Status.RESOURCE_EXHAUSTED, "too many passwords wait to be checked: call again later"
        )
    async with queue:
        yield


class Basic(ABC):
    """Authenticates by name and password. Results are cached, and guesses rate-limited."""

    source: Source | None = None
    _wrong_seconds = WRONG_SECONDS

    def __init__(self) -> None:
        self._right: Remembered[Proven] = Remembered()
        self._wrong: Remembered[bool] = Remembered()
        self._attempts = Attempts()
        self._headers: WeakValueDictionary[bytes, trio.Lock] = WeakValueDictionary()
        self._hosts: WeakValueDictionary[str, trio.CapacityLimiter] = WeakValueDictionary()
        self._checks = trio.CapacityLimiter(CHECKS_MAX)

    async def authenticate(self, shown: Shown) -> Proven | None:
        """Return the caller with this name and password; None if they are wrong."""
        header = shown.authorization
        if header[:6].lower() != b"basic ":
            return None
        if (proven := self._remembered(header)) is not None:
            return proven
        name, password = _read(header[6:])
        if self._is_known(name := self._canonical(name)):
            shown.claimed = name
        # A lock per header makes concurrent calls with the same password share one check.
        async with self._headers.setdefault(header, trio.Lock()):
            if self._wrong.get(header):
                return None
            return self._remembered(header) or await self._attempt(shown, name, password)

    def _remembered(self, header: bytes) -> Proven | None:
        proven = self._right.get(header)
        if proven is None or proven.renew_at <= trio.current_time() or proven.is_revoked():
            return None
        return proven

    async def _attempt(self, shown: Shown, name: str, password: str) -> Proven | None:
        if self._right.get(shown.authorization) is not None:
            # A password that was right before is not a guess, so it bypasses the rate limit.
            return await self._verify(shown, name, password)
        self._attempts.take(shown.host, name)
        try:
            proven = await self._verify(shown, name, password)
        except BaseException:  # also a cancellation: the password was not found to be wrong
            self._attempts.refund(shown.host, name)
            raise
        if proven is not None:
            self._attempts.refund(shown.host, name)
        return proven

    async def _verify(self, shown: Shown, name: str, password: str) -> Proven | None:
        # Take the cache of wrong passwords and the password's version before the check, during
        # which the users file may be reloaded.
        wrong, version = self._wrong, self._newest(name)
        found = await self._find_queued(shown, name, password)
        version = found.version if isinstance(found, _Match) else version
        is_revoked = self._revocation(name, version)
        if found is None or is_revoked():
            self._right.forget(shown.authorization)
            wrong.put(shown.authorization, True, trio.current_time() + self._wrong_seconds)
            return None
        groups = frozenset[str]().union(*found[2:])
        caller = Caller(found[0], "user", "password", self.source, groups=groups)
        proven = Proven(caller, math.inf, trio.current_time() + found[1], is_revoked, version)
        self._right.put(shown.authorization, proven, math.inf)
        return proven

    async def _find_queued(self, shown: Shown, name: str, password: str) -> Found | None:
        """Check a password, queueing fairly among client addresses and their connections."""
        host = self._hosts.setdefault(shown.host, trio.CapacityLimiter(CHECKS_MAX))
        async with _acquired(shown.turn), _acquired(host), _acquired(self._checks):
            return await self.find(name, password)

    def _canonical(self, name: str) -> str:
        return name

    def _is_known(self, _name: str, /) -> bool:
        """Whether a user has this name. Unknown names are not logged: they may be passwords."""
        return False

    def _newest(self, _name: str, /) -> str:
        return ""

    def _revocation(self, _name: str, _version: str, /) -> Callable[[], bool]:
        return lambda: False

    @abstractmethod
    async def find(self, name: str, password: str) -> Found | None:
        """Check a password; `None` if it is wrong."""


class Passwords(Basic):
    """Authenticates callers by the files of ``ztransport users``. A name may have two passwords.

    A file is read again within two seconds after it changes. If it can no longer be used, the log
    says why, and what was read before stays in use.

    Raises `ConfigurationError` if it cannot be used at first.
    """

    accepts = "names and passwords (HTTP Basic)"
    source = "file"
    _is_reusable = True
    _wrong_seconds = math.inf  # a wrong password stays cached until a users file changes

    def __init__(self, path: str | PathLike[str], *more: str | PathLike[str]) -> None:
        super().__init__()
        for file in (path, *more):
            check_path("path", file)
        self._hash_seconds = 0.1
        self._is_hashing_decoy = False
        self._hasher = _users.hasher()
        self._paths = list(dict.fromkeys(map(Path, (path, *more))))
        self._watched_files = [Watched(file, _users.read) for file in self._paths]
        self._merge()

    async def check(self) -> None:
        """Do nothing: the constructor has read and validated the files."""

    def has_user(self, name: str) -> bool:
        """Whether a file lists a name."""
        return name in self._current()

    _is_known = has_user

    def version(self, name: str) -> str:
        """Return a value that changes with a user's password and reveals nothing about it."""
        hashes = self._current().get(name)
        return _digest(hashes[-1]) if hashes else ""

    _newest = version

    def _has_version(self, name: str, version: str) -> bool:
        """Whether a user still has the password that ``version`` identifies."""
        return version in map(_digest, self._current().get(name, ()))

    def _current(self) -> dict[str, tuple[str, ...]]:
        for number, file in enumerate(self._watched_files):
            file.look()
            if file.content is not self._contents[number]:
                self._merge()
        return self._hashes

    def _merge(self) -> None:
        self._wrong = Remembered()
        self._contents = [file.content for file in self._watched_files]
        self._hashes: dict[str, tuple[str, ...]] = {}
        for path, content in zip(self._paths, self._contents, strict=True):
            for name, hashes in content.items():
                if earlier := self._hashes.get(name, ()):
                    _logger.warning("%s: %r is in another file, too; both count", path, name)
                self._hashes[name] = earlier + hashes

    def _revocation(self, name: str, version: str, /) -> Callable[[], bool]:
        return lambda: not self._has_version(name, version)

    async def _find_queued(self, shown: Shown, name: str, password: str) -> Found | None:
        """Check a password. Unknown names take as long as known ones, so timing hides them.

        Only one unknown name at a time is hashed and the others sleep, so that a flood of them
        cannot fill the queue of checks.
        """
        if self.has_user(name):
            return await super()._find_queued(shown, name, password)
        if self._is_hashing_decoy:
            # `find` shields its hash, so a sleep that ended early would reveal an unknown name.
            with trio.CancelScope(shield=True):
                await trio.sleep(self._hash_seconds)
            return None
        self._is_hashing_decoy = True
        try:
            return await super()._find_queued(shown, name, password)
        finally:
            self._is_hashing_decoy = False

    async def find(self, name: str, password: str) -> tuple[str, float] | None:
        """Return the name if the password is right. The result is valid until the file changes."""
        # An unknown name is checked as well, so that it takes as long as a known one.
        hashes = self._hashes.get(name)
        decoy = next(iter(self._hashes.values()), (_DECOY_HASH,))
        await trio.lowlevel.checkpoint_if_cancelled()
        for hashed in reversed(hashes or decoy[-1:]):
            start = trio.current_time()
            # A check that has begun must end. A cancelled one does not count as a guess, so
            # cancelling between a user's two hashes would test the first without a limit.
            with trio.CancelScope(shield=True):
                is_right = await _threads.run(self._is_right, hashed, password)
            self._hash_seconds = trio.current_time() - start
            if is_right and hashes:
                found = _Match((name, math.inf))
                found.version = _digest(hashed)
                return found
        return None

    def _is_right(self, hashed: str, password: str) -> bool:
        from argon2.exceptions import VerificationError

        try:
            return self._hasher.verify(hashed, password)
        except VerificationError as error:
            if str(error) not in _SHORTAGES:
                return False
            # The password must not count, and be cached, as a wrong one.
            _logger.warning("a password cannot be checked: %s. Raise this process's limits", error)
            raise error_reply(
                Status.UNAVAILABLE, "passwords cannot be checked now: call again later"
            ) from None


_SHORTAGES: Final = ("Memory allocation error", "Threading failure")
"""Argon2's errors for a lack of memory or threads. Its binding reports only their text."""

_DECOY_HASH: Final = (
    "$argon2id$v=19$m=65536,t=3,p=4$AAAAAAAAAAAAAAAAAAAAAA"
    "$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"
)
"""A hash with the default cost that matches no password. If there are no users, unknown names are
checked against it, so that they take the usual time.
"""


@lru_cache(4_096)
def _digest(hashed: str) -> str:
    """Return a short id of a password hash. The hash's salt keeps it from revealing anything."""
    return hashlib.sha256(hashed.encode()).hexdigest()[:32]


def _read(credentials: bytes) -> tuple[str, str]:
    try:
        name, colon, password = base64.b64decode(credentials, validate=True).decode().partition(":")
    except ValueError:
        colon = ""
    if not colon:
        raise refused("the authorization header is no HTTP Basic: send base64 of NAME:PASSWORD")
    return name, password
