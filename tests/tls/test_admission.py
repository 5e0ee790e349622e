"""A listener refuses to start, or warns, if it would admit more than it seems to."""

import base64
import dataclasses
import pickle
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

import ztransport as zt
import ztransport.grpc
from tests.support.backends import CLUSTER, TrioBackend, open_node
from tests.support.openssl import needs_openssl, shell
from tests.support.pki import Issued
from tests.support.tls import LOOPBACK, config
from ztransport.broker import open_broker
from ztransport.certs import create_authority
from ztransport.gateway import open_gateway
from ztransport.topics import Topics

BOUND_IDS = {"node_identities": {"*": "{node_id}.example"}}
REQUIRED = {"client_auth": "required"}
ISRG_ROOT_X2 = "As2b1Z+AgwrsCUrzFko+XM93rN5nBQ0dB7bcFvtaixTb4nFgxLpFlRGJjuoG3/cqFg=="
"""The public key of a root of Let's Encrypt."""
ENTRUST_EC1 = "AoQTydC6bUF74mzQ61VfZgIaJPRbiWlH47jCffHyAsWfoPZb1YsGGYZPUxBtByQnoQ=="
"""The public key of a root that Mozilla has retired."""
GLOBALSIGN_CLIENT_E45 = "A8zMtDq7Gk34nZHEd4HtFn8DEX+46XCESJZBCYNgXfQkkyoyHl4H+0ekhyok2FeMXA=="
"""The public key of a root for client certificates, which Mozilla has never listed."""
RETIRED_NAME = "CN=TeliaSonera Root CA v1,O=TeliaSonera"


@pytest.fixture
def public():
    return with_key(ISRG_ROOT_X2)


def with_key(point):
    """Return a CA certificate with the key of a real public root."""
    key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP384R1(), base64.b64decode(point))
    signer, name = Issued("signer"), x509.Name.from_rfc4514_string("CN=public")
    dates = datetime(2020, 1, 1, tzinfo=UTC), datetime(2200, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(signer.name, name, key, 1, *dates)
    builder = builder.add_extension(x509.BasicConstraints(True, None), critical=True)
    return builder.sign(signer.key, hashes.SHA256()).public_bytes(Encoding.PEM)


@pytest.fixture
def company(public, tmp_path, monkeypatch):
    """Return a private CA that is in the system's store, next to a public one."""
    ca = create_authority("company")
    (tmp_path / "system.pem").write_bytes(public + ca.certificate_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    return ca


any_name_or_not = pytest.mark.parametrize(
    ("settings", "is_wide"),
    [
        (REQUIRED, True),
        ({"client_auth": "optional"}, True),
        ({"allowed_identities": ["!old.example"]}, True),
        ({"allowed_identities": ["a.example", "**"]}, True),
        ({"node_identities": {"*": "{node_id}"}}, True),
        ({"role_identities": {"*": "{role}.example"}}, True),
        ({}, False),
        ({**REQUIRED, "allowed_identities": ["*.example"]}, False),
        (BOUND_IDS, False),
    ],
)


async def refusal(tls, **settings):
    """Return why a node that has opened does not listen, or an empty string."""
    async with open_node(TrioBackend(), None, tls=tls, **settings) as node:
        try:
            await node.listen("127.0.0.1:0")
        except zt.ConfigurationError as error:
            assert node.address == ""
            return str(error)
    return ""


@any_name_or_not
async def test_a_listener_does_not_start_if_any_name_from_only_public_cas_is_enough(
    authority, public, settings, is_wide
):
    found = await refusal(config(authority.issue(LOOPBACK), trust=[public], **settings))
    assert ("only public CAs are trusted, such as CN=public" in found) == bool(found) == is_wide


async def test_retired_roots_roots_for_clients_and_their_issuing_cas_are_public(authority):
    async def is_public(*trust):
        tls = config(authority.issue(LOOPBACK), trust=trust, **REQUIRED)
        return "only public CAs" in await refusal(tls)

    root = Issued(RETIRED_NAME.removeprefix("CN="))
    issuing = Issued("issuing", root)
    assert await is_public(with_key(ENTRUST_EC1))
    assert await is_public(with_key(GLOBALSIGN_CLIENT_E45))
    assert await is_public(issuing.pem)
    assert not await is_public(with_key(ENTRUST_EC1), authority.certificate_pem)
    # With this root in the trust store, its key shows that it only has the name of a public one.
    assert not await is_public(issuing.pem, root.pem)


async def test_a_listener_with_a_public_ca_still_starts_after_its_last_pin_is_removed(
    authority, public
):
    tls = config(authority.issue(LOOPBACK), trust=[public, b"# partners"], **REQUIRED)
    assert await refusal(tls) == ""


@any_name_or_not
async def test_a_listener_does_not_start_if_it_trusts_the_system_without_grants(
    company, settings, is_wide
):
    found = await refusal(config(company.issue(LOOPBACK), trust=["chain", "system"], **settings))
    assert ('trust=["system"] would admit everybody' in found) == bool(found) == is_wide


@pytest.mark.asyncio
async def test_a_grpc_server_does_not_start_with_only_public_cas(authority, public):
    server, leaf = zt.grpc.server(), authority.issue(LOOPBACK)
    credentials = zt.grpc.ssl_server_credentials([(leaf.key_pem, leaf.chain_pem)], public, True)
    server.add_secure_port("127.0.0.1:0", credentials)
    with pytest.raises(zt.ConfigurationError, match="only public CAs"):
        await server.start()


@pytest.mark.usefixtures("company")
async def test_a_public_ca_next_to_a_private_one_gets_no_warning_and_fails_no_reload(
    authority, public, caplog
):
    trusted = [public, authority.certificate_pem]
    tls = config(authority.issue(LOOPBACK), trust=[lambda: b"".join(trusted)], **REQUIRED)
    async with open_node(TrioBackend(), tls=tls) as node:
        await node.connect(node.address, pooled=False)
        assert caplog.messages == []
        trusted.pop()
        await node.reload_tls()
    assert "they admit no client unless names are granted" in caplog.text


@any_name_or_not
async def test_a_listener_warns_once_if_any_name_from_a_system_ca_is_enough(
    company, caplog, settings, is_wide
):
    tls = config(company.issue(LOOPBACK), **settings)
    async with open_node(TrioBackend(), None, tls=tls) as node:
        assert caplog.messages == []
        await node.listen("127.0.0.1:0")
        await node.reload_tls()
    assert ['allowed_identities=["PATTERN"]' in one for one in caplog.messages] == is_wide * [True]


async def test_a_private_ca_gets_no_warning_until_a_reload_adds_a_system_ca(company, caplog):
    trusted = [create_authority("company").certificate_pem]
    tls = config(company.issue(LOOPBACK), trust=[lambda: b"".join(trusted)], **REQUIRED)
    async with open_node(TrioBackend(), tls=tls) as node:
        assert caplog.messages == []
        trusted.append(company.certificate_pem)
        await node.reload_tls()
    assert "from CN=company, which leads to a system CA" in caplog.text


@pytest.fixture
def with_list(authority, tmp_path):
    (path := tmp_path / "ca.crl").write_bytes(authority.revoke([]))
    return config(authority.issue(LOOPBACK), crl_paths=[path])


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({}, "checks no client"),
        ({"accept": "permissive"}, "checks no client"),
        ({"client_auth": "none", "dial": "plaintext"}, "checks nobody"),
        ({**REQUIRED, "accept": "plaintext", "dial": "plaintext"}, "checks nobody"),
        ({"client_auth": "none"}, ""),
        ({"client_auth": "optional", "dial": "plaintext"}, ""),
        ({"allowed_identities": ["!old.example"]}, ""),
        ({"accept": "plaintext"}, ""),
    ],
)
async def test_a_listener_with_a_revocation_list_must_check_somebody(with_list, settings, words):
    found = await refusal(pickle.loads(pickle.dumps(dataclasses.replace(with_list, **settings))))
    assert words in found
    assert bool(found) == bool(words)


