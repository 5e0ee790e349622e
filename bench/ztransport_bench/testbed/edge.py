"""Sets up ztransport's edge for the benchmark: a token, an access rule and a signed audit log."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass, field
from pathlib import Path

from ztransport_bench.host.processes import python_command

__all__ = ["Credentials", "command", "issued", "write"]

ISSUER = "https://localhost"
AUDIENCE = "bench"
CALLER = "generator"
TOKEN_S = 30 * 24 * 3_600
"""The token's lifetime, longer than any run. The signing key is discarded after this one token."""
RULES = f'[[allow]]\ncallers = "{CALLER}"\ncalls = "*/*"\n'


@dataclass(frozen=True, slots=True)
class Credentials:
    """The load generator's authorization header, and the edge's public keys to verify it."""

    authorization: str = field(repr=False)
    keys: str


def issued() -> Credentials:
    """Sign an access token as an identity provider would."""
    from joserfc import jwt
    from joserfc.jwk import ECKey

    key = ECKey.generate_key("P-256", {"kid": "bench"})
    now = int(time.time())
    claims = {"iss": ISSUER, "aud": AUDIENCE, "client_id": CALLER, "exp": now + TOKEN_S}
    token = jwt.encode({"alg": "ES256", "typ": "at+jwt", "kid": "bench"}, claims, key)
    return Credentials(f"Bearer {token}", json.dumps({"keys": [key.as_dict(private=False)]}))


def write(folder: Path, credentials: Credentials, upstream_authorization: str | None) -> None:
    """Write an edge's audit key, rules, JWKS and any upstream token. Raises OSError."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from ztransport.edge.audit._signed_log import SigningKey

    SigningKey("edge", Ed25519PrivateKey.generate()).write(folder / "audit.key")
    (folder / "access.toml").write_text(RULES)
    (folder / "keys.json").write_text(credentials.keys)
    if upstream_authorization:
        (folder / "authorization").touch(mode=0o600)
        (folder / "authorization").write_text(upstream_authorization)


def command(folder: Path, upstream: str) -> list[str]:
    """Return the command for an edge with the files in `folder`, without --listen and TLS flags."""
    words = python_command("ztransport", "edge", "--end-with-stdin")
    words += ["--drain-timeout", "0", "--upstream", upstream]
    upstream_token_file = folder / "authorization"
    if upstream_token_file.exists():
        words += ["--upstream-authorization", f"file:{upstream_token_file}"]
    words += ["--issuer", ISSUER, "--audience", AUDIENCE, "--jwks-url", f"file:{folder}/keys.json"]
    words += ["--access", f"{folder}/access.toml"]
    words += ["--audit", f"{folder}/audit", "--audit-key", f"{folder}/audit.key"]
    return words
