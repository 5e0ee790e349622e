"""Invalid TLS settings are rejected, and the certificate commands agree with nodes."""

from __future__ import annotations

import base64
import dataclasses
import json
import ssl
import subprocess
from pathlib import Path

import pytest

import ztransport as zt
from tests.abuse.secrecy import fragments
from tests.support.commands import problems, run
from tests.support.openssl import needs_openssl
from tests.support.tls import config
from ztransport import certs
from ztransport.certs import create_authority

UNMATCHABLE_PATTERNS = [
    "10.0.0.0/24",
    "10.0.*",
    "10.0.0.07",
    " a.example",
    "a.example\n",
    "DNS:a",
    "a:9000",
    "a.example.",
    "a,b",
    "[::1]",
    "URI:spiffe://a/b",
    "spiffe://a",
    "spiffe://a/b/",
    "node-?",
]


@pytest.mark.parametrize("pattern", UNMATCHABLE_PATTERNS)
def test_an_unmatchable_identity_pattern_is_an_error_in_a_denial_and_a_warning_in_a_grant(authority, pattern):
    leaf = authority.issue("a")
    with pytest.raises(zt.ConfigurationError, match="can never match"):
        config(leaf, allowed_identities=(f"!{pattern}",)).load()
    for grant in ({"allowed_identities": (pattern,)}, {"node_identities": {"*": pattern}}):
        assert "can never match" in " ".join(config(leaf, **grant).load().warnings)


async def test_a_denied_ipv6_address_matches_in_any_spelling(authority):
    denials = ("!2001:DB8:0:0::07", "!10.**", "!fe80:*", "!*.a_b.example", "!spiffe://a/**")
    own = config(authority.issue("127.0.0.1"), allowed_identities=denials)
    other = config(authority.issue("2001:db8::7"))
    async with (
        zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=own) as server,
        zt.open_node(None, cluster="c", node_id="b", tls=other) as client,
    ):
        with pytest.raises(zt.IdentityNotAllowed):
            await client.connect(server.address)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("cipher_suites", "TLS_AES_128_GCM_SHA256"),
        ("groups", ""),
        ("allowed_identities", (None,)),
        ("node_identities", "a"),
        ("verify_hostname", None),
        ("accept", ""),
        ("private_key_path", ""),
        ("crl_paths", ("",)),
    ],
)
def test_a_malformed_tls_config_value_is_rejected_by_field_name(name, value):
    with pytest.raises(zt.ConfigurationError, match=name):
        zt.TLSConfig(**{name: value})


@pytest.mark.parametrize("name", [field.name for field in dataclasses.fields(zt.TLSConfig)])
def test_a_private_key_passed_in_any_config_field_is_never_printed(authority, name, caplog):
    key = authority.issue("a").key_pem.decode()
    forms = key, key.encode(), Path(key), "".join(key.splitlines()[1:-1])
    for value in (*forms, *((form,) for form in forms), {"a": key}):
        text = ""
        try:
            text = repr(tls := zt.TLSConfig(**{name: value}))
            tls.load()
        except (zt.ConfigurationError, TypeError) as error:
            text += repr(error)
        assert key.splitlines()[2][:24] not in text + caplog.text


def test_an_iterator_of_allowed_identities_is_stored_as_a_tuple():
    assert zt.TLSConfig(allowed_identities=iter(["a"])).allowed_identities == ("a",)


def test_a_pem_string_is_treated_as_content_and_not_as_a_path(authority):
    leaf = authority.issue("a")
    chain, key = leaf.chain_pem.decode(), leaf.key_pem.decode()
    tls = zt.TLSConfig(certificate_chain=chain, private_key=key, trust=(chain,))
    tls.load()
    assert tls.files() == ()
    assert "BEGIN" not in repr(tls)


def test_a_crl_inside_a_trust_file_is_rejected_with_the_remedy(authority):
    with pytest.raises(zt.ConfigurationError, match="crl_paths"):
        zt.TLSConfig(trust=(authority.certificate_pem + authority.revoke([]),)).load()


