"""The TLS scanner sslyze examines a node. `make test-all` installs it."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import trio

import ztransport as zt
from ztransport import certs

INSTALLED = Path(__file__).parents[2] / "target" / "scanner"

pytestmark = pytest.mark.skipif(
    not (INSTALLED / ".installed").exists(), reason="`make test-all` installs sslyze"
)


async def scan(tls: zt.TLSConfig) -> dict[str, Any]:
    """Scan a node with this configuration, and return sslyze's result."""
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=tls) as node:
        command = [INSTALLED / "bin" / "sslyze", "--mozilla_config=disable", "--json_out=-"]
        scans = ["--tlsv1", "--tlsv1_1", "--tlsv1_2", "--tlsv1_3", "--early_data", "--resum"]
        done = await trio.run_process(
            [*map(str, command), *scans, str(node.address)],
            capture_stdout=True,
            stderr=subprocess.DEVNULL,
        )
    (found,) = json.loads(done.stdout)["server_scan_results"]
    return dict(found)


def test_sslyze_finds_only_tls_1_3_on_a_node_that_accepts_clients_without_alpn() -> None:
    leaf = certs.create_authority("audit").issue(["127.0.0.1"])
    chain, key = leaf.chain_pem, leaf.key_pem
    tls = zt.TLSConfig(certificate_chain=chain, private_key=key, accept_absent_alpn=True)
    results = trio.run(scan, tls)["scan_result"]
    suites = {
        version: {
            one["cipher_suite"]["name"]
            for one in results[version]["result"]["accepted_cipher_suites"]
        }
        for version in ("tls_1_0_cipher_suites", "tls_1_1_cipher_suites", "tls_1_2_cipher_suites")
    }
    assert not any(suites.values()), suites
    accepted = results["tls_1_3_cipher_suites"]["result"]["accepted_cipher_suites"]
    assert len(accepted) == 3
    assert not results["tls_1_3_early_data"]["result"]["supports_early_data"]


def test_sslyze_cannot_connect_when_alpn_is_required() -> None:
    leaf = certs.create_authority("audit").issue(["127.0.0.1"])
    tls = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    assert trio.run(scan, tls)["connectivity_status"] == "ERROR"
