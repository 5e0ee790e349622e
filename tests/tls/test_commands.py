"""The `certs` and `tls check` commands read and verify certificates as nodes do."""

from __future__ import annotations

import base64
import json
import ssl
import subprocess

import pytest

from tests.support.commands import problems, ztransport
from tests.support.openssl import needs_openssl
from ztransport.certs import create_authority


@pytest.mark.slow
def test_certs_show_and_tls_check_read_der_and_openssls_trusted_certificate_format(
    authority, tmp_path
):
    der = ssl.PEM_cert_to_DER_cert(authority.certificate_pem.decode())
    (tmp_path / "ca.der").write_bytes(der)
    chain, key = authority.issue("a").write(tmp_path, "a")
    body = base64.encodebytes(der + b"\x30\x00")
    trusted = b"-----BEGIN TRUSTED CERTIFICATE-----\n%s-----END TRUSTED CERTIFICATE-----\n" % body
    chain.write_bytes(chain.read_bytes().replace(authority.certificate_pem, trusted))
    assert (
        len(json.loads(ztransport("certs", "show", chain, tmp_path / "ca.der", "--json").stdout))
        == 3
    )
    assert ztransport("tls", "check", chain, key, "--trust", tmp_path / "ca.der").returncode == 0


@pytest.mark.slow
def test_tls_check_command_verifies_the_certificate_chain(tmp_path):
    right, wrong = create_authority("same"), create_authority("same")
    ca, _ = wrong.write(tmp_path)
    chain, key = right.issue("a").write(tmp_path, "a")
    for more in (("--trust", ca), (key, "--trust", ca), ("--trust", tmp_path / "none")):
        assert problems(ztransport("tls", "check", chain, *more, "--json"))["error"]
    assert "profile" in ztransport("tls", "check", chain, "--profile", "lax").stderr
    chain.write_bytes(chain.read_bytes().replace(right.certificate_pem, wrong.certificate_pem))
    assert "refuse it" in ztransport("tls", "check", chain, key).stdout


@pytest.mark.slow
def test_tls_check_command_applies_crls_and_allowed_identities(authority, tmp_path):
    good, revoked = authority.issue("good"), authority.issue("revoked")
    (crl := tmp_path / "crl.pem").write_bytes(authority.revoke([revoked]))
    for option in (("--crl", crl), ("--allowed-identity", "good")):
        checks = (
            ztransport("tls", "check", *one.write(tmp_path, "a"), *option)
            for one in (good, revoked)
        )
        assert [done.returncode for done in checks] == [0, 1]


@pytest.mark.slow
@needs_openssl
def test_certs_issue_accepts_an_openssl_ca_and_rejects_an_unusable_one(tmp_path):
    def issue(node, *extensions):
        make = "req -x509 -nodes -newkey rsa:2048 -keyout ca.key -out ca.pem -subj /CN=a"
        more = [word for extension in extensions for word in ("-addext", extension)]
        subprocess.run(["openssl", *make.split(), *more], cwd=tmp_path, check=True)
        return ztransport("certs", "issue", tmp_path, node, node)

    assert issue("a", "subjectKeyIdentifier=none", "authorityKeyIdentifier=none").returncode == 0
    chain, ca = tmp_path / "a.chain.pem", tmp_path / "ca.pem"
    assert ztransport("tls", "check", chain, "--trust", ca).returncode == 0
    assert "no CA:TRUE" in issue("b", "basicConstraints=CA:FALSE").stderr
    (tmp_path / "ca.key").write_text("")
    assert "ca.key: holds no" in ztransport("certs", "issue", tmp_path, "c", "c").stderr


def test_certs_commands_neither_overwrite_a_ca_nor_use_a_mismatched_key(authority, tmp_path):
    ca, key = authority.write(tmp_path)
    key.write_bytes(authority.issue("a").key_pem)
    assert "is not the key of" in ztransport("certs", "issue", tmp_path, "a", "a").stderr
    key.unlink()
    assert "has a CA" in ztransport("certs", "init", tmp_path).stderr
    assert ca.read_bytes() == authority.certificate_pem


@pytest.mark.slow
def test_certs_commands_validate_names_and_validity_days(authority, tmp_path):
    authority.write(tmp_path)
    long = "pod." * 20 + "local"
    assert ztransport("certs", "issue", tmp_path, "a", f"{long},::1").returncode == 0
    assert f"{long}, ::1" in ztransport("certs", "show", tmp_path / "a.chain.pem").stdout
    assert "leave out ports" in ztransport("certs", "issue", tmp_path, "b", "b:9000").stderr
    assert "--name" in ztransport("certs", "init", tmp_path / "new", "--name", "").stderr
    assert ztransport("certs", "issue", tmp_path, "b", "b", "--days", "9999999").returncode == 2
