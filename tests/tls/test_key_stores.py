"""A PKCS#12 store gives only the chain of the key that is used."""

from dataclasses import replace

import pytest

import ztransport as zt
from tests.support.key_stores import chain_of, store_of
from ztransport import certs
from ztransport._ztransport import Material

OWN = certs.create_authority("own")


def trusts(material, authority):
    try:
        material.verify_chain(chain_of(authority.issue("admin.example")))
    except zt.TLSError:
        return False
    return True


@pytest.mark.parametrize("partner_name", ["partner", "own"])
@pytest.mark.parametrize(
    "options",
    ["private_key", "private_key certificate_chain", "client_private_key", "trust"],
)
def test_the_ca_of_a_second_key_is_not_trusted(options, partner_name, caplog):
    partner = certs.create_authority(partner_name)
    store = store_of(first=OWN.issue("edge"), second=partner.issue("other"))
    settings = {name: (store,) if name == "trust" else store for name in options.split()}
    material = zt.TLSConfig(**settings).load()
    assert (trusts(material, OWN), trusts(material, partner)) == (True, False)
    assert "holds 2 keys" in caplog.text
    assert '"first" for "CN=edge"' in caplog.text


def test_a_chain_has_each_issuer_once_and_no_certificate_of_another_key():
    first = OWN.issue("edge")
    store = store_of(a=first, b=OWN.issue("b"), c=certs.create_authority("c").issue("c"))
    assert Material.read_chain(store, None) == chain_of(first)
    assert len(Material.read_certificates(store)) == 6


def test_a_ca_outside_the_chain_is_trusted_only_if_the_store_is_named_as_trust(caplog):
    other, leaf = certs.create_authority("other"), OWN.issue("edge")
    store = store_of(only=replace(leaf, chain_pem=leaf.chain_pem + other.certificate_pem))
    assert not trusts(zt.TLSConfig(private_key=store).load(), other)
    assert 'outside the chain of its key, such as "CN=other"' in caplog.text
    assert trusts(zt.TLSConfig(private_key=store, trust=(store,)).load(), other)


def test_a_store_with_one_key_and_its_chain_causes_no_warning(caplog):
    assert trusts(zt.TLSConfig(private_key=store_of(only=OWN.issue("edge"))).load(), OWN)
    assert not caplog.messages


def test_a_crl_in_a_trust_file_is_reported_even_if_there_are_other_lists(tmp_path, caplog):
    (bundle := tmp_path / "bundle").write_bytes(OWN.certificate_pem + OWN.revoke([]))
    (other := tmp_path / "other").write_bytes(OWN.revoke([]))
    zt.TLSConfig(trust=(bundle,), crl_paths=(bundle,)).load()
    assert not caplog.messages
    zt.TLSConfig(trust=(bundle,), crl_paths=(other,)).load()
    assert "has no effect here" in caplog.text
