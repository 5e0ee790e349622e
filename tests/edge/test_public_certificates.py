"""An edge serves certificates of public CAs next to passwords, but only those that rules name."""

import base64
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest
from argon2 import PasswordHasher
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

import ztransport as zt
from tests.support import roles
from tests.support.grpc_client import BOTH
from tests.support.pki import Issued
from tests.support.tls import LOOPBACK, config
from ztransport.edge import Access, Rule, open_edge, open_upstream_edge
from ztransport.edge._calls import Caller, PublicCaller
from ztransport.edge.authentication import Authentication, Certificates, Proxy
from ztransport.edge.passwords import Passwords
from ztransport.grpc import Status

METHOD = "shop.Orders/Place"
ISRG_ROOT_X2 = "As2b1Z+AgwrsCUrzFko+XM93rN5nBQ0dB7bcFvtaixTb4nFgxLpFlRGJjuoG3/cqFg=="


class ListedKey:
    """The key of a real public root, without its private half."""

    def public_key(self):
        point = base64.b64decode(ISRG_ROOT_X2)
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP384R1(), point)

    def private_bytes(self, *_):
        return b""


PUBLIC, PRIVATE = Issued("public"), Issued("private")
# A CA counts as public if it has cross-signed a listed root.
PUBLIC_PEM = PUBLIC.pem + Issued("listed", PUBLIC, key=ListedKey()).pem


def leaf(ca, name, **choices):
    return Issued(
        "leaf", ca, extensions=[x509.SubjectAlternativeName([x509.DNSName(name)])], **choices
    )


def rules(*callers):
    return Access([Rule(callers=callers, calls=METHOD, sources="*")])


@pytest.fixture
def serve(authority):
    """Return a function that opens an edge, and yields a function that connects a client."""
    common = {"cluster": roles.CLUSTER, "drain_timeout": 0}

    @asynccontextmanager
    async def connect(address, own=None):
        dialling = (own.tls if own else zt.TLSConfig)(trust=[authority.certificate_pem])
        async with zt.open_node(None, node_id="c", tls=dialling, **common) as node:
            yield await node.connect(address, protocol="grpc")

    @asynccontextmanager
    async def open_served(access, tls=(), *, is_upstream=True, **settings):
        chosen = {"trust": [PUBLIC_PEM], "client_auth": "optional", **dict(tls)}
        settings["tls"] = config(authority.issue(LOOPBACK), dial="plaintext", **chosen)
        settings.setdefault("authentication", Authentication([Certificates()]))
        async with roles.broker(protocols=BOTH) as broker:
            broker.node.handle(METHOD, lambda message: message.metadata.get("caller", b""))
            opener = partial(open_edge, brokers=[broker.node.address])
            if is_upstream:
                opener = partial(
                    open_upstream_edge, upstreams=[broker.node.address], upstream_tls=None
                )
            async with opener(
                roles.LOOPBACK, node_id="e", access=access, **settings, **common
            ) as edge:
                yield partial(connect, edge.node.address)

    return open_served


async def outcome(connect, own=None, **metadata):
    """Return the caller's name as the broker gets it, or how the call was refused."""
    try:
        async with connect(own) as peer:
            return (await peer.request(METHOD, b"", metadata=metadata)).decode()
    except zt.Rejected as error:
        return error.code
    except zt.TLSError:
        return "no handshake"


@pytest.mark.parametrize("is_upstream", [False, True])
async def test_a_password_and_a_named_public_certificate_are_served_together(
    serve, tmp_path, is_upstream
):
    hashed = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash("secret")
    (tmp_path / "users").write_text(f"payments:{hashed}\n")
    logins = Authentication([Passwords(tmp_path / "users"), Certificates()])
    password = {"authorization": b"Basic " + base64.b64encode(b"payments:secret")}
    stranger = leaf(PUBLIC, "stranger.example")
    async with serve(
        rules("partner.example", "*"), authentication=logins, is_upstream=is_upstream
    ) as connect:
        assert await outcome(connect, **password) == "payments"
        assert await outcome(connect, stranger, **password) == "payments"
        assert await outcome(connect, leaf(PUBLIC, "partner.example")) == "partner.example"
        assert await outcome(connect, stranger) == Status.PERMISSION_DENIED
        assert await outcome(connect) == Status.UNAUTHENTICATED


