"""Only ``--upstream-trust`` changes which upstreams an edge trusts; restrictions stay."""

import itertools

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.key_stores import store_of
from tests.support.tls import LOOPBACK, config
from ztransport import certs
from ztransport._tls.reloading import Rotation
from ztransport.cli._edge_upstream import UPSTREAM, upstream_arguments
from ztransport.cli._node import node_arguments, node_table
from ztransport.cli._settings import Settings


def upstream_tls(dial="tls", **options):
    settings = Settings([*UPSTREAM, *node_table("edge")], options)
    return upstream_arguments(settings, node_arguments(settings)["tls"], dial)["upstream_tls"]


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


@pytest.mark.slow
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


@pytest.mark.slow
async def test_renewing_the_listeners_chain_ends_no_connection_to_an_upstream(authority, tmp_path):
    chain, key = map(str, authority.issue("edge").write(tmp_path, "own"))
    options = {"certificate_chain": chain, "private_key": key}
    tls = upstream_tls(**options, upstream_certificate_chain=chain, upstream_private_key=key)
    async with (
        open_node(TrioBackend(), tls=config(authority.issue(LOOPBACK))) as upstream,
        open_node(TrioBackend(), None, tls=tls) as edge,
    ):
        upstream.handle("echo", lambda message: message.payload)
        peer = await edge.connect(upstream.address, pooled=False)
        certs.create_authority("next").issue("edge").write(tmp_path, "own")
        await edge.reload_tls()
        await trio.sleep(11)  # A removal of trust would have taken effect.
        assert await peer.request("echo", b"x") == b"x"


@pytest.mark.slow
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


def test_a_second_key_of_the_listeners_store_is_not_trusted_for_upstreams(authority, tmp_path):
    partner = certs.create_authority("partner")
    (store := tmp_path / "store").write_bytes(
        store_of(a=authority.issue("a"), b=partner.issue("b"))
    )
    tls = upstream_tls(private_key=str(store), upstream_private_key=str(store))
    assert [is_trusted(tls, one.issue("gateway")) for one in (authority, partner)] == [True, False]


UPSTREAM_OPTIONS = {
    "none": {},
    "trust": {"upstream_trust": ["ca.pem"]},
    "system": {"upstream_trust": ["system"]},
    "certificate": {
        "upstream_certificate_chain": "e.chain.pem",
        "upstream_private_key": "e.key.pem",
    },
    "crl": {"upstream_crl": ["empty.crl"]},
}
PAIRS = [
    pytest.param(UPSTREAM_OPTIONS[one] | UPSTREAM_OPTIONS[other], id=f"{one}+{other}")
    for one, other in itertools.combinations_with_replacement(UPSTREAM_OPTIONS, 2)
]
LISTENER = {"certificate_chain": "e.chain.pem", "private_key": "e.key.pem", "trust": ["ca.pem"]}


@pytest.fixture
def old(authority, tmp_path, monkeypatch):
    """Write the files that the tables name, and return the certificate that old.crl revokes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", "ca.pem")
    authority.write(tmp_path)
    authority.issue("edge").write(tmp_path, "e")
    (tmp_path / "empty.crl").write_bytes(authority.revoke([]))
    (tmp_path / "old.crl").write_bytes(authority.revoke([leaf := authority.issue("old")]))
    return leaf


@pytest.mark.parametrize("options", PAIRS)
@pytest.mark.parametrize(
    "restriction",
    [
        {"allowed_identity": ["!old"]},
        {"allowed_identity": ["*", "!old"]},
        {"allowed_identity": ["good"], "verify_hostname": False},
        {"crl": ["old.crl"]},
    ],
    ids=str,
)
def test_no_upstream_option_admits_a_refused_upstream(restriction, options, authority, old):
    tls = upstream_tls(**LISTENER, **restriction, **options)
    assert (is_trusted(tls, authority.issue("good")), is_trusted(tls, old)) == (True, False)


@pytest.mark.usefixtures("old")
@pytest.mark.parametrize("options", PAIRS)
def test_no_upstream_option_drops_a_setting_of_the_handshake(options, caplog):
    given = {"cipher_suite": ["TLS_AES_256_GCM_SHA384"], "group": ["X25519"], "profile": "strict"}
    tls = upstream_tls(**LISTENER, **given, **options, close_at_expiry=True)
    found = tls.cipher_suites, tls.groups, tls.profile, tls.close_at_expiry
    assert found == (("TLS_AES_256_GCM_SHA384",), ("X25519",), "strict", True)
    assert not caplog.messages


@pytest.mark.usefixtures("old")
@pytest.mark.parametrize(
    ("restriction", "dial"),
    [
        ({"allowed_identity": ["worker"]}, "tls"),
        ({"node_identity": ["*=a"]}, "tls"),
        ({"role_identity": ["*=a"]}, "tls"),
        ({"profile": "spiffe"}, "tls"),
        ({"crl": ["old.crl"]}, "tls"),
        ({"allowed_identity": ["!old"]}, "plaintext"),
        ({"crl": ["old.crl"]}, "plaintext"),
    ],
    ids=str,
)
def test_a_restriction_that_cannot_apply_to_upstreams_is_reported(restriction, dial, caplog):
    options = UPSTREAM_OPTIONS["trust" if dial == "tls" else "none"]
    upstream_tls(dial, **LISTENER, **restriction, **options)
    (message,) = caplog.messages
    assert message.startswith(f"--{next(iter(restriction)).replace('_', '-')} ")


@pytest.mark.usefixtures("old")
@pytest.mark.parametrize("is_namesake", [False, True])
def test_the_listeners_crl_need_not_cover_another_ca_of_upstreams(is_namesake, authority, tmp_path):
    subject = x509.load_pem_x509_certificate(authority.certificate_pem).subject
    other = certs.create_authority(next(iter(subject)).value if is_namesake else "other")
    (tmp_path / "other.pem").write_bytes(other.certificate_pem)
    tls = upstream_tls(**LISTENER, crl=["old.crl"], upstream_trust=["other.pem"])
    assert is_trusted(tls, other.issue("gateway"))
    assert "old.crl" in map(str, tls.files())
