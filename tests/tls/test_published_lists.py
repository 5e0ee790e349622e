"""Revocation lists as CAs publish them: long, partial, out of order, or from a renewed CA."""

import base64
import json
import os
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7
from cryptography.x509.name import _ASN1Type

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.pki import Issued

POINT = [x509.UniformResourceIdentifier("http://ca.example/list")]
PARTIAL = [x509.IssuingDistributionPoint(POINT, None, False, False, None, False, False)]
NAMES_POINT = [x509.CRLDistributionPoints([x509.DistributionPoint(POINT, None, None, None)])]
ONLY_CERTIFICATES = [x509.KeyUsage(*[False] * 5, True, *[False] * 3)]


@pytest.fixture
def root():
    return Issued("root")


@pytest.fixture
def load(root, tmp_path):
    def load_lists(*lists, after=None, trust=(root,), own=None):
        (file := tmp_path / "all.crl").write_bytes(b"".join(lists))
        configure = own.tls if own else zt.TLSConfig
        return configure(trust=[one.pem for one in trust], crl_paths=[file])._after(after).load()

    return load_lists


@pytest.mark.parametrize("is_root", [False, True])
def test_only_a_list_that_takes_the_place_of_a_newer_one_gets_a_warning(root, load, is_root):
    ca, rest = (root, b"") if is_root else (Issued("issuing", root), root.crl())
    old, new, material = ca.crl(age=24), ca.crl(), None
    for lists, count in (old, 0), (new, 0), (old + new, 0), (old, 1), (old, 0), (new, 0), (old, 1):
        material = load(rest, lists, after=material)
        assert ["is older than" in text for text in material.warnings] == [True] * count


@pytest.mark.parametrize("is_root", [False, True])
def test_an_older_list_adds_its_revocations_and_only_a_newer_one_lifts_any(root, load, is_root):
    ca, rest = (root, b"") if is_root else (Issued("issuing", root), root.crl())
    first, second, good = leaves = [Issued("leaf", ca) for _ in range(3)]
    material = None
    for lists, expected in [
        (ca.crl([first.serial], age=2), [first]),
        (ca.crl([second.serial], age=4), [first, second]),
        (ca.crl(age=5), [first, second]),
        (ca.crl(age=3), [first]),
        (ca.crl(age=1), []),
    ]:
        material = load(rest, lists, after=material)
        assert [one for one in leaves if "was revoked" in one.refusal(material)] == expected
        assert good.refusal(material) == ""


@pytest.mark.parametrize(
    ("age", "number", "is_lifted"),
    [
        (1, 256, True),
        (1, 255, True),
        (1, None, True),
        (1, 254, False),
        (2, 256, True),
        (2, 255, False),
        (3, 256, False),
    ],
)
def test_a_list_lifts_a_revocation_only_if_date_and_number_agree_that_it_is_later(
    root, load, age, number, is_lifted
):
    leaf, now = Issued("leaf", root), datetime.now(UTC)
    key = [x509.AuthorityKeyIdentifier(b"root", None, None)]
    before = load(root.crl([leaf.serial], age=2, number=255, now=now))
    material = load(root.crl(age=age, number=number, now=now, extensions=key), after=before)
    assert ("was revoked" not in leaf.refusal(material)) == is_lifted
    assert (material.warnings == []) == is_lifted
    assert Issued("leaf", root).refusal(material) == ""
    assert leaf.refusal(load(root.crl(age=0, number=257), after=material)) == ""


def test_a_ca_that_counts_from_the_start_again_locks_out_only_whom_it_has_revoked(root, load):
    revoked, good = Issued("leaf", root), Issued("leaf", root)
    expired = root.crl([revoked.serial], age=72, left=-1, number=900)
    material = load(expired, root.crl(age=3, number=1))
    for number in 2, 3:
        assert ("was revoked" in revoked.refusal(material), good.refusal(material)) == (True, "")
        material = load(latest := root.crl(age=4 - number, number=number), after=material)
    assert revoked.refusal(load(latest)) == ""


