"""Revocation lists as operators run them: updates, expiry, and the remedies in errors."""

import re
import time
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import ztransport as zt
from tests.support.backends import CLUSTER, TrioBackend, every_backend, open_node
from tests.support.openssl import needs_openssl, shell
from tests.support.tls import LOOPBACK, config
from tests.support.waiting import until
from ztransport._tls.expiry import Notices
from ztransport.certs import create_authority
from ztransport.metrics import Collector

DAY = 86_400

TWO_TIERS = """
new="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
for ca in root issuing; do
    touch $ca.index; echo 01 > $ca.number
    printf '%s\\n' [$ca] database=$ca.index crlnumber=$ca.number certificate=$ca.pem \\
        private_key=$ca.key new_certs_dir=. rand_serial=yes default_md=sha256 default_days=30 \\
        default_crl_days=3 policy=any copy_extensions=copy [any] commonName=supplied >> ca.cnf
done
issue() {
    openssl req $new -subj /CN=$1 -keyout $1.key -out $1.csr -addext $3
    openssl ca -config ca.cnf -name $2 -batch -notext -in $1.csr -out $1.pem
}
openssl req -x509 $new -subj /CN=root -keyout root.key -out root.pem
issue issuing root basicConstraints=critical,CA:TRUE
for leaf in server billing intern; do
    issue $leaf issuing subjectAltName=IP:127.0.0.1; cat issuing.pem >> $leaf.pem
done
for ca in root issuing; do openssl ca -config ca.cnf -name $ca -gencrl -out $ca.crl; done
"""


@pytest.fixture
def two_tiers(tmp_path, monkeypatch):
    """Enter a folder in which `openssl ca` has made a root, an issuing CA, leaves and lists."""
    shell(TWO_TIERS, tmp_path)
    monkeypatch.chdir(tmp_path)


def publish_list(ca, options=""):
    shell(f"openssl ca -config ca.cnf -name {ca} -gencrl {options} -out new", Path())
    Path("new").replace(f"{ca}.crl")


def files(name, trust=("root.pem",), **settings):
    own = {"certificate_chain_path": f"{name}.pem", "private_key_path": f"{name}.key"}
    return zt.TLSConfig(**own, trust=trust, client_auth="required", **settings)


@asynccontextmanager
async def connected(server, tls):
    async with zt.open_node(None, cluster=CLUSTER, node_id="client", tls=tls) as client:
        yield await client.connect(server.address, pooled=False)


async def refusal(server, tls):
    try:
        async with connected(server, tls):
            return None
    except zt.TLSError as error:
        return type(error)


def expiries(node):
    found = {one.name: one.samples for one in Collector(node).collect()}
    samples = found["ztransport_revocation_list_expiry_timestamp_seconds"]
    return {sample.labels["issuer"]: sample.value for sample in samples}


@needs_openssl
@pytest.mark.slow
@pytest.mark.usefixtures("two_tiers")
async def test_an_operator_sees_a_revocation_an_expiry_and_a_renewal(caplog):
    tls = files("server", crl_paths=["root.crl", "issuing.crl"])
    async with open_node(TrioBackend(), tls=tls) as server:
        async with connected(server, files("intern")) as intern:
            assert caplog.messages == []
            shell("openssl ca -config ca.cnf -name issuing -revoke intern.pem", Path())
            publish_list("issuing")
            await intern.wait_closed()
        assert await refusal(server, files("intern")) is zt.CertificateRevoked
        assert await refusal(server, files("billing")) is None

        async with connected(server, files("billing")) as billing:
            publish_list("root", "-crl_lastupdate 20200101000000Z -crlsec 8")
            await until(lambda: "list of CN=root in root.crl expired at" in caplog.text)
            server.handle("ping", lambda _: b"open")
            assert await billing.request("ping", b"") == b"open"
        assert "list of CN=root in root.crl expires at" in caplog.text
        assert expiries(server)["CN=root"] <= time.time() < expiries(server)["CN=issuing"]
        assert await refusal(server, files("billing")) is zt.TLSError
        await until(lambda: "list of CN=root is out of date); fetch" in caplog.text)
        await server.reload_tls()  # A stale list that is in force holds back no other file.

        publish_list("root")
        await until(lambda: expiries(server)["CN=root"] > time.time())
        assert await refusal(server, files("billing")) is None
        assert await refusal(server, files("intern")) is zt.CertificateRevoked


