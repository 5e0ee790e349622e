"""Tokens, bound tokens, certificates and proxies at the edge, with a real identity provider."""

from __future__ import annotations

import base64
import hmac
import json
import math
import time
from contextlib import suppress
from functools import partial
from urllib.parse import quote

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from joserfc import jwt
from joserfc.jwk import ECKey

import ztransport as zt
from tests.support.edge_identities import (
    AUDIENCE,
    IdentityProvider,
    basic,
    edge,
    idp,
    shared_idp,
    signing_key,
)
from tests.support.tokens import encoded, forged, tokens
from ztransport.certs import Authority, Leaf
from ztransport.edge.authentication import (
    Authentication,
    Authenticator,
    Certificates,
    Proxy,
    Shown,
    _provider,
)
from ztransport.edge.tokens import Tokens

__all__ = ["idp", "shared_idp"]

UNAUTHENTICATED, UNAVAILABLE = "UNAUTHENTICATED", "UNAVAILABLE"


async def test_a_valid_token_identifies_its_client(idp: IdentityProvider) -> None:
    async with edge(Authentication([tokens(idp)])) as dial:
        client = dial()
        for name in ("worker", "deployer"):
            header = f"Bearer {idp.token(name)}"
            for _ in range(3):
                assert await client.caller(header) == f"{name} client token"
        assert await client.caller(header, tenant="a") == "deployer client token tenant"
        assert await client.caller() == " anonymous none"


async def test_invalid_tokens_are_refused_as_unauthenticated(idp: IdentityProvider) -> None:
    """Each refusal states its cause, and none contains the token."""
    good, own = idp.token(), ECKey.import_key(idp.keys[0])
    head, body, signature = good.split(".")
    unsigned = encoded(b'{"alg":"none","typ":"at+jwt"}')
    symmetric = encoded(b'{"alg":"HS256","typ":"at+jwt","kid":"first"}') + f".{body}"
    mac = hmac.digest(own.as_pem(private=False), symmetric.encode(), "sha256")
    now = int(time.time())
    cases = {
        f"Bearer {idp.token(audience='bills')}": "audience 'orders'",
        f"Bearer {unsigned}.{body}.": "use ES256, RS256, PS256",
        f"Bearer {symmetric}.{encoded(mac)}": "use ES256, RS256, PS256",
        f"Bearer {head}.{body}.{signature[::-1]}": "signature is wrong",
        f"Bearer {head}.{body}.": "signature is wrong",
        "Bearer nonsense": "no signed JWT",
        "Bearer ": "no signed JWT",
        basic("worker", "worker-secret"): f"access tokens of {idp.issuer}",
        forged(idp, own, exp=now - 31): "has expired",
        forged(idp, own, exp=None): "exp",
        forged(idp, own, iss="https://other.example"): f"access tokens of {idp.issuer}",
        forged(idp, own, client_id=None): "names nobody",
        forged(idp, own, client_id="ada\nbob"): "names nobody",
        forged(idp, own, cnf={"jkt": "a"}): "no certificate",
        forged(idp, own, nbf="now"): "not for this edge",
        forged(idp, ECKey.generate_key("P-256", {"kid": "first"})): "signature is wrong",
    }
    async with edge(Authentication([tokens(idp)])) as dial:
        client = dial()
        for header, expected in cases.items():
            code, text = await client.refusal(header)
            assert (code, expected in text) == (UNAUTHENTICATED, True), (expected, text)
            assert len(header) < 20 or header[7:] not in text
        assert await client.caller(f"Bearer {good}") == "worker client token"
        # A token whose `nbf` is in the future will become valid, so the edge replies UNAVAILABLE,
        # which clients retry.
        code, text = await client.refusal(forged(idp, own, nbf=now + 60))
        assert (code, "not valid yet" in text) == (UNAVAILABLE, True)


async def test_token_type_and_name_claims_are_configurable(idp: IdentityProvider) -> None:
    """Keycloak's tokens have the type JWT, and name a person in a separate claim."""
    key = ECKey.import_key(idp.keys[0])
    now = int(time.time())
    claims = {"iss": idp.issuer, "aud": ["account", AUDIENCE], "azp": "web", "exp": now + 60}
    header = {"alg": "ES256", "kid": "first", "typ": "JWT"}
    token = jwt.encode(header, claims | {"preferred_username": "ada"}, key)
    for choices, expected in (
        ({"types": ("JWT",)}, "web client token"),
        ({"types": ("JWT",), "names": ("preferred_username", "azp")}, "ada user token"),
    ):
        async with edge(Authentication([tokens(idp, **choices)])) as dial:
            assert await dial().caller(f"Bearer {token}") == expected
    async with edge(Authentication([tokens(idp)])) as dial:
        code, text = await dial().refusal(f"Bearer {token}")
        assert (code, "typ is 'jwt'" in text) == (UNAUTHENTICATED, True)


