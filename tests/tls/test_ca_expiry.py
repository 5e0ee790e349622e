"""The CAs above a node's certificate give notice before they expire."""

import re
import time

import pytest

from tests.support.backends import TrioBackend, open_node
from tests.support.pki import YEAR, Issued
from ztransport._tls.expiry import Notices
from ztransport.metrics import Collector


@pytest.fixture
def warned(caplog):
    def names(tls):
        caplog.clear()
        Notices("n", material := tls.load()).log_due(material, time.time())
        return re.findall(r"the CA CN=(\w+) above", caplog.text)

    return names


def test_each_ca_up_to_the_trust_anchor_gives_notice(warned):
    root = Issued("root", left=160)
    leaf = Issued("leaf", issuing := Issued("issuing", root, left=1))
    assert warned(leaf.tls(trust=[root.pem])) == ["issuing", "root"]
    assert warned(leaf.tls(root)) == ["issuing", "root"]
    assert warned(leaf.tls(root, profile="zeebe")) == ["issuing"]
    assert warned(leaf.tls(root, trust=[issuing.pem])) == ["issuing"]
    assert warned(leaf.tls(trust=[Issued("clients", left=1).pem])) == ["issuing"]


def test_a_ca_that_another_path_makes_unnecessary_gives_none(warned):
    root, former = Issued("root"), Issued("former", left=1)
    crossed = Issued("root", former, key=root.key, left=1)
    leaf = Issued("leaf", issuing := Issued("issuing", root, left=1))
    renewed = Issued("issuing", root, key=issuing.key)
    assert warned(leaf.tls(renewed, crossed, trust=[former.pem, root.pem])) == []
    assert warned(leaf.tls(renewed, crossed, root, trust=[former.pem])) == ["root", "former"]
    assert warned(leaf.tls(Issued("issuing", root), trust=[root.pem])) == ["issuing"]


@pytest.mark.parametrize(("left", "expected"), [(4, []), (2, ["daily"])])
def test_a_short_lived_ca_that_outlasts_the_certificate_gives_late_notice(warned, left, expected):
    ca = Issued("daily", age=24 - left, left=left)
    assert warned(Issued("leaf", ca, left=1).tls(ca)) == expected


async def test_cas_have_a_gauge_of_their_own():
    root = Issued("root", left=5)
    tls = Issued("leaf", Issued("issuing", root, left=2)).tls(root)
    async with open_node(TrioBackend(), tls=tls) as node:
        found = {one.name: one.samples for one in Collector(node).collect()}

    def hours(kind, label):
        samples = found[f"ztransport_{kind}_expiry_timestamp_seconds"]
        return {one.labels[label]: round((one.value - time.time()) / 3600) for one in samples}

    assert hours("ca", "issuer") == {"CN=root": 5, "CN=issuing": 2}
    assert hours("certificate", "certificate") == {"server": YEAR}
