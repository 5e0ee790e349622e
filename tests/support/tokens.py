"""Token settings and forged tokens for the edge's tests."""

from __future__ import annotations

import base64
import time

from joserfc import jwt
from joserfc.jwk import ECKey

from tests.support.edge_identities import (
    AUDIENCE,
    IdentityProvider,
)
from ztransport.edge.tokens import Tokens


def tokens(idp: IdentityProvider, **choices: object) -> Tokens:
    return Tokens(idp.issuer, AUDIENCE, trust=idp.trust, **choices)  # type: ignore[arg-type]


def encoded(part: bytes) -> str:
    return base64.urlsafe_b64encode(part).decode().rstrip("=")


def forged(idp: IdentityProvider, key: ECKey, **claims: object) -> str:
    """Return a bearer token with valid claims, signed by ``key`` instead of the provider."""
    now = int(time.time())
    body = {"iss": idp.issuer, "aud": AUDIENCE, "client_id": "worker", "iat": now, "exp": now + 60}
    header = {"alg": "ES256", "kid": str(key.kid), "typ": "at+jwt"}
    return "Bearer " + jwt.encode(header, body | claims, key)
