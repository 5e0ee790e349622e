"""A listener warns if it admits more than it seems to, and the setting that it names closes it."""

import pytest

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.openssl import needs_openssl, shell
from tests.support.tls import LOOPBACK, config
from ztransport.certs import create_authority

BOUND_IDS = {"node_identities": {"*": "{node_id}.example"}}
REQUIRED = {"client_auth": "required"}


@pytest.fixture
def public(tmp_path, monkeypatch):
    """Return the system's only CA."""
    ca = create_authority("public")
    (tmp_path / "system.pem").write_bytes(ca.certificate_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    return ca


@pytest.mark.parametrize(
    ("settings", "is_wide"),
    [
        (REQUIRED, True),
        ({"client_auth": "optional"}, True),
        ({**REQUIRED, "trust": ["system"]}, True),
        ({"allowed_identities": ["!old.example"]}, True),
        ({"allowed_identities": ["a.example", "**"]}, True),
        ({"node_identities": {"*": "{node_id}"}}, True),
        ({"role_identities": {"*": "{role}.example"}}, True),
        ({}, False),
        ({"trust": ["system"]}, False),
        ({**REQUIRED, "allowed_identities": ["*.example"]}, False),
        (BOUND_IDS, False),
    ],
)
async def test_a_listener_warns_once_if_any_name_from_a_system_ca_is_enough(
    public, caplog, settings, is_wide
):
    tls = config(public.issue(LOOPBACK), **settings)
    async with open_node(TrioBackend(), None, tls=tls) as node:
        assert caplog.messages == []
        await node.listen("127.0.0.1:0")
        await node.reload_tls()
    assert ['allowed_identities=["PATTERN"]' in one for one in caplog.messages] == is_wide * [True]


async def test_a_private_ca_gets_no_warning_until_a_reload_adds_a_system_ca(public, caplog):
    trusted = [create_authority("public").certificate_pem]
    tls = config(public.issue(LOOPBACK), trust=[lambda: b"".join(trusted)], **REQUIRED)
    async with open_node(TrioBackend(), tls=tls) as node:
        assert caplog.messages == []
        trusted.append(public.certificate_pem)
        await node.reload_tls()
    assert "from CN=public, which leads to a system CA" in caplog.text


@needs_openssl
@pytest.mark.slow
@pytest.mark.usefixtures("public")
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
