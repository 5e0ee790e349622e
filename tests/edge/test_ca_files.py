"""A CA file verifies the same servers for providers and directories as it does for nodes."""

import datetime
import ssl
from contextlib import suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import ztransport as zt
from ztransport.edge.authentication._trust import client_context

PEM, DER = serialization.Encoding.PEM, serialization.Encoding.DER


def issue(name, signer=None, *extensions, is_ca=True):
    """Issue a certificate that lacks the extensions which OpenSSL's strict mode requires."""
    key, subject = (
        ec.generate_private_key(ec.SECP256R1()),
        x509.Name.from_rfc4514_string(f"CN={name}"),
    )
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    issuer = signer[1].subject if signer else subject
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, now - day, now + day)
    for one in (x509.BasicConstraints(is_ca, None), *extensions):
        builder = builder.add_extension(one, critical=False)
    return key, builder.sign(signer[0] if signer else key, hashes.SHA256())


ROOT = issue("root", None, x509.NameConstraints([x509.DNSName("example")], None))
ISSUING = issue("issuing", ROOT)
CAS = {"root": ROOT, "issuing": ISSUING, "sibling": issue("sibling", ROOT)}


def connects(context, host, key, chain, folder):
    secret = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "server").write_bytes(secret + b"".join(one.public_bytes(PEM) for one in chain))
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(folder / "server")
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(down, up, server_hostname=host)
    for side in client, serving.wrap_bio(up, down, server_side=True):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    try:
        client.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


def node_accepts(file, chain):
    try:
        zt.TLSConfig(trust=(file,)).load().verify_chain([one.public_bytes(DER) for one in chain])
    except zt.TLSError:
        return False
    return True


@pytest.mark.parametrize(
    "default_flags", [0, ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN]
)
@pytest.mark.parametrize(
    ("trusted", "host", "sends_issuer", "expected"),
    [
        ("root", "id.example", True, True),
        ("root", "id.example", False, False),
        ("issuing", "id.example", False, True),
        ("root issuing", "id.example", False, True),
        ("root issuing", "id.elsewhere", True, False),  # the root's name constraint applies
        ("sibling", "id.example", True, False),
        ("leaf", "id.example", False, True),
    ],
)
def test_a_ca_file_means_the_same_as_for_a_node_whatever_pythons_defaults(
    trusted, host, sends_issuer, expected, default_flags, tmp_path, monkeypatch
):
    def create(**options):
        context = original(**options)
        context.verify_flags = default_flags
        return context

    original = ssl.create_default_context
    monkeypatch.setattr(ssl, "create_default_context", create)
    leaf = issue(host, ISSUING, x509.SubjectAlternativeName([x509.DNSName(host)]), is_ca=False)
    chain = [leaf[1], ISSUING[1]] if sends_issuer else [leaf[1]]
    pems = [(CAS | {"leaf": leaf})[name][1].public_bytes(PEM) for name in trusted.split()]
    (file := tmp_path / "trust").write_bytes(b"".join(pems))
    assert connects(client_context(file), host, leaf[0], chain, tmp_path) == expected
    assert node_accepts(file, chain) == expected


def test_ignored_parts_of_a_ca_file_are_reported_once(authority, tmp_path, caplog):
    malformed = ssl.DER_cert_to_PEM_cert(b"\x30\x00").encode()
    (file := tmp_path / "ca").write_bytes(
        malformed + authority.certificate_pem + authority.revoke([])
    )
    for _ in range(2):
        assert len(client_context(file).get_ca_certs()) == 1
    first, second = caplog.messages
    assert "it is malformed" in first
    assert "revocation list, which has no effect" in second


def test_system_names_the_systems_cas(authority, tmp_path, monkeypatch):
    (tmp_path / "ca").write_bytes(authority.certificate_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca"))
    assert len(client_context("system").get_ca_certs()) == 1


def test_a_file_of_only_comments_trusts_not_even_the_systems_cas(tmp_path, monkeypatch):
    key, leaf = issue(
        "a", ROOT, x509.SubjectAlternativeName([x509.DNSName("a.example")]), is_ca=False
    )
    (tmp_path / "system").write_bytes(ROOT[1].public_bytes(PEM))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system"))
    (tmp_path / "ca").write_text("# nobody\n")
    assert connects(client_context(None), "a.example", key, [leaf], tmp_path)
    assert not connects(client_context(tmp_path / "ca"), "a.example", key, [leaf], tmp_path)


def test_stray_bytes_are_logged_as_an_error(tmp_path, caplog):
    (tmp_path / "ca").write_bytes(ROOT[1].public_bytes(PEM) + ISSUING[1].public_bytes(DER))
    assert len(client_context(tmp_path / "ca").get_ca_certs()) == 1
    assert [(one.levelname, "binary data" in one.message) for one in caplog.records] == [
        ("ERROR", True)
    ]
