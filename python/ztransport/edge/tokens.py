"""Access tokens that an identity provider has signed (RFC 9068), also bound ones (RFC 8705)."""

from __future__ import annotations

import json
import math
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio
from joserfc import jws
from joserfc.errors import ClaimError, ExpiredTokenError, JoseError
from joserfc.jwt import JWTClaimsRegistry

from ztransport._checks import as_names, check_given
from ztransport._errors import ConfigurationError, Rejected
from ztransport.config import check_seconds
from ztransport.edge.authentication import Proven, Remembered, refused
from ztransport.edge.calls import Caller
from ztransport.edge.provider import KEYS_SECONDS, RETRY_SECONDS, Provider
from ztransport.grpc import Status

if TYPE_CHECKING:
    from collections.abc import Callable
    from os import PathLike

    from ztransport.edge.authentication import Shown
    from ztransport.edge.calls import CallerKind

ALGORITHMS: Final = ("ES256", "RS256", "PS256")
"""Signatures that are accepted unless told otherwise."""

LEEWAY_SECONDS: Final = 30.0
"""How far clocks may differ unless told otherwise."""

_MALFORMED: Final = (JoseError, ValueError, TypeError, LookupError, AttributeError, RecursionError)
"""What joserfc raises for a token whose fields have the wrong types."""


class _Token(NamedTuple):
    proven: Proven
    thumbprint: str
    """Of the certificate that the token is bound to; empty if it is bound to none."""


