"""Gossip over TLS connections: the names of seeds, and the log of refused handshakes."""

import re
import socket
from pathlib import Path

import pytest
import yaml

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.tls import LOOPBACK, config
from tests.support.waiting import until
from ztransport.certs import create_authority

DOCS = Path(__file__).parents[2] / "docs"
OVER_TCP = {"key": bytes(range(32)), "transport": "tcp"}

pytestmark = pytest.mark.slow


async def test_gossip_logs_each_cause_of_a_refused_handshake_once(authority, tmp_path, caplog):
    def logged():
        return [one for one in caplog.records if "gossip cannot connect" in one.message]

    chain, key = authority.issue(["orders.example"]).write(tmp_path, "seed")
    tls = zt.TLSConfig(certificate_chain_path=chain, private_key_path=key)
    async with (
        open_node(TrioBackend(), node_id="seed", tls=tls) as seed,
        open_node(TrioBackend(), tls=config(authority.issue(LOOPBACK))) as node,
        zt.open_cluster(node, seeds=[seed.address], **OVER_TCP),
    ):
        await until(lambda: node.statistics().closed.get("name_mismatch", 0) >= 3)
        create_authority("other").issue(LOOPBACK).write(tmp_path, "seed")
        await seed.reload_tls()
        await until(lambda: len(logged()) >= 2)
    assert [type(one.error) for one in logged()] == [zt.NameMismatch, zt.UntrustedIssuer]
    assert "orders.example" in logged()[0].message


async def test_the_kubernetes_guides_seeds_form_a_cluster_with_the_manifests_certificate(
    authority, monkeypatch, caplog
):
    certificate, *_ = yaml.safe_load_all((DOCS / "kubernetes/orders.yaml").read_text())
    (host,) = re.findall(r'seeds=\["(.+?):9000', (DOCS / "guide/kubernetes.md").read_text())
    resolve = socket.getaddrinfo

    def headless(name, *more, **options):
        pods = ["127.0.0.2", "127.0.0.3"] if name in (host, host.encode()) else [name]
        return [found for pod in pods for found in resolve(pod, *more, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", headless)
    tls = config(authority.issue(certificate["spec"]["dnsNames"]), client_auth="required")
    async with open_node(TrioBackend(), "127.0.0.2:0", node_id="orders-0", tls=tls) as first:
        port = first.address.rpartition(":")[2]
        async with (
            open_node(TrioBackend(), f"127.0.0.3:{port}", node_id="orders-1", tls=tls) as second,
            zt.open_cluster(first, seeds=[f"{host}:{port}"], **OVER_TCP) as one,
            zt.open_cluster(second, seeds=[f"{host}:{port}"], **OVER_TCP) as other,
        ):
            await until(lambda: len(one.members) == len(other.members) == 2)
            assert "gossip cannot connect" not in caplog.text
            assert "admits" not in caplog.text
