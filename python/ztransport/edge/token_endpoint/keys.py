"""The file of a token endpoint's private keys: a JWK set in which each key has a start time."""

from __future__ import annotations

import json
import logging
import math
import stat
import time
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from joserfc.errors import JoseError
from joserfc.jwk import ECKey

from ztransport._errors import ConfigurationError
from ztransport._formats.files import read_text
from ztransport._formats.updates import (
    check_owner_writes,
    is_shared_with_own_group,
    locked,
    replace,
    warn_if_readable,
)

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

ALGORITHM: Final = "ES256"

LIFETIME_SECONDS_MAX: Final = 3_600
"""The maximum lifetime that can be configured for issued tokens."""

RETIRED_SECONDS: Final = 2 * LIFETIME_SECONDS_MAX
"""How long tokens signed with an old key are still accepted after the next key has begun to sign.
"""

_START: Final = "nbf"

_logger = logging.getLogger("ztransport.edge")


class SigningKey(NamedTuple):
    """A private key, and the time from which it signs tokens, in seconds since 1970."""

    key: ECKey
    start: float


def signing(keys: Sequence[SigningKey], now: float) -> ECKey:
    """Return the key that signs now."""
    return next((one for one in reversed(keys) if one.start <= now), keys[0]).key


def accepted(keys: Sequence[SigningKey], now: float) -> list[SigningKey]:
    """Return the keys that sign, will sign, or may have signed a token that is still valid."""
    return [old for old, new in pairwise(keys) if now < new.start + RETIRED_SECONDS] + [keys[-1]]


def read(path: Path) -> list[SigningKey]:
    """Return the keys, oldest first. Raises `ConfigurationError`."""
    remedy = "it should hold token keys; make it with `ztransport tokens create`"
    text = read_text(path, remedy)
    _check_mode(path)
    try:
        listed = json.loads(text)["keys"]
        keys = [SigningKey(ECKey.import_key(one), float(one[_START])) for one in listed]
    except (JoseError, ValueError, TypeError, LookupError, RecursionError, OverflowError):
        keys = []
    if not keys or not all(map(_can_sign, keys)):
        raise ConfigurationError(f"{path}: has no usable private keys; {remedy}")
    return sorted(keys, key=lambda one: one.start)


def _check_mode(path: Path) -> None:
    # Only warn if the file is writable by this process's own group: Kubernetes makes the files of a
    # writable volume 0660 for the pod's fsGroup.
    if path.stat().st_mode & stat.S_IWGRP and is_shared_with_own_group(path):
        _logger.warning("%s can be changed by its group, which can then issue any token", path)
    else:
        check_owner_writes(path)
    warn_if_readable(path, "issue tokens")


def _can_sign(one: SigningKey) -> bool:
    is_fit = one.key.is_private and one.key.curve_name == "P-256"
    return is_fit and bool(one.key.kid) and math.isfinite(one.start)


def create(path: Path) -> None:
    """Create the key file with one key unless it exists.

    A lock ensures that edges which start at the same time end up with the same key.
    """
    if not path.exists():
        with locked(path) as real:
            if not real.exists():
                _write(real, [_new(time.time())])


def rotate(path: Path, delay: float, *, revoke: bool) -> str:
    """Add a key that starts signing tokens after ``delay`` seconds, and return its id.

    With ``revoke`` it replaces all other keys, and so signs at once.
    """
    with locked(path) as real:
        now = time.time()
        kept, new = accepted(read(real), now), _new(now if revoke else now + delay)
        _write(real, [new] if revoke else [*kept, new])
    return str(new.key.kid)


def _new(start: float) -> SigningKey:
    key = ECKey.generate_key("P-256", {"alg": ALGORITHM, "use": "sig"}, auto_kid=True)
    return SigningKey(key, start)


def _write(path: Path, keys: Sequence[SigningKey]) -> None:
    listed = [{**one.key.as_dict(private=True), _START: one.start} for one in keys]
    replace(path, json.dumps({"keys": listed}, indent=2) + "\n")


def public(one: SigningKey) -> dict[str, object]:
    """Return the public part of a signing key, as a JSON Web Key."""
    return {name: value for name, value in one.key.as_dict(private=False).items() if name != _START}
