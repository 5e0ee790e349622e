"""Two identity providers whose keys are in a file, and their tokens."""

import json
import time

import pytest
from joserfc import jwt
from joserfc.jwk import ECKey

KEY = ECKey.generate_key("P-256", {"kid": "1"})
JWK = KEY.as_dict(private=False)
OWN, PARTNER = "https://own.example", "https://partner.example"


@pytest.fixture
def jwks(tmp_path):
    (tmp_path / "jwks").write_text(json.dumps({"keys": [JWK]}))
    return f"file:{tmp_path / 'jwks'}"


def bearer(issuer, audience="a", kind="at+jwt", **more):
    claims = {"iss": issuer, "aud": audience, "client_id": "deployer", "exp": time.time() + 600}
    return "Bearer " + jwt.encode({"alg": "ES256", "typ": kind, "kid": "1"}, claims | more, KEY)