def test_the_projects_ca_can_undo_a_revocation_within_a_second(authority, tmp_path):
    leaf, material = authority.issue("a"), None
    tls = zt.TLSConfig(trust=[authority.certificate_pem], crl_paths=[tmp_path / "crl"])
    for revoked in [leaf], []:
        (tmp_path / "crl").write_bytes(authority.revoke(revoked))
        material = tls._after(material).load()
    assert material.warnings == []


def test_a_revocation_outlasts_a_gap_before_the_older_list(root, load):
    leaf, other = Issued("leaf", root), Issued("other")
    material = None
    for lists in root.crl([leaf.serial]), other.crl(), root.crl(age=24):
        material = load(lists, after=material)
    assert "was revoked" in leaf.refusal(material)


def test_a_list_that_only_still_revokes_has_no_expiry(root, load):
    before = load(root.crl([Issued("leaf", root).serial], left=1))
    ((*_, end),) = load(root.crl(age=24, left=48), after=before)._crl_periods()
    assert end > before._crl_periods()[0][-1]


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


def test_the_full_list_of_a_new_key_revokes_what_the_old_key_only_presumably_covers(root, load):
    old, new = Issued("issuing", root), Issued("issuing", root)
    good, bad, covered = (Issued("leaf", old, extensions=one) for one in ([], [], NAMES_POINT))
    serials = [bad.serial, covered.serial]
    material = load(root.crl(), old.crl(extensions=PARTIAL), new.crl(serials))
    assert good.refusal(material) == covered.refusal(material) == ""
    assert "in a list of another key of that name" in bad.refusal(material)
    pinning = load(root.crl(), new.crl(serials), trust=[root, old, new, good, bad])
    assert good.refusal(pinning) == ""
    assert "was revoked" in bad.refusal(pinning)


@pytest.mark.parametrize("scope", [[], PARTIAL])
def test_cas_that_share_a_name_and_each_have_a_list_revoke_only_their_own(root, load, scope):
    other, leaf = Issued("root"), Issued("leaf", root)
    lists = root.crl(extensions=scope), other.crl([leaf.serial], extensions=scope)
    assert leaf.refusal(load(*lists, trust=[root, other])) == ""


def test_the_list_of_a_namesake_does_not_revoke_a_root(root, load):
    other = Issued("root")
    material = load(root.crl(extensions=PARTIAL), other.crl([root.serial]), trust=[root, other])
    assert Issued("leaf", root).refusal(material) == ""


def test_a_partial_list_does_not_stand_in_for_an_expired_full_one(root, load):
    ca = Issued("issuing", root)
    leaf, partial = Issued("leaf", ca), ca.crl(extensions=PARTIAL)
    # The newer list of a namesake makes the expired one look like a leftover, so that it loads.
    full = ca.crl(age=72, left=-1) + Issued("issuing").crl()
    assert leaf.refusal(load(root.crl(), partial)) == ""
    assert "out of date" in leaf.refusal(load(root.crl(), partial, full))


@pytest.mark.parametrize("point", [b"\x30\x1d%b\x81", b"\x31\x1c%b"], ids=["truncated", "set"])
def test_only_a_full_list_covers_a_malformed_distribution_point(root, load, point):
    point %= NAMES_POINT[0].public_bytes()[4:]
    points = bytes([0x30, len(point)]) + point
    extension = x509.UnrecognizedExtension(NAMES_POINT[0].oid, points)
    leaf = Issued("leaf", root, extensions=[extension])
    assert "points of CN=leaf are malformed" in leaf.refusal(load(root.crl(extensions=PARTIAL)))
    assert leaf.refusal(load(root.crl())) == ""


def spelled(text, kind=_ASN1Type.UTF8String):
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text, kind)])


