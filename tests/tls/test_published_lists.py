"""Revocation lists as CAs publish them: long, partial, out of order, or from a renewed CA."""

import base64
import os

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.pki import Issued


@pytest.fixture
def root():
    return Issued("root")


@pytest.fixture
def load(root, tmp_path):
    def load_lists(*lists, after=None):
        (file := tmp_path / "all.crl").write_bytes(b"".join(lists))
        return zt.TLSConfig(trust=[root.pem], crl_paths=[file])._after(after).load()

    return load_lists


@pytest.mark.parametrize("is_root", [False, True])
def test_only_a_list_that_takes_the_place_of_a_newer_one_gets_a_warning(root, load, is_root):
    ca, rest = (root, b"") if is_root else (Issued("issuing", root), root.crl())
    old, new, material = ca.crl(age=24), ca.crl(), None
    for lists, count in (old, 0), (new, 0), (old + new, 0), (old, 1), (old, 0), (new, 0), (old, 1):
        material = load(rest, lists, after=material)
        assert ["is older than" in text for text in material.warnings] == [True] * count


@pytest.mark.parametrize("is_root", [False, True])
def test_an_expired_list_is_ignored_if_it_has_a_successor(root, load, is_root):
    ca, rest = (root, b"") if is_root else (Issued("issuing", root), root.crl())
    released, revoked = Issued("leaf", ca), Issued("leaf", ca)
    material = load(rest, ca.crl([released.serial], age=72, left=-1), ca.crl([revoked.serial]))
    assert len(material._crl_periods()) == 2 - is_root
    assert released.refusal(material) == ""
    assert "revoked" in revoked.refusal(material)


@pytest.mark.parametrize("left", [1, -1])
def test_the_list_of_a_renewed_ca_does_not_succeed_that_of_the_old_one(root, load, left):
    old, new = Issued("issuing", root), Issued("issuing", root)
    material = load(*(lists := [root.crl(), old.crl(age=72, left=left), new.crl()]))
    assert len(material._crl_periods()) == 2 + (left > 0)
    assert ("out of date" in Issued("leaf", old).refusal(material)) == (left < 0)
    assert Issued("leaf", new).refusal(material) == ""
    assert len(load(*lists, after=material)._crl_periods()) == 3
    assert load(*lists[:2], after=material).warnings == []


def test_the_list_of_an_issuing_ca_needs_its_signature_and_key_usage(root, load):
    only_certificates = x509.KeyUsage(*[False] * 5, True, *[False] * 3)
    leaf = Issued("leaf", ca := Issued("issuing", root, extensions=[only_certificates]))
    assert "lacks cRLSign" in leaf.refusal(load(root.crl(), ca.crl()))
    assert "did not sign" in leaf.refusal(load(root.crl(), Issued("issuing").crl()))
    assert "was revoked" in leaf.refusal(load(root.crl([ca.serial])))


@pytest.mark.parametrize("has_cas", [False, True])
def test_a_list_of_only_leaves_or_only_cas_covers_no_others(root, load, has_cas):
    names = [x509.UniformResourceIdentifier("http://ca.example/list")]
    scope = x509.IssuingDistributionPoint(names, None, not has_cas, has_cas, None, False, False)
    ca = Issued("issuing", root)
    material = load(root.crl(extensions=[scope]), ca.crl())
    covered, other = (ca, root) if has_cas else (root, ca)
    assert Issued("leaf", covered).refusal(material) == ""
    assert "cover only other" in Issued("leaf", other).refusal(material)


def rewritten(der, signer, old, new):
    """Replace bytes in a certificate or a list, and sign it again."""
    try:
        signed = x509.load_der_x509_crl(der).tbs_certlist_bytes
    except ValueError:
        signed = x509.load_der_x509_certificate(der).tbs_certificate_bytes
    assert old in signed
    signed = signed.replace(old, new)
    algorithm = bytes.fromhex("300a06082a8648ce3d040302")  # ecdsa-with-SHA256
    signature = b"\0" + signer.key.sign(signed, ec.ECDSA(hashes.SHA256()))
    content = signed + algorithm + bytes([3, len(signature)]) + signature
    length = len(content).to_bytes(2).lstrip(b"\0")
    return bytes([0x30, 0x80 + len(length)]) + length + content