def test_cert_commands_read_der_and_trusted_certificate_files(authority, tmp_path):
    der = ssl.PEM_cert_to_DER_cert(authority.certificate_pem.decode())
    (tmp_path / "ca.der").write_bytes(der)
    chain, key = authority.issue("a").write(tmp_path, "a")
    body = base64.encodebytes(der + b"\x30\x00")
    trusted = b"-----BEGIN TRUSTED CERTIFICATE-----\n%s-----END TRUSTED CERTIFICATE-----\n" % body
    chain.write_bytes(chain.read_bytes().replace(authority.certificate_pem, trusted))
    assert len(json.loads(run("certs", "show", chain, tmp_path / "ca.der", "--json").stdout)) == 3
    assert run("tls", "check", chain, key, "--trust", tmp_path / "ca.der").exit_code == 0


def test_tls_check_command_verifies_the_certificate_chain(tmp_path):
    right, wrong = create_authority("same"), create_authority("same")
    ca, _ = wrong.write(tmp_path)
    chain, key = right.issue("a").write(tmp_path, "a")
    for more in (("--trust", ca), (key, "--trust", ca), ("--trust", tmp_path / "none")):
        assert problems(run("tls", "check", chain, *more, "--json"))["error"]
    assert "profile" in str(run("tls", "check", chain, "--profile", "lax").exception)
    chain.write_bytes(chain.read_bytes().replace(right.certificate_pem, wrong.certificate_pem))
    assert "refuse it" in run("tls", "check", chain, key).stdout


def test_tls_check_command_applies_crls_and_allowed_identities(authority, tmp_path):
    good, revoked = authority.issue("good"), authority.issue("revoked")
    (crl := tmp_path / "crl.pem").write_bytes(authority.revoke([revoked]))
    for option in (("--crl", crl), ("--allowed-identity", "good")):
        checks = (
            run("tls", "check", *one.write(tmp_path, "a"), *option) for one in (good, revoked)
        )
        assert [done.exit_code for done in checks] == [0, 1]


@needs_openssl
def test_certs_issue_accepts_an_openssl_ca_and_rejects_an_unusable_one(tmp_path):
    def issue(node, *extensions):
        make = "req -x509 -nodes -newkey rsa:2048 -keyout ca.key -out ca.pem -subj /CN=a"
        more = [word for extension in extensions for word in ("-addext", extension)]
        subprocess.run(["openssl", *make.split(), *more], cwd=tmp_path, check=True)
        return run("certs", "issue", tmp_path, node, node)

    assert issue("a", "subjectKeyIdentifier=none", "authorityKeyIdentifier=none").exit_code == 0
    chain, ca = tmp_path / "a.chain.pem", tmp_path / "ca.pem"
    assert run("tls", "check", chain, "--trust", ca).exit_code == 0
    assert "no CA:TRUE" in str(issue("b", "basicConstraints=CA:FALSE").exception)
    (tmp_path / "ca.key").write_text("")
    assert "ca.key: holds no" in str(run("certs", "issue", tmp_path, "c", "c").exception)


def test_certs_commands_neither_overwrite_a_ca_nor_use_a_mismatched_key(authority, tmp_path):
    ca, key = authority.write(tmp_path)
    key.write_bytes(authority.issue("a").key_pem)
    assert "is not the key of" in str(run("certs", "issue", tmp_path, "a", "a").exception)
    key.unlink()
    assert "has a CA" in str(run("certs", "init", tmp_path).exception)
    assert ca.read_bytes() == authority.certificate_pem


def test_certs_commands_validate_names_and_validity_days(authority, tmp_path):
    authority.write(tmp_path)
    long = "pod." * 20 + "local"
    assert run("certs", "issue", tmp_path, "a", f"{long},::1").exit_code == 0
    assert f"{long}, ::1" in run("certs", "show", tmp_path / "a.chain.pem").stdout
    assert "leave out ports" in str(run("certs", "issue", tmp_path, "b", "b:9000").exception)
    assert "--name" in str(run("certs", "init", tmp_path / "new", "--name", "").exception)
    assert run("certs", "issue", tmp_path, "b", "b", "--days", "9999999").exit_code == 2




def test_tls_config_repr_omits_trust_bytes_that_contain_a_key(authority: certs.Authority) -> None:
    leaf = authority.issue(["127.0.0.1"])
    config = zt.TLSConfig(trust=(leaf.chain_pem + leaf.key_pem, "chain"))
    text = (repr(config) + str(config)).encode()
    assert not any(piece in text for piece in fragments(leaf.key_pem))