@pytest.mark.parametrize(
    "name",
    [
        spelled("my ca", _ASN1Type.PrintableString),
        spelled("my ca", _ASN1Type.T61String),
        spelled("my ca", _ASN1Type.BMPString),
        spelled(" My  CA "),
    ],
)
def test_a_list_applies_however_it_spells_the_name_of_its_ca(load, name):
    ca = Issued("my ca")
    good, bad = Issued("leaf", ca), Issued("leaf", ca)
    crl = ca.crl([bad.serial], name=name)
    for trust in [ca], [ca, bad], [good, bad]:
        material = load(ca.crl(age=72, left=-1), crl, trust=trust)
        assert (material.warnings, good.refusal(material)) == ([], "")
        assert "was revoked" in bad.refusal(material)
    assert "no revocation list" in good.refusal(load(ca.crl(name=spelled("myca")), trust=[ca]))


def test_an_issuing_ca_may_differ_from_its_root_only_in_case(root, load):
    leaf = Issued("leaf", ca := Issued("ROOT", root))
    material = load(root.crl([leaf.serial]), ca.crl([ca.serial]))
    assert (material.warnings, leaf.refusal(material)) == ([], "")


def test_a_root_that_was_reissued_to_sign_lists_may_come_anywhere_in_trust(root, load):
    old = Issued("root", key=root.key, extensions=ONLY_CERTIFICATES)
    for trust in [old, root], [root, old]:
        assert Issued("leaf", root).refusal(load(root.crl(), trust=trust)) == ""
    with pytest.raises(zt.ConfigurationError, match="lacks cRLSign"):
        load(root.crl(), trust=[old])


def test_lists_that_lock_out_the_nodes_own_ca_get_a_warning(root, load):
    own = Issued("leaf", ca := Issued("issuing", root), extensions=NAMES_POINT)
    elsewhere = [x509.UniformResourceIdentifier("http://ca.example/other")]
    scope = x509.IssuingDistributionPoint(elsewhere, None, False, False, None, False, False)
    assert load(root.crl(), ca.crl(), own=own).warnings == []
    for lists, words in [
        (root.crl(), "no revocation list covers what CN=issuing issued"),
        (root.crl() + Issued("issuing").crl(), "CN=issuing did not sign"),
        (root.crl() + ca.crl(extensions=[scope]), "CN=issuing cover only other"),
        (root.crl([ca.serial]) + ca.crl(), "was revoked (issued for CN=issuing"),
    ]:
        (warning,) = load(lists, own=own).warnings
        assert "own chain" in warning
        assert words in warning
    (warning,) = load(ca.crl(), own=own).warnings
    assert "trusted CA CN=root" in warning


def test_a_node_needs_no_list_of_its_own_ca_if_it_does_not_trust_that(root, load):
    assert load(root.crl(), own=Issued("leaf", Issued("issuing", Issued("public")))).warnings == []


def test_a_list_of_another_key_that_replaces_one_in_use_gets_a_warning(root, load):
    old, new = Issued("issuing", root), Issued("issuing", root)
    in_force = load(root.crl(), old.crl())
    assert Issued("leaf", old).refusal(in_force) == ""
    assert load(root.crl(), old.crl(), new.crl(), after=in_force).warnings == []
    (warning,) = load(root.crl(), new.crl(), after=in_force).warnings
    assert "all.crl: the revocation list of CN=issuing is not signed by the key" in warning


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
        (base64.b64encode(der), "neither PEM nor complete DER, but bare base64.*base64 -d"),
        (root.der, "a certificate, not a revocation list"),
        (root.crl(extensions=[x509.DeltaCRLIndicator(1)]), "a delta list.*full list"),
    ]:
        with pytest.raises(zt.ConfigurationError, match=words):
            load(content)


def section(label, der):
    body = base64.encodebytes(der).decode()
    return f"-----BEGIN {label}-----\n{body}-----END {label}-----\n".encode()


