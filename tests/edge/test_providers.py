"""The guide's settings for each identity provider, with tokens shaped like that provider's."""

import json
import re
import shlex
import socket
import time
import tomllib
from pathlib import Path

import pytest
from joserfc import jws
from joserfc.jwk import ECKey, RSAKey

import ztransport as zt
from ztransport.cli._edge_callers import CALLERS, authentication_of
from ztransport.cli._settings import Settings
from ztransport.edge import Access, directory, tokens
from ztransport.edge.authentication import Shown, _provider
from ztransport.edge.token_endpoint import issuer
from ztransport.edge.tokens import Tokens
from ztransport.grpc import Status

PAGE = Path(__file__).parents[2] / "docs/guide/edge-providers.md"
KEY = RSAKey.generate_key(2048, {"kid": "one"})
ISSUER = "https://id.example"

# For each identity provider: the token's `typ` header, the claims of an access token, the claims
# that differ in an ID token, and the caller that the edge must derive.
SHAPES = {
    "Keycloak": (
        "JWT",
        {"typ": "Bearer", "aud": "account", "azp": "pay", "realm_access": {"roles": ["ops"]}},
        {"typ": "ID", "aud": ["pay", "account"]},
        {"name": "pay", "roles": {"ops"}},
    ),
    "Entra ID": (
        "JWT",
        {"aud": "API_CLIENT_ID", "azp": "5e7a", "sub": "9c1b", "roles": ["ops"]},
        {"aud": "5e7a"},
        {"name": "5e7a", "roles": {"ops"}},
    ),
    "Auth0": (
        "JWT",
        {"aud": "https://zeebe.example", "azp": "Kx1", "permissions": ["ops"], "scope": "a b"},
        {"aud": "Kx1"},
        {"name": "Kx1", "roles": {"ops"}, "scopes": {"a", "b"}},
    ),
    "Okta": (
        None,
        {"aud": "api://zeebe", "cid": "0oa1", "sub": "0oa1", "scp": ["jobs"]},
        {"aud": "0oa1"},
        {"name": "0oa1", "kind": "client", "scopes": {"jobs"}},
    ),
    "Cognito": (
        None,
        {"token_use": "access", "client_id": "7a", "scope": "x zeebe/use", "cognito:groups": ["g"]},
        {"token_use": "id", "aud": "7a"},
        {"name": "7a", "groups": {"g"}},
    ),
    "Kubernetes": (
        None,
        {
            "aud": ["zeebe-api"],
            "sub": "system:serviceaccount:shop:pay",
            "kubernetes.io": {"namespace": "shop"},
        },
        {"aud": ["https://kubernetes.default.svc"]},
        {"name": "system:serviceaccount:shop:pay", "groups": {"shop"}},
    ),
}


@pytest.fixture
def jwks(tmp_path):
    return publish(tmp_path / "jwks.json", KEY)


def publish(path, *keys):
    path.write_text(json.dumps({"keys": [key.as_dict(private=False) for key in keys]}))
    return f"file:{path}"


def bearer(claims, kind="at+jwt", key=KEY, **header):
    header = {"alg": "RS256", "kid": "one", **header} | ({"typ": kind} if kind else {})
    claims = {"iss": ISSUER, "exp": int(time.time()) + 60} | claims
    registry = jws.JWSRegistry(algorithms=[header["alg"]], strict_check_header=False)
    token = jws.serialize_compact(header, json.dumps(claims), key, registry=registry)
    return Shown(f"Bearer {token}".encode(), None)


def recipe(name):
    """Parse the options that the guide lists for provider ``name``, as the command line would."""
    block = re.search(
        rf"^## {name}\n.*?^```text\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL
    )
    table, options = {one.flag: one for one in CALLERS}, {}
    for line in block[1].splitlines():
        flag, *values = shlex.split(line)
        setting = table[flag]
        if setting.many:
            options.setdefault(setting.name, []).extend(values)
        else:
            options[setting.name] = values[0] if values else True
    return options


@pytest.mark.parametrize("name", SHAPES)
async def test_the_documented_settings_of_each_provider_accept_access_tokens_and_refuse_id_tokens(
    name, jwks
):
    kind, claims, of_id_token, expected = SHAPES[name]
    settings = Settings(CALLERS, recipe(name) | {"jwks_url": jwks})
    authentication, _ = authentication_of(settings)
    await authentication.check()
    claims = claims | {"iss": settings["issuer"]}
    caller = (await authentication._prove(bearer(claims, kind))).caller
    assert {field: getattr(caller, field) for field in expected} == expected
    with pytest.raises(zt.Rejected) as raised:
        await authentication._prove(bearer(claims | of_id_token, kind))
    assert raised.value.code == Status.UNAUTHENTICATED


@pytest.mark.parametrize("kind", ["groups", "roles", "scopes"])
@pytest.mark.parametrize("value", [{"secret": {"42": "shop"}}, [{"value": "secret"}], [["secret"]]])
async def test_a_claim_that_rules_cannot_match_grants_nothing_and_is_logged_once(
    kind, value, jwks, caplog
):
    verifier = Tokens(ISSUER, "zeebe", jwks_url=jwks, **{kind: ["urn:rights"]})
    usual = {"aud": "zeebe", "sub": "ada"}
    for usable in {}, {"urn:rights": None}, {"urn:rights": []}, {"urn:rights": ["a", 1, True]}:
        await verifier.authenticate(bearer(usual | usable))
    forged = bearer(usual | {"urn:rights": value})
    with pytest.raises(zt.Rejected):
        await verifier.authenticate(Shown(forged.authorization[:-8] + b"A" * 8, None))
    assert "urn:rights" not in caplog.text
    for name in "ada", "grace":
        proven = await verifier.authenticate(bearer(usual | {"sub": name, "urn:rights": value}))
        assert not getattr(proven.caller, kind)
    assert caplog.text.count("urn:rights") == 1
    assert f"--{kind}-claim" in caplog.text
    assert "secret" not in caplog.text