def test_a_list_revokes_although_the_attributes_in_the_name_of_its_ca_are_unsorted(tmp_path):
    ca = Issued("a+O=b")
    good, bad = Issued("leaf", ca), Issued("leaf", ca)
    attributes = ca.name.public_bytes()[4:]
    change = ca, attributes, attributes[10:] + attributes[:10]
    for one in ca, good, bad:
        one.der = rewritten(one.der, *change)
    crl = rewritten(ca.crl([bad.serial], encoding=Encoding.DER), *change)
    (file := tmp_path / "ca.crl").write_bytes(crl)
    material = zt.TLSConfig(trust=[ca.der], crl_paths=[file]).load()
    assert good.refusal(material) == ""
    assert "revoked" in bad.refusal(material)


def test_a_list_revokes_a_serial_number_that_it_pads_with_zeros(root, load):
    leaf = Issued("leaf", root)
    longer = leaf.serial + (1 << 168)
    crl = root.crl([longer], encoding=Encoding.DER)
    padded = rewritten(crl, root, longer.to_bytes(22), leaf.serial.to_bytes(22))
    assert "revoked" in leaf.refusal(load(padded))


def test_the_error_for_an_unusable_file_names_its_cause(root, load):
    der = root.crl(encoding=Encoding.DER)
    for content, words in [
        (b"<html>Not found</html>", "neither PEM nor complete DER"),
        (der[:-1], "neither PEM nor complete DER"),
        (base64.b64encode(der), "neither PEM nor complete DER"),
        (root.der, "a certificate, not a revocation list"),
        (root.crl(extensions=[x509.DeltaCRLIndicator(1)]), "a delta list.*full list"),
    ]:
        with pytest.raises(zt.ConfigurationError, match=words):
            load(content)


@pytest.mark.slow
def test_a_list_may_exceed_the_limit_of_other_files(root, tmp_path):
    good, bad = Issued("leaf", root), Issued("leaf", root)
    serials = [bad.serial, *(x509.random_serial_number() for _ in range(25_000))]
    (file := tmp_path / "both.pem").write_bytes(root.pem + root.crl(serials))
    material = zt.TLSConfig(trust=[file], crl_paths=[file]).load()
    assert good.refusal(material) == ""
    assert "revoked" in bad.refusal(material)
    os.truncate(file, (64 << 20) + 1)
    with pytest.raises(zt.ConfigurationError, match="larger than 67108864 bytes"):
        zt.TLSConfig(trust=[root.pem], crl_paths=[file]).load()


async def test_a_failed_reload_admits_only_whom_the_old_or_the_new_trust_does(root, tmp_path):
    cas = [Issued(name, root) for name in ("known", "added", "excluded")]
    own, leaves = Issued("leaf", root), [Issued("leaf", ca) for ca in cas]
    (file := tmp_path / "all.crl").write_bytes(root.crl(age=2) + cas[0].crl(age=2))
    keys, trusts = [own.key_pem], [root.pem]
    tls = own.tls(private_key=lambda: keys[-1], trust=[lambda: trusts[-1]], crl_paths=[file])
    async with open_node(TrioBackend(), tls=tls) as node:
        assert leaves[0].refusal(node._rotation.material) == ""
        keys.append(root.key_pem)
        file.write_bytes(b"".join(ca.crl() for ca in (root, *cas)))
        for trust, count in (cas[1].pem, 2), (root.pem, 3), (b"unreadable", 1):
            trusts.append(trust)
            with pytest.raises(zt.ConfigurationError):
                await node.reload_tls()
            material = node._rotation.material
            assert [one for one in leaves if not one.refusal(material)] == leaves[:count]


async def test_a_first_list_applies_despite_a_bad_key_with_the_default_trust(root, tmp_path):
    own, ca = Issued("leaf", root), Issued("issuing", root)
    (file := tmp_path / "all.crl").write_bytes(root.crl())
    tls = own.tls(root, private_key=[own.key_pem].pop, crl_paths=[file])
    async with open_node(TrioBackend(), tls=tls) as node:
        file.write_bytes(root.crl() + ca.crl())
        with pytest.raises(IndexError):
            await node.reload_tls()
        assert Issued("leaf", ca).refusal(node._rotation.material) == ""
