"""Invalid TLS settings are rejected, and keys in them are never printed."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

import ztransport as zt
from tests.stress.abuse.secrecy import fragments
from tests.support.tls import config
from ztransport import certs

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
def test_a_deny_pattern_that_can_never_match_is_an_error_and_an_allow_pattern_a_warning(
    authority, pattern
):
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


def test_tls_config_repr_omits_trust_bytes_that_contain_a_key(authority: certs.Authority) -> None:
    leaf = authority.issue(["127.0.0.1"])
    config = zt.TLSConfig(trust=(leaf.chain_pem + leaf.key_pem, "chain"))
    text = (repr(config) + str(config)).encode()
    assert not any(piece in text for piece in fragments(leaf.key_pem))