@needs_openssl
@pytest.mark.slow
@pytest.mark.usefixtures("two_tiers")
@pytest.mark.parametrize("trust", [["root.pem"], ["root.pem", "issuing.pem"]])
@pytest.mark.parametrize(("present", "absent"), [("issuing", "root"), ("root", "issuing")])
async def test_the_ca_without_a_list_is_named_and_each_remedy_works(caplog, trust, present, absent):
    lists = [f"{present}.crl"]
    async with open_node(TrioBackend(), tls=files("server", trust, crl_paths=lists)) as server:
        assert (f"trusted CA CN={absent}" in caplog.text) == (f"{absent}.pem" in trust)
        assert await refusal(server, files("billing")) is zt.TLSError
        await until(lambda: "refused: " in caplog.text)
    assert f"CN={present}" not in caplog.text
    (named,) = re.findall(r"what CN=(\w+) issued\); add that CA's list", caplog.text)
    remedies = [files("server", trust, crl_paths=[*lists, f"{named}.crl"])]
    if "trust only the CA below it" in caplog.text:
        remedies.append(files("server", ["issuing.pem"], crl_paths=lists))
    assert len(remedies) == 1 + (absent == "root")
    caplog.clear()
    for tls in remedies:
        async with open_node(TrioBackend(), tls=tls) as server:
            assert await refusal(server, files("billing")) is None
    assert caplog.messages == []


@every_backend
@pytest.mark.parametrize("fault", ["key", "function", "trust", "expired", "forged", "missing"])
async def test_a_new_list_applies_whatever_else_fails_and_no_revocation_is_lifted(
    backend, tmp_path, fault
):
    ca, other = create_authority("ca"), create_authority("other")
    own, good, bad, earlier = (one.issue(LOOPBACK) for one in (ca, ca, ca, other))
    (trust := tmp_path / "trust").write_bytes(both := ca.certificate_pem + other.certificate_pem)
    (crl := tmp_path / "ca.crl").write_bytes(ca.revoke([]))
    (other_crl := tmp_path / "other.crl").write_bytes(other.revoke([earlier]))
    keys = [own.key_pem]
    faults = {
        "key": lambda: keys.append(good.key_pem),
        "function": keys.clear,
        "trust": trust.unlink,
        "expired": lambda: other_crl.write_bytes(other.revoke([], days=-0.001)),
        "forged": lambda: other_crl.write_bytes(create_authority("other").revoke([])),
        "missing": other_crl.unlink,
    }
    settings = {"trust": [trust], "crl_paths": [other_crl, crl], "client_auth": "required"}
    tls = zt.TLSConfig(certificate_chain=own.chain_pem, private_key=lambda: keys[-1], **settings)
    async with open_node(backend, tls=tls) as server, connected(server, config(bad)) as peer:
        faults[fault]()
        crl.write_bytes(ca.revoke([bad]))
        with pytest.raises(IndexError if fault == "function" else zt.ConfigurationError):
            await server.reload_tls()
        await peer.wait_closed()
        found = [await refusal(server, config(one, trust=[both])) for one in (good, bad, earlier)]
        assert found == [None, zt.CertificateRevoked, zt.CertificateRevoked]
        assert server.statistics().tls_reloads == 0


async def test_a_dialer_takes_the_valid_list_from_a_file_that_also_has_an_expired_one(
    authority, tmp_path, caplog
):
    leaf, stale = authority.issue(LOOPBACK), create_authority("old").revoke([], days=-0.001)
    (crl := tmp_path / "all.crl").write_bytes(authority.revoke([]))
    tls = zt.TLSConfig(trust=[authority.certificate_pem], crl_paths=[crl])
    async with (
        open_node(TrioBackend(), tls=config(leaf)) as server,
        open_node(TrioBackend(), None, tls=tls) as client,
    ):
        for revoked in [leaf], []:
            crl.write_bytes(stale + authority.revoke(revoked))
            with pytest.raises(zt.ConfigurationError, match="list of CN=old that expired"):
                await client.reload_tls()
            with pytest.raises(zt.CertificateRevoked):
                await client.connect(server.address, pooled=False)
        assert caplog.text.count("reloads them by itself") == 1
        assert "start again" not in caplog.text
        crl.write_bytes(authority.revoke([]))
        await client.reload_tls()
        await client.connect(server.address, pooled=False)


@pytest.mark.parametrize(
    ("life", "quiet", "warned"),
    [(3, [0, 2.6, 2.9], [2.7, 3.1]), (365, [300, 357.9, 359], [358.1, 359.2])],
)
def test_a_list_gets_daily_notice_in_its_last_eighth_and_week(
    authority, tmp_path, caplog, life, quiet, warned
):
    (crl := tmp_path / "ca.crl").write_bytes(authority.revoke([], days=life))
    material = zt.TLSConfig(trust=[authority.certificate_pem], crl_paths=[crl]).load()
    notices, now = Notices("n", material), time.time()
    for day in sorted(quiet + warned):
        caplog.clear()
        notices.log_due(material, now + day * DAY)
        assert len(caplog.messages) == (day in warned), day


@needs_openssl
@pytest.mark.slow
@pytest.mark.usefixtures("two_tiers")
def test_a_weak_signature_and_version_1_are_named():
    tls = files("server", crl_paths=["root.crl"])
    publish_list("root", "-md sha1")
    with pytest.raises(zt.ConfigurationError, match="signature algorithm is weak"):
        tls.load()
    shell("sed -i /crlnumber/d ca.cnf", Path())
    publish_list("root")
    with pytest.raises(zt.ConfigurationError, match="of version 1"):
        tls.load()