def nested(tag, content):
    return bytes([tag, 0x82]) + len(content).to_bytes(2) + content


@pytest.mark.parametrize("is_first", [False, True])
def test_no_list_in_a_file_is_skipped(root, load, is_first):
    pem, der = root.crl(), root.crl(range(1, 9), encoding=Encoding.DER)
    bundle = nested(0x30, nested(0xA0, nested(0x30, nested(0xA1, der))))
    for content, words in [
        (der + b"\n", "binary data"),
        (pem.decode().encode("utf-16") + b"\n", "binary data"),
        (b"# no line break" + der + b"\n", "binary data"),
        (b"# no line break" + pem, "outside its PEM sections"),
        (pem[-60:], "outside its PEM sections"),
        (base64.encodebytes(der), "outside its PEM sections"),
        (json.dumps({"crl": pem.decode()}).encode() + b"\n", "outside its PEM sections"),
        (section("CRL", der), "other than X509 CRL"),
        (section("CERTIFICATE", der), "other than X509 CRL"),
        (section("PKCS7", bundle), "other than X509 CRL"),
        (pem.strip() + pem, "lacks a line break"),
    ]:
        with pytest.raises(zt.ConfigurationError, match=f"all.crl: .*{words}"):
            load(*((content, pem) if is_first else (pem, content)))
    with pytest.raises(zt.ConfigurationError, match="more data after a list in DER"):
        load(der, der)
    with pytest.raises(zt.ConfigurationError, match="UTF-16"):
        load(pem.decode().encode("utf-16"))


def test_a_list_file_may_also_hold_comments_certificates_and_keys(root, load):
    leaf = Issued("leaf", root)
    disabled = b"".join(b"# " + line for line in root.crl([leaf.serial]).splitlines(keepends=True))
    bundle = pkcs7.serialize_certificates([x509.load_der_x509_certificate(root.der)], Encoding.PEM)
    text = "Issuer: Zürich\n-----\n  30:45:02:20\nAdd -----BEGIN X509 CRL----- blocks below.\n"
    material = load(text.encode("latin-1"), root.pem, disabled, root.crl(), leaf.key_pem, bundle)
    assert (material.warnings, leaf.refusal(material)) == ([], "")


def test_a_list_file_may_end_with_the_terminator_of_a_c_string(root, load):
    good, bad = Issued("leaf", root), Issued("leaf", root)
    material = load(root.crl([bad.serial]), b"\0")
    assert good.refusal(material) == ""
    assert "revoked" in bad.refusal(material)
    for rest in (bytes(512), b"\0" + root.crl() + b"\0"):
        with pytest.raises(zt.ConfigurationError, match="binary data"):
            load(root.crl(), rest)


async def test_a_new_list_applies_although_the_rest_of_its_file_is_refused(root, tmp_path):
    leaf = Issued("leaf", root)
    (file := tmp_path / "all.crl").write_bytes(root.crl(age=2))
    tls = Issued("leaf", root).tls(trust=[root.pem], crl_paths=[file], client_auth="required")
    async with open_node(TrioBackend(), tls=tls) as node:
        file.write_bytes(root.crl([leaf.serial]) + root.crl(encoding=Encoding.DER))
        with pytest.raises(zt.ConfigurationError, match="binary data"):
            await node.reload_tls()
        assert "was revoked" in leaf.refusal(node._rotation.material)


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
    tls = own.tls(
        private_key=lambda: keys[-1],
        trust=[lambda: trusts[-1]],
        crl_paths=[file],
        client_auth="required",
    )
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
    tls = own.tls(root, private_key=[own.key_pem].pop, crl_paths=[file], client_auth="required")
    async with open_node(TrioBackend(), tls=tls) as node:
        file.write_bytes(root.crl() + ca.crl())
        with pytest.raises(IndexError):
            await node.reload_tls()
        assert Issued("leaf", ca).refusal(node._rotation.material) == ""
