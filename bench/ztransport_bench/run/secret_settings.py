"""Tells whether a run has the secrets of the unfinished one that it would resume.

Windows of two queries, tokens or commands must not end up in one record. So an unfinished record
has a salted, slow hash of them. A finished one has none, because users share it.
"""

from __future__ import annotations

import hashlib
import secrets
from dataclasses import dataclass, field

from ztransport_bench.plan.workloads import Profile

KEY = "secrets_scrypt"
"""The manifest's key. A planned manifest has `SecretSettings` there, which JSON cannot store."""
SALT_BYTES = 16


@dataclass(frozen=True, slots=True)
class SecretSettings:
    """The settings that may hold a secret, and that no record therefore has."""

    content: bytes = field(repr=False)

    def hashed(self) -> str:
        """Return a new salt and the hash under it."""
        salt = secrets.token_hex(SALT_BYTES)
        return f"{salt}:{self._hash(salt)}"

    def matches(self, stored: str) -> bool:
        """Whether `hashed` has returned this for the same settings."""
        salt, _, digest = stored.partition(":")
        return digest == self._hash(salt)

    def _hash(self, salt: str) -> str:
        return hashlib.scrypt(self.content, salt=salt.encode(), n=1 << 14, r=8, p=1).hex()


def of(profile: Profile) -> SecretSettings | None:
    """Collect a run's query, metadata and commands; None if it has none."""
    work = profile.custom
    if work is None or not (work.secrets or work.commands):
        return None
    commands = [handler.commands for handler in profile.handlers]
    return SecretSettings(ascii((work.method, sorted(work.metadata), commands)).encode())
