"""The development CA issues valid certificates and keeps their keys private."""

from __future__ import annotations

import datetime
import errno
import os
import ssl
from contextlib import nullcontext
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from ztransport import certs


def leaf_of(leaf: certs.Leaf) -> x509.Certificate:
    return x509.load_pem_x509_certificates(leaf.chain_pem)[0]


def test_an_issued_certificate_has_its_names_and_both_server_and_client_usage(
    authority: certs.Authority,
) -> None:
    leaf = leaf_of(authority.issue(["localhost", "127.0.0.1", "::1"]))
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["localhost"]
    addresses = names.get_values_for_type(x509.IPAddress)
    assert [str(address) for address in addresses] == ["127.0.0.1", "::1"]
    usages = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usages) == [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    assert not leaf.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


@pytest.mark.parametrize(
    ("kind", "expected"), [("ecdsa", ec.EllipticCurvePrivateKey), ("rsa", rsa.RSAPrivateKey)]
)
def test_an_issued_key_matches_its_certificate(
    authority: certs.Authority, kind: certs.KeyKind, expected: type
) -> None:
    leaf = authority.issue(["localhost"], key=kind)
    key = load_pem_private_key(leaf.key_pem, None)
    assert isinstance(key, expected)
    assert key.public_key() == leaf_of(leaf).public_key()


def test_an_issued_chain_ends_in_the_ca_certificate(authority: certs.Authority) -> None:
    chain = x509.load_pem_x509_certificates(authority.issue(["localhost"]).chain_pem)
    chain[0].verify_directly_issued_by(chain[1])
    assert chain[1] == x509.load_pem_x509_certificate(authority.certificate_pem)
    assert chain[1].extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_an_issued_certificates_validity_period_can_be_chosen(authority: certs.Authority) -> None:
    start = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    end = datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC)
    leaf = leaf_of(authority.issue(["localhost"], not_before=start, not_after=end))
    assert (leaf.not_valid_before_utc, leaf.not_valid_after_utc) == (start, end)


def test_issuing_a_certificate_requires_a_name(authority: certs.Authority) -> None:
    with pytest.raises(ValueError, match="at least one"):
        authority.issue([])


def test_written_certificate_files_load_and_the_key_has_mode_600(
    authority: certs.Authority, tmp_path: Path
) -> None:
    chain, key = authority.issue(["localhost"]).write(tmp_path, "node")
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(chain, key)
    assert key.stat().st_mode & 0o777 == 0o600


def test_a_chain_is_renamed_into_place_and_keeps_its_mode_and_link(authority, tmp_path) -> None:
    old, new = authority.issue(["old"]), authority.issue(["new"])
    chain, key = old.write(tmp_path, "node")
    (target := chain.rename(tmp_path / "target")).chmod(0o640)
    chain.symlink_to(target)
    with chain.open("rb") as reader:
        new.write(tmp_path, "node")
        assert reader.read() == old.chain_pem
    assert (target.read_bytes(), target.stat().st_mode & 0o777) == (new.chain_pem, 0o640)
    assert set(tmp_path.iterdir()) == {chain, key, target}


def test_a_renewed_chain_reaches_its_hard_links(authority, tmp_path) -> None:
    chain, _ = authority.issue(["old"]).write(tmp_path, "node")
    (link := tmp_path / "link").hardlink_to(chain)
    (new := authority.issue(["new"])).write(tmp_path, "node")
    assert link.read_bytes() == new.chain_pem


def test_a_renewed_chain_keeps_its_extended_attributes_but_not_its_age(authority, tmp_path) -> None:
    chain, _ = authority.issue(["old"]).write(tmp_path, "node")
    try:
        os.setxattr(chain, "user.label", b"web")
    except OSError:
        pytest.skip("this file system has no extended attributes")
    os.utime(chain, (0, 0))
    authority.issue(["new"]).write(tmp_path, "node")
    assert os.getxattr(chain, "user.label") == b"web"
    assert chain.stat().st_mtime > 0


@pytest.mark.parametrize("code", [errno.EPERM, errno.EDQUOT])
def test_a_chain_of_another_owner_is_overwritten_unless_space_is_short(
    code, authority, tmp_path, monkeypatch
) -> None:
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    old, new = authority.issue(["old"]), authority.issue(["new"])
    chain, key = old.write(tmp_path, "node")
    monkeypatch.setattr(os, "chown", refuse)
    expected = new if code == errno.EPERM else old
    with chain.open("rb") as reader:
        with nullcontext() if expected is new else pytest.raises(OSError, match="uota"):
            new.write(tmp_path, "node")
        assert (reader.read(), key.read_bytes()) == (expected.chain_pem, expected.key_pem)
    assert set(tmp_path.iterdir()) == {chain, key}


def test_a_leafs_repr_omits_its_private_key(authority: certs.Authority) -> None:
    assert "PRIVATE" not in repr(authority.issue(["localhost"]))


def test_a_der_certificate_with_dashes_in_its_name_is_not_mistaken_for_pem(tmp_path: Path) -> None:
    pem = certs.create_authority("----- test -----").certificate_pem
    (file := tmp_path / "ca.der").write_bytes(ssl.PEM_cert_to_DER_cert(pem.decode()))
    assert certs.read_certificates(file) == [x509.load_pem_x509_certificate(pem)]