async def test_tokens_are_accepted_from_each_configured_issuer_and_no_other(
    idp: IdentityProvider, authority: Authority, tmp_path_factory: pytest.TempPathFactory
) -> None:
    other = IdentityProvider(tmp_path_factory.mktemp("other"), authority, idp.keys)
    other.start()
    try:
        both = Authentication([tokens(idp), tokens(other)])
        async with edge(both) as dial, edge(Authentication([tokens(idp)])) as dial_one:
            for provider_ in (idp, other):
                header = f"Bearer {provider_.token()}"
                assert await dial().caller(header) == "worker client token"
            # Another issuer's tokens are refused even if it uses the same keys.
            assert (await dial_one().refusal(header))[0] == UNAUTHENTICATED
    finally:
        other.stop()


async def test_known_keys_keep_working_through_key_rotation_and_a_provider_outage(
    idp: IdentityProvider, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An unknown key id gets UNAVAILABLE while the edge cannot refetch the provider's keys.

    The key may be new and valid, and Zeebe's job workers exit on UNAUTHENTICATED.
    """
    monkeypatch.setattr(_provider, "RETRY_SECONDS", math.inf)
    idp.restart(signing_key("old"))
    old, later = f"Bearer {idp.token('worker')}", f"Bearer {idp.token('deployer')}"
    async with edge(Authentication([tokens(idp)])) as dial:
        client = dial()
        assert await client.caller(old) == "worker client token"
        idp.restart(signing_key("new"), idp.keys[0])
        new = f"Bearer {idp.token('worker')}"
        # The edge has just fetched the provider's keys and may not refetch them yet. It cannot
        # verify a token of the new key, so it asks the client to retry.
        assert (await client.refusal(new))[0] == UNAVAILABLE
        monkeypatch.setattr(_provider, "RETRY_SECONDS", 0.0)
        assert await client.caller(new) == "worker client token"
        idp.stop()
        assert await client.caller(later) == "deployer client token"
        unknown = forged(idp, ECKey.import_key(signing_key("unknown")))
        code, text = await client.refusal(unknown)
        assert (code, "call again later" in text) == (UNAVAILABLE, True)
        assert "Connection refused" in caplog.text
        idp.start()
        assert (await client.refusal(unknown))[0] == UNAUTHENTICATED


async def test_tokens_of_a_withdrawn_signing_key_are_refused(
    idp: IdentityProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    idp.restart(signing_key("stolen"))
    header = f"Bearer {idp.token()}"
    monkeypatch.setattr("ztransport.edge.tokens.KEYS_SECONDS", 0.0)
    monkeypatch.setattr(_provider, "KEYS_SECONDS", 0.0)
    async with edge(Authentication([tokens(idp)])) as dial:
        client = dial()
        assert await client.caller(header) == "worker client token"
        idp.restart(signing_key("next"))
        code, text = await client.refusal(header)
        assert (code, "get a new token" in text) == (UNAUTHENTICATED, True)


async def test_unknown_key_ids_do_not_flood_the_provider_with_fetches(
    idp: IdentityProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_provider, "RETRY_SECONDS", math.inf)
    idp.restart(signing_key("first"))
    authentication = tokens(idp)
    codes = []

    async def try_one(number: int) -> None:
        key = ECKey.import_key(signing_key(f"unknown {number}"))
        with pytest.raises(zt.Rejected) as raised:
            await authentication.authenticate(Shown(forged(idp, key).encode(), None))
        codes.append(raised.value.code)

    async with trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(try_one, number)
    for number in range(200):
        await try_one(number)
    idp.stop()
    assert [path for path in idp.asked if "jwks" in path or "well-known" in path] == [
        "/.well-known/openid-configuration",
        "/jwks",
    ]
    idp.start()


async def test_calls_waiting_for_a_silent_provider_time_out_and_can_be_cancelled(
    idp: IdentityProvider, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_provider, "FETCH_SECONDS", 0.3)
    header = f"Bearer {idp.token()}".encode()
    silent = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = silent[0].socket.getsockname()[1]
    stuck = tokens(idp, jwks_url=f"https://localhost:{port}/jwks")
    with trio.move_on_after(0.01) as impatient:
        await stuck.authenticate(Shown(header, None))
    assert impatient.cancelled_caught
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(_is_unavailable, stuck, header)
    await silent[0].aclose()


async def _is_unavailable(authenticator: Tokens, header: bytes) -> None:
    with pytest.raises(zt.Rejected, match="call again later"):
        await authenticator.authenticate(Shown(header, None))


async def test_a_stream_ends_when_its_token_expires(idp: IdentityProvider) -> None:
    """The stream ends with UNAVAILABLE, because clients do not reopen it after UNAUTHENTICATED."""
    header = f"Bearer {idp.token()}"
    claims = json.loads(base64.urlsafe_b64decode(header.split(".")[1] + "=="))
    near_the_end = tokens(idp, leeway=0, clock=lambda: claims["exp"] - 0.3)
    async with edge(Authentication([near_the_end])) as dial:
        client = dial()
        code, text = await trio.to_thread.run_sync(client.watch, header)
        assert (code, "open it again" in text) == (UNAVAILABLE, True)


async def test_a_client_certificate_identifies_its_caller_and_a_certificate_bound_token_requires_it(
    idp: IdentityProvider, authority: Authority
) -> None:
    own, other = (authority.issue([f"spiffe://a/{name}", "pay.example"]) for name in "xy")
    header = f"Bearer {idp.token('bound', leaf=own)}"
    async with edge(Authentication([tokens(idp), Certificates()]), authority) as dial:
        assert await dial(own).caller(header) == "bound client token"
        for thief in (other, None):
            code, text = await dial(thief).refusal(header)
            assert (code, "bound to a certificate" in text) == (UNAUTHENTICATED, True)
        assert await dial(own).caller() == "spiffe://a/x client certificate"
        host = dial(authority.issue(["pay.example", "b.example"]))
        assert await host.caller() == "pay.example client certificate"
        assert await dial(authority.issue(["10.0.0.1"])).caller() == " anonymous none"
        # A valid certificate does not excuse an invalid token.
        assert (await dial(own).refusal("Bearer nonsense"))[0] == UNAUTHENTICATED


def certificate_headers(leaf: Leaf) -> dict[str, str]:
    """Encode a client certificate in the header formats of nginx, RFC 9440 and Envoy."""
    pem = leaf.chain_pem.partition(b"-----END CERTIFICATE-----\n")
    text = quote(pem[0] + pem[1], safe="")
    der = b"".join(pem[0].splitlines()[1:]).decode()
    envoy = f'Hash=ab;Cert="{text}";Subject="CN=a, O=\\"b\\"";URI=spiffe://a/x'
    return {"nginx": text, "rfc9440": f":{der}:", "envoy": envoy}


async def test_identity_headers_are_accepted_only_from_a_trusted_proxy(
    idp: IdentityProvider, authority: Authority
) -> None:
    client = authority.issue(["spiffe://a/x"])
    header = f"Bearer {idp.token('bound', leaf=client)}"
    chain: list[Authenticator] = [tokens(idp), Certificates()]
    by_name = Proxy(
        peers=("proxy.example",), identity_header="x-identity", certificate_header="x-client-cert"
    )
    own = authority.issue(["proxy.example"])
    async with edge(Authentication(chain, proxies=[by_name]), authority) as dial:
        trusted, untrusted = dial(own), dial(authority.issue(["untrusted.example"]))
        assert await trusted.caller(x_identity="ada", tenant="a") == "ada client token tenant"
        assert await trusted.caller() == " anonymous none"
        for text in certificate_headers(client).values():
            assert await trusted.caller(x_client_cert=text) == "spiffe://a/x client certificate"
            assert await trusted.caller(header, x_client_cert=text) == "bound client token"
            assert (await untrusted.refusal(header, x_client_cert=text))[0] == UNAUTHENTICATED
        assert (await trusted.refusal(header))[0] == UNAUTHENTICATED
        named = await untrusted.caller(x_identity="ada", x_client_cert=text)
        assert named == "untrusted.example client certificate"
        for wrong in ({"x_identity": "eve,ada"}, {"x_client_cert": "nonsense"}):
            code, text = await trusted.refusal(**wrong)
            assert (code, "the proxy sent" in text) == (UNAVAILABLE, True)


@pytest.mark.parametrize(
    ("peers", "expected"),
    [
        (("127.0.0.1",), "ada client password"),
        (("10.0.0.1", "127.0.0.0/8"), "ada client password"),
        (("10.0.0.0/8", "::1", "unix"), " anonymous none"),
    ],
)
async def test_a_proxy_can_be_trusted_by_ip_address_or_network(
    peers: tuple[str, ...], expected: str
) -> None:
    proxy = Proxy(peers=peers, identity_header="x-identity", proof="password")
    async with edge(Authentication([], proxies=[proxy])) as dial:
        assert await dial().caller(x_identity="ada") == expected


async def test_a_proxy_can_be_trusted_by_unix_socket(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    address = f"unix:{tmp_path_factory.mktemp('s')}/edge"
    proxy = Proxy(peers=("unix",), identity_header="x-identity")
    async with edge(Authentication([], proxies=[proxy]), address=address) as dial:
        assert await dial().caller(x_identity="ada") == "ada client token"


async def test_startup_check_rejects_misconfiguration_and_warns_of_transient_problems(
    idp: IdentityProvider,
    tmp_path_factory: pytest.TempPathFactory,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Each error and warning of the startup check must be a single line."""
    empty = tmp_path_factory.mktemp("trust") / "empty.pem"
    empty.touch()
    port = idp.port
    mistakes = {
        "set trust to": Tokens(idp.issuer, AUDIENCE),
        "is no file of certificates": Tokens(idp.issuer, AUDIENCE, trust=empty),
        "No such file": Tokens(idp.issuer, AUDIENCE, trust="missing.pem"),
        f"calls itself '{idp.issuer}'": Tokens(f"{idp.issuer}/", AUDIENCE, trust=idp.trust),
        "404": Tokens(f"{idp.issuer}/realms/a", AUDIENCE, trust=idp.trust),
        "no key for signatures": tokens(
            idp, jwks_url=f"{idp.issuer}/.well-known/openid-configuration"
        ),
    }
    for expected, authenticator in mistakes.items():
        with pytest.raises(zt.ConfigurationError, match=f"(?i){expected}") as raised:
            await Authentication([authenticator]).check()
        assert "\n" not in str(raised.value)
    assert not caplog.records
    await tokens(idp).check()
    assert not caplog.records
    await tokens(idp, clock=lambda: time.time() + 400).check()
    await tokens(idp, clock=lambda: time.time() - 400).check()
    assert [("ahead of" in line, "behind" in line) for line in caplog.messages[::2]] == [
        (True, False),
        (False, True),
    ]
    caplog.clear()
    idp.stop()
    await tokens(idp).check()
    idp.start()
    assert idp.port == port
    (line,) = caplog.messages
    assert f"cannot reach {idp.issuer}" in line


@pytest.mark.parametrize(
    "make",
    [
        partial(Tokens, "http://login.example", "a"),
        partial(Tokens, "login.example", "a"),
        partial(Tokens, "https://login.example", "a", jwks_url="ftp://login.example/keys"),
        partial(Tokens, "https://login.example", "a", algorithms=("HS256",)),
        partial(Tokens, "https://login.example", "a", algorithms=("ES256", "none")),
        partial(Proxy, peers=("10.0.0.1",)),
        partial(Proxy, peers=(), identity_header="x-identity"),
        partial(Proxy, peers="10.0.0.1", identity_header="x-identity"),  # type: ignore[arg-type]
        partial(Proxy, peers=("10.0.0.1/8",), identity_header="x-identity"),
        partial(Proxy, peers=("10.0.0.1",), identity_header="X-Identity"),
    ],
)
def test_unsafe_token_and_proxy_settings_are_rejected(make: partial[object]) -> None:
    with pytest.raises(zt.ConfigurationError):
        make()


CLAIMS = st.sampled_from(["alg", "typ", "kid", "crit", "b64", "iss", "aud", "exp", "iat", "cnf"])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(CLAIMS, inner, max_size=4),
    max_leaves=8,
)
ISSUER = "https://login.example"


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(header=JSON, claims=JSON, good=st.booleans(), raw=st.binary(max_size=20))
def test_no_malformed_authorization_header_crashes_token_parsing(
    header: object, claims: object, good: bool, raw: bytes
) -> None:
    """A malformed header is rejected or left to the next authenticator, with no other error."""
    if good and isinstance(header, dict) and isinstance(claims, dict):
        header |= {"alg": "ES256", "typ": "at+jwt"}
        claims = {"iss": ISSUER, "aud": "a", "exp": time.time() + 60, **claims}
    parts = [json.dumps(part).encode() for part in (header, claims)]
    token = ".".join(map(encoded, parts)).encode()

    async def read() -> None:
        authenticator = Tokens(ISSUER, "a", jwks_url="https://localhost:1/")
        deep = base64.urlsafe_b64encode(b"[" * 9_000)
        for text in (token + b".aa", raw, deep + b".a.a", token + deep + b".aa"):
            with suppress(zt.Rejected):
                assert await authenticator.authenticate(Shown(b"Bearer " + text, None)) is None

    trio.run(read)