class Tokens:
    """Knows callers by access tokens of one identity provider.

    A token is verified once and then remembered. Keys are fetched every five minutes, so a key that
    the provider withdraws ends its tokens and their open streams within six, as long as the
    provider answers. While it does not, known keys stay good.
    """

    def __init__(
        self,
        issuer: str,
        audience: str,
        *,
        algorithms: tuple[str, ...] = ALGORITHMS,
        types: tuple[str, ...] = ("at+jwt",),
        names: tuple[str, ...] = ("client_id", "azp", "sub"),
        jwks_url: str | None = None,
        trust: str | PathLike[str] | None = None,
        leeway: float = LEEWAY_SECONDS,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Describe the tokens.

        ``issuer`` and ``audience`` are what the claims ``iss`` and ``aud`` must say.
        ``types`` are accepted values of the header ``typ``; Keycloak writes ``JWT`` there unless
        told otherwise, and needs ``("at+jwt", "jwt")``. The first of the claims ``names`` that a
        token has names the caller; for people, put ``preferred_username`` or ``sub`` first.
        Without ``jwks_url`` the provider's metadata tell where its keys are. ``trust`` is a file
        of certificates that vouch for the provider; without it the machine's authorities do.
        ``leeway`` is in seconds, and ``clock`` returns seconds since 1970.

        Raises `ConfigurationError` for what can never be safe, such as a shared secret.
        """
        check_given("audience", audience)
        algorithms = as_names("algorithms", algorithms)
        types, names = as_names("types", types), as_names("names", names)
        if not (algorithms and types and names and all(names)):
            raise ConfigurationError("algorithms, types and names each need at least one item")
        if not 0 <= check_seconds("leeway", leeway) < math.inf:
            raise ConfigurationError("leeway is a finite number of seconds, 0 or more")
        if unsafe := set(algorithms) - _SIGNATURES.keys():
            offered = ", ".join(sorted(_SIGNATURES))
            raise ConfigurationError(f"algorithms: no {', '.join(unsafe)}; choose from {offered}")
        self.accepts = f"access tokens of {issuer}"
        self._issuer, self._audience, self._names = issuer, audience, names
        self._types = {kind.lower() for kind in types}
        self._leeway, self._clock = leeway, clock
        self._registry = jws.JWSRegistry(algorithms=algorithms, strict_check_header=False)
        self._claims = JWTClaimsRegistry(
            now=lambda: int(clock()),
            leeway=int(leeway),
            aud={"essential": True, "value": audience},
            exp={"essential": True},
        )
        self._provider = Provider(issuer, jwks_url, trust, leeway=leeway, clock=clock)
        self._remembered: Remembered[_Token] = Remembered()

    async def check(self) -> None:
        """Fetch the provider's keys.

        Raises `ConfigurationError` if the provider answers but cannot be used. If it is away, or
        the clocks differ, a warning says so and the edge starts.
        """
        await self._provider.check()

    async def authenticate(self, shown: Shown) -> Proven | None:
        """Return the caller that a token names; None if it is another issuer's."""
        authorization = shown.authorization
        if authorization[:7].lower() != b"bearer ":
            return None
        if (token := self._remembered.get(authorization)) is None or token.proven.is_revoked():
            token = await self._verify(authorization[7:].strip())
            if token is None:
                return None
            until = min(token.proven.until, token.proven.renew_at)
            self._remembered.put(authorization, token, until)
        if token.thumbprint and (
            shown.certificate is None or shown.certificate.thumbprint != token.thumbprint
        ):
            raise refused(
                "the token is bound to a certificate: connect with the one that it was issued for"
            )
        return token.proven

    async def _verify(self, text: bytes) -> _Token | None:
        signed, header, claims = _parse(text)
        if claims.get("iss") != self._issuer:
            return None
        self._check(header, claims)
        age = self._clock() - claims.get("iat", self._clock())
        key = await self._provider.key(str(header.get("kid", "")), age)
        try:
            is_signed = jws.validate_compact(signed, key, registry=self._registry)
        except _MALFORMED:
            is_signed = False
        if not is_signed:
            raise refused("the token's signature is wrong: get a new token")
        now, left = trio.current_time(), claims["exp"] + self._leeway - self._clock()
        fresh = min(KEYS_SECONDS, max(self._provider.due_at - now, RETRY_SECONDS))
        is_revoked = partial(self._provider.has_withdrawn, key.thumbprint())
        proven = Proven(self._caller(claims), now + left, now + fresh, is_revoked)
        return _Token(proven, _bound(claims))

    def _check(self, header: dict[str, Any], claims: dict[str, Any]) -> None:
        """Refuse a token that is not for this edge, not for now, or not signed safely."""
        kind = str(header.get("typ", "")).lower().removeprefix("application/")
        if kind not in self._types:
            raise refused(f"the token's typ is {kind[:40]!r}: use an access token (typ at+jwt)")
        if header.get("alg") not in (self._registry.allowed or ()):
            allowed = ", ".join(self._registry.allowed or ())
            raise refused(f"the token is signed in a way not accepted here: use {allowed}")
        try:
            self._claims.validate(claims)
        except ExpiredTokenError:
            raise refused("the token has expired: get a new one") from None
        except ClaimError as error:
            if error.claim in {"iat", "nbf"}:
                # Waiting helps: after UNAUTHENTICATED some clients never come again.
                raise Rejected(
                    Status.UNAVAILABLE,
                    "the token is not valid yet: call again later, and compare the edge's clock "
                    f"with that of {self._issuer}",
                ) from None
            raise refused(
                f"the token is not for this edge ({error.description}): "
                f"request one with the audience {self._audience!r}"
            ) from None

    def _caller(self, claims: dict[str, Any]) -> Caller:
        for name in self._names:
            # JSON may hold what breaks the lines of a log, or is no text at all.
            if isinstance(value := claims.get(name), str) and value and value.isprintable():
                kind: CallerKind = "client" if name in {"client_id", "azp"} else "user"
                client = str(claims.get("client_id") or claims.get("azp") or "")
                return Caller(value, kind, "token", "token", str(claims.get("sub") or ""), client)
        raise refused(f"the token names nobody: it has none of the claims {', '.join(self._names)}")


_SIGNATURES: Final = {
    name: algorithm
    for name, algorithm in jws.JWSRegistry.algorithms.items()
    if algorithm.key_type != "oct"
}
"""What can be verified with a public key alone."""


def _parse(text: bytes) -> tuple[jws.CompactSignature, dict[str, Any], dict[str, Any]]:
    """Read a token whose signature nobody has verified yet."""
    with suppress(*_MALFORMED):
        signed = jws.extract_compact(text)
        header: object = signed.protected
        # As floats, numbers of any length are safe to compute with.
        claims = json.loads(signed.payload, parse_int=float)
        if isinstance(header, dict) and isinstance(claims, dict):
            return signed, header, claims
    raise refused("the bearer token is no signed JWT: get one from the identity provider")


def _bound(claims: dict[str, Any]) -> str:
    """Return the thumbprint of the certificate that a token is bound to."""
    if (binding := claims.get("cnf")) is None:
        return ""
    thumbprint = binding.get("x5t#S256") if isinstance(binding, dict) else None
    if not isinstance(thumbprint, str) or not thumbprint:
        raise refused("the token is bound to a key that is no certificate: request another kind")
    return thumbprint