@pytest.mark.parametrize(
    ("pattern", "name", "is_allowed"),
    [
        ("partner.example", "partner.example", True),
        ("*.partner.example", "a.partner.example", True),
        ("web-*.partner.example", "web-1.partner.example", True),
        ("spiffe://partner.example/*", "spiffe://partner.example/a", True),
        ("*", "evil.example", False),
        ("*.*", "evil.example", False),
        ("*.example", "evil.example", False),
        ("billing-*", "billing-1.evil.example", False),
        ("partner.example*", "partner.example.evil.example", False),
        ("*partner.example", "evilpartner.example", False),
        ("*.partner.*", "a.partner.evil", False),
        ("*.partner.example", "https://evil.example/.partner.example", False),
        ("spiffe://*/web", "spiffe://evil.example/web", False),
    ],
)
def test_a_public_certificate_matches_only_a_pattern_that_fixes_its_domain(
    pattern, name, is_allowed
):
    access, fields = rules(pattern, "other.example"), (name, "client", "certificate", "certificate")
    assert access.allows(Caller(*fields), METHOD)
    assert access.allows(PublicCaller(*fields), METHOD) == is_allowed
    assert access.allows(replace(PublicCaller(*fields), subject="a"), METHOD) == is_allowed


@pytest.mark.parametrize("is_from_system", [False, True])
async def test_a_wildcard_admits_only_private_cas_and_pins(
    serve, tmp_path, monkeypatch, is_from_system
):
    ca = Issued("unknown to Mozilla") if is_from_system else PUBLIC
    (tmp_path / "system.pem").write_bytes(ca.pem + PRIVATE.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    pinned = leaf(ca, "pinned.example")
    trust = ["system" if is_from_system else PUBLIC_PEM, PRIVATE.pem, pinned.pem]
    async with serve(rules("*"), {"trust": trust}) as connect:
        assert await outcome(connect, leaf(PRIVATE, "a.example")) == "a.example"
        assert await outcome(connect, leaf(ca, "a.example")) == Status.PERMISSION_DENIED
        assert await outcome(connect, pinned) == "pinned.example"


@pytest.mark.parametrize("is_upstream", [False, True])
@pytest.mark.parametrize(("open_to", "enforce"), [(["anonymous", "*"], True), (["*"], False)])
async def test_a_public_certificate_that_no_rule_names_gets_just_what_an_anonymous_caller_gets(
    serve, is_upstream, open_to, enforce
):
    access = Access([Rule(callers=["partner.example", *open_to], calls=METHOD)], enforce=enforce)
    async with serve(access, is_upstream=is_upstream) as connect:
        assert await outcome(connect) == ""
        assert await outcome(connect, leaf(PUBLIC, "stranger.example")) == ""
        assert await outcome(connect, leaf(PUBLIC, "partner.example")) == "partner.example"


async def test_a_public_certificate_is_no_proxy_and_has_no_identity(serve):
    async def check_identity(call, proceed):
        assert (call.peer.identity, call.peer.tls.certificate) == (None, None)
        return await proceed(call)

    proxy = Proxy(peers=["proxy.example"], identity_header="x-identity")
    logins = Authentication([Certificates()], proxies=[proxy])
    settings = {"authentication": logins, "interceptors": [check_identity]}
    async with serve(rules("admin", "proxy.example"), **settings) as connect:
        found = await outcome(connect, leaf(PUBLIC, "proxy.example"), **{"x-identity": b"admin"})
    assert found == "proxy.example"


async def test_a_public_certificate_expires_on_an_open_connection(serve, monkeypatch):
    own = leaf(PUBLIC, "partner.example", left=1)
    async with serve(rules("partner.example")) as connect, connect(own) as peer:
        await peer.request(METHOD, b"")
        later = time.time() + 7_200
        monkeypatch.setattr(time, "time", lambda: later)
        with pytest.raises(zt.Rejected, match="certificate has expired"):
            await peer.request(METHOD, b"")


async def allow_all(call, proceed):
    return await proceed(call)


@pytest.mark.parametrize(
    "settings",
    [
        {"tls": {"client_auth": "required"}},
        {"tls": {"allowed_identities": ["!old.example"]}},
        {"access": allow_all},
        {"authentication": allow_all},
        {"authentication": Authentication([])},
    ],
    ids=["required", "denials", "own access", "own authentication", "no Certificates"],
)
async def test_public_cas_alone_stop_the_start_unless_rules_check_optional_certificates(
    serve, settings
):
    with pytest.raises(zt.ConfigurationError, match="only public CAs"):
        async with serve(**{"access": rules("partner.example", "anonymous"), **settings}):
            pass


async def test_optional_does_not_override_a_grant(serve):
    async with serve(rules("*", "anonymous"), {"allowed_identities": ["a.example"]}) as connect:
        assert await outcome(connect, leaf(PUBLIC, "a.example")) == "a.example"
        assert await outcome(connect, leaf(PUBLIC, "b.example")) == "no handshake"
        assert await outcome(connect) == "no handshake"
