"""Only ``--upstream-trust`` changes which upstreams an edge trusts."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12

import ztransport as zt
from ztransport import certs
from ztransport._core.tls_reload import Rotation
from ztransport.cli._edge_upstream import UPSTREAM, upstream_arguments
from ztransport.cli._node import node_arguments, node_table
from ztransport.cli._settings import Settings


def upstream_tls(**options):
    settings = Settings([*UPSTREAM, *node_table("edge")], options)
    return upstream_arguments(settings, node_arguments(settings)["tls"], "tls")["upstream_tls"]


def is_trusted(tls, leaf):
    chain = x509.load_pem_x509_certificates(leaf.chain_pem)
    try:
        tls.load().verify_chain([one.public_bytes(serialization.Encoding.DER) for one in chain])
    except zt.TLSError:
        return False
    return True


def key_store(own):
    leaf, *issuers = x509.load_pem_x509_certificates(own.chain_pem)
    private = serialization.load_pem_private_key(own.key_pem, None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    return pkcs12.serialize_key_and_certificates(b"edge", private, leaf, issuers, encryption)


@pytest.mark.parametrize("listener", ["default", "chain", "file", "pkcs12"])
def test_a_client_certificate_for_upstreams_changes_neither_trust_nor_revocation(
    listener, authority, tmp_path, monkeypatch
):
    other = certs.create_authority("other")
    (tmp_path / "system.pem").write_bytes(other.certificate_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    own, good, revoked = (authority.issue([name]) for name in ("edge", "good", "revoked"))
    (tmp_path / "crl.pem").write_bytes(authority.revoke([revoked]))
    chain, key = map(str, own.write(tmp_path, "own"))
    options = {"certificate_chain": chain, "private_key": key}
    if listener == "pkcs12":
        (tmp_path / "own.key.pem").write_bytes(key_store(own))
        monkeypatch.setenv("STORE_PASSWORD", "secret")
        options = {"private_key": key, "private_key_password": "env:STORE_PASSWORD"}
    elif listener != "default":
        options["trust"] = ["chain" if listener == "chain" else chain]
    chain, key = map(str, other.issue(["edge"]).write(tmp_path, "client"))
    options |= {"upstream_certificate_chain": chain, "upstream_private_key": key}

    tls = upstream_tls(**options)
    assert (is_trusted(tls, good), is_trusted(tls, other.issue(["stranger"]))) == (True, False)
    tls = upstream_tls(**options, crl=[str(tmp_path / "crl.pem")])
    assert (is_trusted(tls, good), is_trusted(tls, revoked)) == (True, False)


@pytest.mark.parametrize("names", [["private_key"], ["private_key", "certificate_chain"]])
def test_the_trust_for_upstreams_follows_the_listeners_key_store(
    names, authority, tmp_path, monkeypatch
):
    monkeypatch.setenv("STORE_PASSWORD", "secret")
    (store := tmp_path / "store").write_bytes(key_store(authority.issue(["edge"])))
    chain, key = map(str, authority.issue(["edge"]).write(tmp_path, "client"))
    options = dict.fromkeys(names, str(store)) | {"private_key_password": "env:STORE_PASSWORD"}
    tls = upstream_tls(**options, upstream_certificate_chain=chain, upstream_private_key=key)
    (rotation := Rotation(tls)).load()
    (tmp_path / "next").write_bytes(key_store((new := certs.create_authority("new")).issue(["e"])))
    (tmp_path / "next").replace(store)
    assert rotation.look() is not None
    assert [is_trusted(tls, one.issue(["gateway"])) for one in (authority, new)] == [False, True]


def test_a_revocation_list_for_upstreams_adds_to_that_of_the_listener(authority, tmp_path):
    own, *upstreams = (authority.issue([name]) for name in ("edge", "good", "first", "second"))
    chain, key = map(str, own.write(tmp_path, "own"))
    options = {"certificate_chain": chain, "private_key": key}
    for name, revoked in zip(("crl", "upstream_crl"), upstreams[1:], strict=True):
        (tmp_path / name).write_bytes(authority.revoke([revoked]))
        options[name] = [str(tmp_path / name)]
    tls = upstream_tls(**options)
    assert [is_trusted(tls, one) for one in upstreams] == [True, False, False]


@pytest.mark.parametrize(
    ("patterns", "verify_hostname", "expected"),
    [(["worker"], True, True), (["worker"], False, False), (["*", "!gateway"], True, False)],
)
def test_an_upstream_needs_an_allowed_identity_unless_its_host_name_is_verified(
    patterns, verify_hostname, expected, authority, tmp_path
):
    chain, key = map(str, authority.issue(["edge"]).write(tmp_path, "own"))
    options = {"certificate_chain": chain, "private_key": key}
    options |= {f"upstream_{name}": value for name, value in options.items()}
    tls = upstream_tls(**options, allowed_identity=patterns, verify_hostname=verify_hostname)
    assert is_trusted(tls, authority.issue(["gateway"])) == expected


def test_a_plaintext_edge_has_no_trust_for_upstreams_to_inherit():
    with pytest.raises(zt.ConfigurationError, match="needs --upstream-trust"):
        upstream_tls(plaintext=True, upstream_certificate_chain="a", upstream_private_key="b")


def test_a_server_name_for_upstreams_without_tls_is_reported(caplog):
    assert upstream_tls(plaintext=True, upstream_server_name="zeebe.example") is None
    assert "--upstream-server-name has no effect" in caplog.text
