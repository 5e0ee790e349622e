"""Reading settings files: encodings and line endings, size limits, and keys given as paths."""

import base64
import os
from functools import partial

import argon2
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

import ztransport as zt
from tests.support.commands import ztransport
from ztransport._formats import files as _files
from ztransport._tls.settings import read_password
from ztransport._zeebe.yaml import read_yaml
from ztransport.cli import members
from ztransport.edge import Access, _users
from ztransport.edge._access import interceptor
from ztransport.edge.audit import AuditLog
from ztransport.edge.audit._signed_log import SigningKey, VerifierKey
from ztransport.edge.tokens import Tokens

HASH = argon2.PasswordHasher(1, 8, 1).hash("pw")
KEY = SigningKey("edge", Ed25519PrivateKey.generate())
READERS = {
    "users": (_users.read, f"ada:{HASH}\nzoë:{HASH}\n", {"ada": (HASH,), "zoë": (HASH,)}),
    "rules": (
        interceptor.read,
        '[[allow]]\ncallers = "zoë"\ncalls = "*"\n',
        (interceptor.Rule(callers="zoë", calls="*"),),
    ),
    "config": (partial(_files.read_toml, remedy=""), 'cluster = "c"\n', {"cluster": "c"}),
    "zeebe": (read_yaml, "a:\n  b: c\n", [{"a": {"b": "c"}}]),
    "gossip key": (members.read_key, "ab" * 32 + "\n", b"\xab" * 32),
    "verifier key": (lambda p: str(VerifierKey.load(p)), f"{KEY.verifier}\n", str(KEY.verifier)),
}
VARIANTS = {
    "clean": str.encode,
    "mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "spaces": lambda text: text.replace("\n", " \t\n  \n").encode(),
    "comments": lambda text: ("# a: b\n" + text.replace("\n", " # note\n")).encode(),
    "no last newline": lambda text: text.rstrip().encode(),
}


@pytest.fixture
def link(tmp_path):
    (tmp_path / "file").touch(0o600)
    (tmp_path / "link").symlink_to("file")
    return tmp_path / "link"


@pytest.mark.parametrize("variant", VARIANTS)
def test_encoding_line_endings_and_comments_do_not_change_what_a_file_means(link, variant):
    for read, text, expected in READERS.values():
        link.write_bytes(VARIANTS[variant](text))
        assert read(link) == expected
    KEY.write(key := link.with_name("key"))
    link.write_bytes(VARIANTS[variant](key.read_text()))
    assert SigningKey.load(link).sign(b"") == KEY.sign(b"")


def test_a_password_file_is_stripped_of_only_its_bom_and_line_ending(link):
    link.write_bytes("\ufeff # two words \r\n".encode())
    assert read_password(link) == b" # two words "


def test_every_kind_of_settings_file_is_refused_if_it_has_4_gib(link):
    os.truncate(link, 1 << 32)
    for read in (*(one[0] for one in READERS.values()), read_password, SigningKey.load):
        with pytest.raises(zt.ConfigurationError, match="is larger than"):
            read(link)


def test_toml_at_the_size_and_nesting_limits_is_read_and_beyond_them_refused(link):
    link.write_text("a = " + "[" * 64 + "]" * 64)
    assert _files.read_toml(link, "", 132)
    with pytest.raises(zt.ConfigurationError, match="larger than 131"):
        _files.read_toml(link, "", 131)
    for text in ("a = " + "[" * 65 + "]" * 65, "a = " + "[" * 9_000, "a" + ".a" * 400_000 + "=1"):
        link.write_text(text)
        with pytest.raises(zt.ConfigurationError, match="deeper than 64"):
            _files.read_toml(link, "")


@pytest.mark.parametrize("form", ["[*a{0}, *a{0}]", "{{<<: [*a{0}, *a{0}]}}"])
def test_exponential_or_recursive_yaml_aliases_are_refused(link, form):
    levels = "".join(f"a{n + 1}: &a{n + 1} {form.format(n)}\n" for n in range(30))
    for text in ("a0: &a0 {x: 1}\n" + levels, "a: &a [*a]"):
        link.write_text(text)
        with pytest.raises(zt.ConfigurationError, match="aliases expanded|deeper than"):
            read_yaml(link)


def test_removing_a_user_follows_a_symlink_and_keeps_comments(link):
    link.write_text(f"#eve:{HASH}\nada:{HASH}\nbob:{HASH} # on call\nada:{HASH}\n")
    assert ztransport("users", "remove", str(link), "ada").returncode == 0
    assert link.with_name("file").read_text() == f"#eve:{HASH}\nbob:{HASH} # on call\n"
    assert list(_users.read(link)) == ["bob"]


def test_errors_hide_a_secret_key_passed_in_place_of_a_file_path(authority, tmp_path):
    pem = authority.issue("a").key_pem.decode()
    KEY.write(tmp_path / "key")
    forms = [pem, pem.replace("\n", "\\n"), "".join(pem.splitlines()[1:-1]), "ab" * 32]
    forms += [base64.b64encode(pem.encode()).decode(), (tmp_path / "key").read_text().strip()]
    zeebe = "ZEEBE_BROKER_NETWORK_SECURITY_"
    uses = [
        lambda key: zt.TLSConfig(private_key_path=key),
        lambda key: zt.TLSConfig(private_key=lambda: key).load(),
        lambda key: zt.TLSConfig(trust=(key,)).load(),
        lambda key: zt.TLSConfig(crl_paths=(key,)),
        lambda key: zt.zeebe_security(
            None, environ={zeebe + "ENABLED": "1", zeebe + "KEYSTORE_FILEPATH": key}
        ),
        lambda key: Tokens("https://localhost", "a", trust=key),
        partial(AuditLog, tmp_path),
        VerifierKey,
        Access,
        members.read_key,
    ]
    for key in forms:
        for use in uses:
            with pytest.raises(zt.ConfigurationError) as raised:
                use(key)
            assert key[40:60] not in str(raised.value)


def test_an_oversized_users_file_gets_no_advice_to_create_it(link):
    os.truncate(link, _files.TABLE_BYTES_MAX + 1)
    with pytest.raises(zt.ConfigurationError, match=r"is larger than \d+ bytes; remove users"):
        _users.read(link)
