"""Certificate verification failures: the dialer's exception and the listener's close reason."""

from __future__ import annotations

import datetime
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

import ztransport as zt
from tests.support.tls import close_reasons
from ztransport.certs import Authority, Leaf, create_authority

CLUSTER = "tests"
LOOPBACK = ["127.0.0.1", "localhost"]


def config(leaf: Leaf, **choices: Any) -> zt.TLSConfig:
    return zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem, **choices)


async def handshake(listener: zt.TLSConfig, dialer: zt.TLSConfig) -> tuple[type | None, set[str]]:
    """Connect once. Return the dialer's exception type, and the listener's close reasons."""
    async with (
        zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="server", tls=listener) as server,
        zt.open_node(None, cluster=CLUSTER, node_id="client", tls=dialer) as client,
    ):
        try:
            await client.connect(server.address, pooled=False)
        except zt.Error as error:
            return type(error), set(await close_reasons(server))
        return None, set(server.statistics().closed)


async def verify_in_both_roles(
    verifier: zt.TLSConfig, presented: zt.TLSConfig
) -> list[tuple[type | None, set[str]]]:
    """Return the outcomes of a handshake with ``verifier`` as dialer, then as listener."""
    return [
        await handshake(presented, verifier),
        await handshake(replace(verifier, client_auth="required"), presented),
    ]


async def test_a_revoked_certificate_is_refused_by_dialer_and_listener(
    authority: Authority, tmp_path: Path
) -> None:
    good, bad = authority.issue(LOOPBACK), authority.issue(LOOPBACK)
    crl = tmp_path / "ca.crl"
    crl.write_bytes(authority.revoke([bad]))
    verifier = config(authority.issue(LOOPBACK), crl_paths=(crl,))
    refused = (zt.CertificateRevoked, {"certificate_revoked"})
    assert await verify_in_both_roles(verifier, config(bad)) == [refused, refused]
    assert await verify_in_both_roles(verifier, config(good)) == [(None, set()), (None, set())]


async def test_with_crls_configured_a_certificate_whose_issuer_has_no_crl_is_refused(
    authority: Authority, tmp_path: Path
) -> None:
    crl = tmp_path / "other.crl"
    crl.write_bytes(create_authority("another").revoke([]))
    verifier = config(authority.issue(LOOPBACK), crl_paths=(crl,))
    presented = config(authority.issue(LOOPBACK))
    refused = (zt.TLSError, {"bad_certificate"})
    assert await verify_in_both_roles(verifier, presented) == [refused, refused]


def test_an_unusable_crl_is_rejected_with_its_path_and_cause(
    authority: Authority, tmp_path: Path
) -> None:
    crl, leaf = tmp_path / "ca.crl", authority.issue(LOOPBACK)
    for content, words in [
        (authority.revoke([], days=-0.001), "expired at"),
        (leaf.chain_pem, "X509 CRL"),
        (b"", "is empty"),
        (create_authority("ztransport tests").revoke([]), "did not sign"),
    ]:
        crl.write_bytes(content)
        with pytest.raises(zt.ConfigurationError, match=f"{crl}: .*{words}"):
            config(leaf, crl_paths=(crl,)).load()


def test_a_crl_from_a_ca_without_crl_sign_usage_is_rejected(tmp_path: Path) -> None:
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "no lists")])
    key = ec.generate_private_key(ec.SECP256R1())
    rights = dict.fromkeys(
        ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement"), False
    )
    usage = x509.KeyUsage(
        digital_signature=False,
        key_cert_sign=True,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
        **rights,
    )
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    authority = Authority(certificate.sign(key, hashes.SHA256()), key)
    crl = tmp_path / "ca.crl"
    crl.write_bytes(authority.revoke([]))
    with pytest.raises(zt.ConfigurationError, match="lacks cRLSign"):
        config(authority.issue(LOOPBACK), crl_paths=(crl,)).load()


async def test_extended_key_usage_must_match_the_client_or_server_role(
    authority: Authority,
) -> None:
    verifier = config(authority.issue(LOOPBACK))
    for_dialing = config(authority.issue(LOOPBACK, usages=["client"]))
    for_listening = config(authority.issue(LOOPBACK, usages=["server"]))
    refused, accepted = (zt.WrongKeyUsage, {"wrong_key_usage"}), (None, set[str]())
    assert await verify_in_both_roles(verifier, for_dialing) == [refused, accepted]
    assert await verify_in_both_roles(verifier, for_listening) == [accepted, refused]


async def test_allowed_identities_accepts_only_matching_certificates(authority: Authority) -> None:
    uri = "spiffe://cluster/broker/1"
    presented = config(authority.issue([*LOOPBACK, uri]))
    refused, accepted = (zt.IdentityNotAllowed, {"identity_not_allowed"}), (None, set[str]())
    for patterns, outcome in [
        ((uri,), accepted),
        (("spiffe://cluster/broker/*",), accepted),
        (("spiffe://cluster/gateway/*",), refused),
        (("localhost", f"!{uri}"), refused),
    ]:
        verifier = config(authority.issue(LOOPBACK), allowed_identities=patterns)
        assert await verify_in_both_roles(verifier, presented) == [outcome, outcome], patterns


async def test_allowed_identities_refuses_a_client_without_a_certificate(
    authority: Authority,
) -> None:
    listener = config(authority.issue(LOOPBACK), allowed_identities=("localhost",))
    anonymous = zt.TLSConfig(trust=(authority.certificate_pem,))
    refused = (zt.ClientCertificateRequired, {"no_client_certificate"})
    assert await handshake(listener, anonymous) == refused


NODE_ID = {"*": "{node_id}.example", "server": "spiffe://cluster/broker/server"}