async def test_a_gateways_revocation_list_is_known_to_check_its_brokers(authority, with_list):
    own = {"cluster": CLUSTER, "node_id": "b", "tls": config(authority.issue(LOOPBACK))}
    async with open_broker("127.0.0.1:0", topics=Topics(None), **own) as broker:
        settings = {"cluster": CLUSTER, "node_id": "g", "tls": with_list}
        async with open_gateway(
            "127.0.0.1:0", brokers=[broker.node.address], **settings
        ) as gateway:
            assert gateway.node.address


@needs_openssl
@pytest.mark.slow
@pytest.mark.usefixtures("company")
async def test_an_issuing_ca_below_a_system_root_gets_the_warning(authority, tmp_path, caplog):
    new = "openssl req -x509 -newkey ed25519 -nodes"
    shell(f"{new} -subj /CN=root -keyout key -out system.pem", tmp_path)
    shell(f"{new} -subj /CN=issuing -keyout unused -out ca -CA system.pem -CAkey key", tmp_path)
    tls = config(authority.issue(LOOPBACK), trust=[tmp_path / "ca"], **REQUIRED)
    async with open_node(TrioBackend(), tls=tls):
        assert "from CN=issuing, which leads to a system CA" in caplog.text


@pytest.mark.parametrize(
    ("settings", "accept", "is_wide"),
    [
        (REQUIRED, "permissive", True),
        (REQUIRED, "plaintext", True),
        ({**REQUIRED, "accept": "permissive"}, None, True),
        ({**REQUIRED, "accept": "permissive"}, "tls", False),
        ({**REQUIRED, **BOUND_IDS}, "permissive", False),
        ({"client_auth": "optional"}, "permissive", False),
    ],
)
async def test_a_listener_warns_if_plaintext_bypasses_required_certificates(
    authority, caplog, settings, accept, is_wide
):
    tls = config(authority.issue(LOOPBACK), **settings)
    async with open_node(TrioBackend(), tls=tls, accept=accept):
        assert ['use accept="tls"' in one for one in caplog.messages] == is_wide * [True]


@needs_openssl
@pytest.mark.slow
@pytest.mark.parametrize("option", ["-addreject clientAuth", "-addtrust serverAuth", "-trustout"])
def test_ignored_openssl_trust_settings_get_a_warning(authority, tmp_path, option):
    (tmp_path / "ca").write_bytes(authority.certificate_pem)
    shell(f"openssl x509 -in ca {option} > marked; openssl x509 -in marked > stripped", tmp_path)
    marked, stripped = (zt.TLSConfig(trust=[tmp_path / one]) for one in ("marked", "stripped"))
    found = ["trust settings are ignored" in one for one in marked.load().warnings]
    assert found == ([] if option == "-trustout" else [True])
    assert stripped.load().warnings == []
