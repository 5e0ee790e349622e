"""Signs access tokens (RFC 9068) for the names in a users file, and verifies them."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from os import PathLike
from pathlib import Path
from typing import Any, Final

import trio

from ztransport._base.checks import check_given, edge_extra
from ztransport._errors import ConfigurationError, Rejected
from ztransport._formats.files import check_path
from ztransport.config import check_seconds
from ztransport.edge._calls import Caller
from ztransport.edge._watched import Watched
from ztransport.edge.authentication import Proven, Remembered, Shown, refused
from ztransport.edge.passwords import Passwords
from ztransport.edge.token_endpoint import keys
from ztransport.edge.tokens import EXPIRED, LEEWAY_SECONDS, WRONG_SIGNATURE, parse, signer

with edge_extra("joserfc"):
    from joserfc import jws, jwt
    from joserfc.jwk import ECKey

AUDIENCE: Final = "zeebe-api"

LIFETIME_SECONDS: Final = 600.0

_SECRET_VERSION: Final = "secret_version"  # noqa: S105 the name of a claim

_REGISTRY: Final = jws.JWSRegistry(algorithms=[keys.ALGORITHM])


class Issuer:
    """Issues tokens, and is the authenticator that accepts them.

    ``key_file`` is created if it is missing, and reloaded when it changes; edges that share it
    accept each other's tokens. A token ends ``lifetime`` and ``leeway`` seconds after it was
    issued, and at once when its client is removed or loses the secret for which it was issued.

    Raises `ConfigurationError`.
    """

    accepts = "access tokens of this edge's token endpoint"
    source = "file"
    _is_reusable = True

    def __init__(
        self,
        clients: Passwords,
        key_file: str | PathLike[str],
        *,
        audience: str = AUDIENCE,
        lifetime: float = LIFETIME_SECONDS,
        leeway: float = LEEWAY_SECONDS,
        clock: Callable[[], float] = time.time,
    ) -> None:
        check_path("key_file", key_file)
        check_given("audience", audience)
        for name, value, least in ("lifetime", lifetime, 1), ("leeway", leeway, 0):
            if not least <= check_seconds(name, value) <= keys.LIFETIME_SECONDS_MAX:
                limits = f"{least} to {keys.LIFETIME_SECONDS_MAX} seconds"
                raise ConfigurationError(f"the {name} of tokens must be {limits}, not {value:g}")
        self.clients, self.lifetime = clients, int(lifetime)
        self._audience, self._leeway, self._clock = audience, leeway, clock
        try:
            keys.create(Path(key_file))
        except OSError as error:
            remedy = (
                "make it with `ztransport tokens create`, or give --token-keys a writable folder"
            )
            raise ConfigurationError(f"{key_file}: {error.strerror}; {remedy}") from None
        self._file = Watched(Path(key_file), keys.read)
        self._watched_files = [self._file, *clients._watched_files]
        self._remembered: Remembered[Proven] = Remembered()

    def jwks(self) -> dict[str, object]:
        """Return the public keys."""
        return {"keys": [keys.public(key) for key in keys.accepted(self._keys(), self._clock())]}

    def issue(self, name: str, issuer: str, *, version: str = "") -> tuple[str, dict[str, Any]]:
        """Return a token for a client that has authenticated, and its claims.

        It is tied to the secret with this ``version``; by default to the client's newest.
        """
        now = self._clock()
        key = keys.signing(self._keys(), now)
        claims = {
            "iss": issuer,
            "aud": self._audience,
            "sub": name,
            "client_id": name,
            "iat": int(now),
            "exp": int(now) + self.lifetime,
            "jti": secrets.token_urlsafe(16),
            _SECRET_VERSION: version or self.clients.version(name),
        }
        header = {"alg": keys.ALGORITHM, "typ": "at+jwt", "kid": key.kid}
        return jwt.encode(header, claims, key), claims

    async def check(self) -> None:
        """Do nothing: the constructor has read and validated the files."""

    async def authenticate(self, shown: Shown) -> Proven | None:
        """Return the client of a bearer token; `None` if no key of this edge has signed it."""
        header = shown.authorization
        if header[:7].lower() != b"bearer ":
            return None
        if (proven := self._remembered.get(header)) is None:
            if (proven := self._verify(header[7:].strip())) is None:
                return None
            self._remembered.put(header, proven, proven.until)
        if proven.is_revoked():
            raise refused("the token was revoked: get a new one")
        return proven

    def _keys(self) -> list[keys.SigningKey]:
        self._file.look()
        return self._file.content

    def _key(self, name: object) -> ECKey | None:
        found = keys.accepted(self._keys(), self._clock())
        return next((signing.key for signing in found if signing.key.kid == name), None)

    def _verify(self, text: bytes) -> Proven | None:
        try:
            signed, header, claims = parse(text, _REGISTRY)
        except Rejected:
            return None
        if (key := self._key(header.get("kid"))) is None:
            return None
        if signer(signed, [key], _REGISTRY) is None:
            raise refused(WRONG_SIGNATURE)
        # `iss` is not checked: edges that share the key may have different URLs.
        if claims["aud"] != self._audience:
            raise refused(f"the token is not for this edge, whose audience is {self._audience!r}")
        if (remaining := claims["exp"] + self._leeway - self._clock()) <= 0:
            raise refused(EXPIRED)
        name = claims["client_id"]
        caller = Caller(name, "client", "token", "file", name, name)
        is_revoked = self._revocation(name, claims[_SECRET_VERSION], key.kid)
        return Proven(caller, trio.current_time() + remaining, is_revoked=is_revoked)

    def _revocation(self, name: str, version: str, key_name: object) -> Callable[[], bool]:
        checked: object = None

        def is_revoked() -> bool:
            nonlocal checked
            if (current := self._keys()) is not checked:
                if self._key(key_name) is None:
                    return True
                checked = current
            return not self.clients._has_version(name, version)

        return is_revoked