def test_authentication_options_have_the_same_defaults_on_the_command_line_and_in_python():
    expected = {
        "token_type": tokens.TYPES,
        "token_algorithm": tokens.ALGORITHMS,
        "name_claim": tokens.NAMES,
        "groups_claim": tokens.GROUPS,
        "roles_claim": tokens.ROLES,
        "scopes_claim": tokens.SCOPES,
        "leeway": tokens.LEEWAY_SECONDS,
        "user_filter": directory.USER_FILTER,
        "group_filter": directory.GROUP_FILTER,
        "token_lifetime": issuer.LIFETIME_SECONDS,
        "token_audience": issuer.AUDIENCE,
    }
    assert {one.name: one.default for one in CALLERS if one.name in expected} == expected


@pytest.mark.parametrize(
    ("audience", "choices"),
    [
        (None, {"required_claims": {"token_use": "access"}}),
        (None, {"without_audience": True}),
        ("a", {"without_audience": True, "required_claims": {"token_use": "access"}}),
        ((), {}),
        ("a", {"required_claims": {"token_use": ""}}),
    ],
)
def test_omitting_the_audience_check_must_be_explicit_and_unambiguous(audience, choices):
    with pytest.raises(zt.ConfigurationError):
        Tokens(ISSUER, audience, **choices)


async def test_an_unexpected_token_type_error_names_the_option_that_allows_it(jwks):
    with pytest.raises(zt.Rejected, match="--token-type"):
        await Tokens(ISSUER, "a", jwks_url=jwks).authenticate(bearer({"aud": "a"}, "JWT"))


async def test_signing_keys_may_share_a_key_id_and_may_be_replaced_without_changing_the_id(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(_provider, "RETRY_SECONDS", 0.0)
    second, third = (ECKey.generate_key("P-256", {"kid": "one"}) for _ in range(2))
    accepting = Tokens(ISSUER, ("a", "b"), jwks_url=publish(tmp_path / "jwks", KEY, second))
    claims = {"aud": "b", "sub": "ada"}
    assert await accepting.authenticate(bearer(claims, x5c=["A" * 2_000]))
    assert await accepting.authenticate(bearer(claims, key=second, alg="ES256"))
    publish(tmp_path / "jwks", third)
    assert await accepting.authenticate(bearer(claims, key=third, alg="ES256"))
    with pytest.raises(zt.Rejected, match="signature is wrong"):
        await accepting.authenticate(bearer(claims, key=second, alg="ES256"))


@pytest.mark.filterwarnings("ignore:Key size")
async def test_rsa_signing_keys_below_2048_bits_are_refused(tmp_path, caplog):
    weak = RSAKey.generate_key(2040, {"kid": "weak"})
    claims = {"aud": "a", "sub": "ada"}
    accepting = Tokens(ISSUER, "a", jwks_url=publish(tmp_path / "jwks", KEY, weak))
    assert await accepting.authenticate(bearer(claims))
    with pytest.raises(zt.Rejected, match="fewer than 2,048 bits") as raised:
        await accepting.authenticate(bearer(claims, key=weak, kid="weak"))
    assert raised.value.code == Status.UNAUTHENTICATED
    assert "the key 'weak' is refused" in caplog.text
    with pytest.raises(zt.ConfigurationError, match="fewer than 2,048 bits"):
        await Tokens(ISSUER, "a", jwks_url=publish(tmp_path / "jwks", weak)).check()


@pytest.mark.parametrize(
    ("written", "good", "bad"),
    [
        ("true", True, False),
        ("false", False, 0),
        ("2", 2.0, 2.5),
        ("2.0", 2, 20),
        ("0.5", 0.5, 5),
        ("9007199254740993", (1 << 53) + 1, 1 << 53),
    ],
)
async def test_toml_booleans_and_numbers_match_equal_claim_values(
    jwks, tmp_path, written, good, bad
):
    options = {"issuer": ISSUER, "audience": "a", "jwks_url": jwks}
    options["required_claim"] = tomllib.loads(f"x = {written}")
    authentication, _ = authentication_of(Settings(CALLERS, options))
    claims = {"aud": "a", "sub": "ada", "groups": [good]}
    caller = (await authentication._prove(bearer(claims | {"x": good}))).caller
    with pytest.raises(zt.Rejected, match="its claim x lacks"):
        await authentication._prove(bearer(claims | {"x": bad}))
    (tmp_path / "rules").write_text(f'[[allow]]\ngroups = [{written}]\ncalls = "*/*"')
    assert Access(tmp_path / "rules").allows(caller, "a.B/C")


async def test_the_issuer_timeout_option_bounds_requests_to_the_identity_provider(caplog):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        options = {"issuer": url, "audience": "a", "issuer_timeout": "10ms"}
        authentication, _ = authentication_of(Settings(CALLERS, options))
        await authentication.check()
    assert "timed out (see --issuer-timeout)" in caplog.text
    assert authentication._authenticators[0]._provider._timeout == 0.01


async def test_an_issuer_needs_to_be_a_url_only_for_discovery(tmp_path):
    tokens = Tokens("shop", "api", jwks_url=publish(tmp_path / "keys", KEY))
    proven = await tokens.authenticate(bearer({"iss": "shop", "aud": "api", "sub": "ada"}))
    assert proven.caller.name == "ada"
    with pytest.raises(zt.ConfigurationError, match="no https"):
        Tokens("shop", "api")
