"""The file of a token endpoint's private keys: a JWK set in which each key has a start time."""

from __future__ import annotations

import json
import logging
import math
import stat
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from ztransport._base.checks import edge_extra
from ztransport._errors import ConfigurationError
from ztransport._formats.files import parse_json, read_bytes
from ztransport._formats.updates import (
    check_owner_writes,
    is_shared_with_own_group,
    locked,
    replace,
    warn_if_readable,
)

with edge_extra("joserfc"):
    from joserfc.errors import JoseError
    from joserfc.jwk import ECKey

ALGORITHM: Final = "ES256"

LIFETIME_SECONDS_MAX: Final = 3_600
"""The maximum lifetime that can be configured for issued tokens."""

RETIRED_SECONDS: Final = 2 * LIFETIME_SECONDS_MAX
"""How long tokens signed with an old key are still accepted after the next key has begun to sign.
"""

_START: Final = "nbf"
_MEMBERS: Final = ("kty", "crv", "x", "y", "d", "kid", _START)

_logger = logging.getLogger("ztransport.edge")


class SigningKey(NamedTuple):
    """A private key, and the time from which it signs tokens, in seconds since 1970."""

    key: ECKey
    start: float


def signing(keys: Sequence[SigningKey], now: float) -> ECKey:
    """Return the key that signs now."""
    return next((key for key in reversed(keys) if key.start <= now), keys[0]).key


def accepted(keys: Sequence[SigningKey], now: float) -> list[SigningKey]:
    """Return the keys that sign, will sign, or may have signed a token that is still valid."""
    return [old for old, new in pairwise(keys) if now < new.start + RETIRED_SECONDS] + [keys[-1]]


def read(path: Path) -> list[SigningKey]:
    """Return the keys, oldest first. Raises `ConfigurationError`."""
    remedy = "it should hold token keys; make it with `ztransport tokens create`"
    listed = parse_json(path, read_bytes(path, remedy), remedy).get("keys")
    if not isinstance(listed, list) or not listed:
        raise ConfigurationError(f'{path}: has no list "keys" with a key in it; {remedy}')
    keys = [_key(f"{path}, key {number}", entry, remedy) for number, entry in enumerate(listed, 1)]
    _check_mode(path)
    return sorted(keys, key=lambda signing: signing.start)


def _check_mode(path: Path) -> None:
    # Only warn if the file is writable by this process's own group: Kubernetes makes the files of a
    # writable volume 0660 for the pod's fsGroup.
    if path.stat().st_mode & stat.S_IWGRP and is_shared_with_own_group(path):
        _logger.warning("%s can be changed by its group, which can then issue any token", path)
    else:
        check_owner_writes(path)
    warn_if_readable(path, "issue tokens")


def _key(place: str, jwk: Any, remedy: str) -> SigningKey:
    try:
        if missing := [name for name in _MEMBERS if jwk.get(name) in (None, "")]:
            cause = f"lacks {', '.join(missing)}"
        elif not math.isfinite(start := _number(jwk[_START])):
            cause = f"its {_START} is not a number of seconds since 1970"
        elif (jwk["kty"], jwk["crv"]) != ("EC", "P-256"):
            cause = "its kty and crv are not EC and P-256"
        else:
            return SigningKey(ECKey.import_key(jwk), start)
    except AttributeError:
        cause = "is not an object in { }"
    except (JoseError, ValueError, TypeError, LookupError, OverflowError) as error:
        cause = f"is not a valid private key ({error})"
    raise ConfigurationError(f"{place}: {cause}; {remedy}")


def _number(value: Any) -> float:
    try:
        return float(value)
    except (ValueError, TypeError, OverflowError):
        return math.nan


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
    listed = [{**signing.key.as_dict(private=True), _START: signing.start} for signing in keys]
    replace(path, json.dumps({"keys": listed}, indent=2) + "\n")


def public(signing: SigningKey) -> dict[str, object]:
    """Return the public part of a signing key, as a JSON Web Key."""
    return {
        name: value for name, value in signing.key.as_dict(private=False).items() if name != _START
    }