async def test_a_node_id_must_match_the_certificates_identity(authority: Authority) -> None:
    def member(*names: str) -> zt.TLSConfig:
        return config(authority.issue([*LOOPBACK, *names]), client_auth="required")

    server, client = member("spiffe://cluster/broker/server"), member("client.example")
    checks = {"node_identities": NODE_ID}
    verifying = replace(server, **checks), replace(client, **checks)  # type: ignore[arg-type]
    assert await handshake(*verifying) == (None, set())
    impostor = member("another.example")
    _, reasons = await handshake(verifying[0], impostor)
    assert reasons == {"identity_not_allowed"}
    assert (await handshake(impostor, verifying[1]))[0] is zt.IdentityNotAllowed


async def test_a_peer_with_a_false_node_id_reaches_no_handler(authority: Authority) -> None:
    server = config(authority.issue(LOOPBACK), node_identities={"*": "{node_id}.example"})
    impostor = config(authority.issue([*LOOPBACK, "a.example"]))
    served: list[bytes] = []
    async with (
        zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="server", tls=server) as listener,
        zt.open_node(None, cluster=CLUSTER, node_id="b", tls=impostor) as dialer,
    ):
        listener.handle("x", lambda message: served.append(message.payload))
        with suppress(zt.Error):
            peer = await dialer.connect(listener.address, pooled=False)
            await peer.request("x", b"x")
        assert await close_reasons(listener) == {"identity_not_allowed": 1}
    assert served == []


async def test_the_roles_that_a_peer_advertises_must_match_its_certificate_by_role_identities(
    authority: Authority,
) -> None:
    by_role = {"*": "spiffe://cluster/{role}/{node_id}"}
    listening = config(authority.issue(LOOPBACK), role_identities=by_role)
    broker = config(authority.issue([*LOOPBACK, "spiffe://cluster/broker/b"]))
    settings: dict[str, Any] = {"cluster": CLUSTER, "node_id": "b", "tls": broker}
    seen: list[Any] = []
    async with zt.open_node(
        "127.0.0.1:0", cluster=CLUSTER, node_id="a", tls=listening, roles=("x", "y")
    ) as node:
        node.handle("who", lambda message: seen.append(message.peer.roles))
        for roles in ((), ("broker",)):
            async with zt.open_node(None, roles=roles, **settings) as dialer:
                peer = await dialer.connect(node.address)
                assert peer.roles == ("x", "y")
                await peer.request("who", b"")
        assert seen == [(), ("broker",)]
        async with zt.open_node(None, roles=("broker", "gateway"), **settings) as dialer:
            with pytest.raises(zt.IdentityNotAllowed):
                await dialer.connect(node.address)
    with pytest.raises(zt.ConfigurationError, match="roles must be a tuple"):
        async with zt.open_node(None, roles="broker", **settings):
            pass
    with pytest.raises(zt.ConfigurationError, match="at most 16"):
        async with zt.open_node(None, roles=["r"] * 17, **settings):
            pass


async def test_spiffe_profile_requires_exactly_one_id_in_its_own_trust_domain(
    authority: Authority,
) -> None:
    def member(*names: str) -> zt.TLSConfig:
        return config(authority.issue([*names]), profile="spiffe")

    ours = member("spiffe://ours/a")
    refused, accepted = (zt.IdentityNotAllowed, {"identity_not_allowed"}), (None, set[str]())
    assert await verify_in_both_roles(ours, member("spiffe://ours/b")) == [accepted, accepted]
    for names in (["spiffe://away/b"], ["spiffe://ours/b", "spiffe://ours/c"], ["localhost"]):
        presented = config(authority.issue(names), verify_hostname=False)
        assert await verify_in_both_roles(ours, presented) == [refused, refused], names


async def test_development_certificates_pass_the_strict_profile(authority: Authority) -> None:
    trust = (authority.certificate_pem,)
    strict = config(authority.issue(LOOPBACK), profile="strict", trust=trust)
    assert await verify_in_both_roles(strict, strict) == [(None, set()), (None, set())]


async def test_handlers_see_the_peer_certificates_expiry_time(authority: Authority) -> None:
    tls = config(authority.issue(LOOPBACK), client_auth="required")
    seen: list[Any] = []
    async with zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="a", tls=tls) as node:
        node.handle("who", lambda message: seen.append(message.peer.certificate_not_after))
        await (await node.connect(node.address)).request("who", b"")
    (not_after,) = seen
    assert not_after > datetime.datetime.now(datetime.UTC)


async def test_system_cas_are_trusted_only_when_configured(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bundle = tmp_path / "bundle.pem"
    bundle.write_bytes(authority.certificate_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(bundle))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    listener = config(authority.issue(LOOPBACK))
    without_system_trust = config(create_authority("another").issue(LOOPBACK))
    assert await handshake(listener, zt.TLSConfig(trust=("system",))) == (None, set())
    refused = (zt.UntrustedIssuer, {"untrusted_issuer"})
    assert await handshake(listener, without_system_trust) == refused
    bundle.write_bytes(authority.issue(LOOPBACK).chain_pem.split(b"-----END")[0])
    with pytest.raises(zt.ConfigurationError, match="none were found"):
        zt.TLSConfig(trust=("system",)).load()


async def test_a_wildcard_before_a_single_label_is_refused_with_the_reason(authority):
    tls = config(
        authority.issue(["*.brokers", "*.brokers.internal"]), trust=[authority.certificate_pem]
    )
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="b0", tls=tls) as node:
        with pytest.raises(zt.NameMismatch, match="a wildcard needs two more labels"):
            await node.connect(node.address, server_name="b0.brokers", pooled=False)
        await node.connect(node.address, server_name="b0.brokers.internal", pooled=False)
