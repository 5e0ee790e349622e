"""The openssl walkthrough of Zeebe's documentation on secure cluster communication.

Its commands run unchanged, and the resulting certificates must form a cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import ztransport as zt
from tests.support.openssl import needs_openssl, openssl, shell
from tests.support.tls import close_reasons
from tests.support.version_1 import version_1
from tests.support.zeebe_walkthrough import (
    CERTIFICATES,
    CHAINS,
    EXTENSION,
    NODES,
    SHARED,
    settings,
    walk,
)

pytestmark = [needs_openssl, pytest.mark.slow]

CLUSTER = "zeebe-cluster"


async def assert_full_mesh(configs: list[zt.TLSConfig]) -> None:
    """Open a node for each configuration, and send a request between every pair over TLS."""
    async with AsyncExitStack() as stack:
        nodes = []
        for number, config in enumerate(configs):
            opened = zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id=str(number), tls=config)
            nodes.append(await stack.enter_async_context(opened))
        for node in nodes:
            node.handle("echo", lambda message: message.payload)
        for caller in nodes:
            for callee in nodes:
                peer = await caller.connect(callee.address)
                assert await peer.request("echo", b"hello") == b"hello"
                assert peer.tls is not None


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the warnings of the ``ztransport`` logger itself, without its children's."""
    records = [record for record in caplog.records if record.name == "ztransport"]
    return [record.getMessage() for record in records if record.levelno >= logging.WARNING]


async def test_zeebe_walkthrough_certificates_form_a_cluster_without_warnings(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    configs = walk(tmp_path, CERTIFICATES)
    await assert_full_mesh(configs)
    assert not warnings_of(caplog)


async def test_zeebe_walkthrough_certificates_pass_the_standard_profile_but_not_strict(
    tmp_path: Path,
) -> None:
    walk(tmp_path, CERTIFICATES)
    await assert_full_mesh([config_of(tmp_path, node) for node in NODES])
    refused = config_of(tmp_path, "A", profile="strict", trust=(tmp_path / "ca.pem",))
    with pytest.raises(zt.ConfigurationError, match="extended key usage"):
        refused.load()


def config_of(folder: Path, node: str, **choices: object) -> zt.TLSConfig:
    return zt.TLSConfig(
        certificate_chain_path=folder / f"chainNode{node}.pem",
        private_key_path=folder / f"node{node}.key",
        **choices,  # type: ignore[arg-type]
    )


def walk_without_names(folder: Path) -> list[zt.TLSConfig]:
    """Run Zeebe's openssl commands without -extfile, and make the certificates X.509 version 1.

    OpenSSL before 3.5 issues version 1 in that case; later releases need the conversion.
    """
    configs = walk(folder, CERTIFICATES.replace(EXTENSION, ""))
    for leaf in (folder / f"node{node}.pem" for node in NODES):
        leaf.write_bytes(version_1(leaf.read_bytes(), (folder / "ca.key").read_bytes()))
    shell(CHAINS, folder)
    return configs


@pytest.fixture
def version_1_configs(tmp_path: Path) -> list[zt.TLSConfig]:
    """Configurations of three nodes with X.509 version 1 certificates."""
    return walk_without_names(tmp_path)


async def test_zeebe_profile_accepts_x509_v1_certificates_with_a_warning(
    version_1_configs: list[zt.TLSConfig], caplog: pytest.LogCaptureFixture
) -> None:
    await assert_full_mesh(version_1_configs)
    warnings = warnings_of(caplog)
    assert len(warnings) == len(NODES)
    assert all("not of X.509 version 3" in text for text in warnings)
    assert all("subjectAltName" in text for text in warnings)


@pytest.mark.parametrize("profile", ["standard", "strict", "spiffe"])
async def test_standard_strict_and_spiffe_profiles_refuse_x509_v1_and_name_the_missing_extension(
    version_1_configs: list[zt.TLSConfig], tmp_path: Path, profile: str
) -> None:
    trust = (tmp_path / "ca.pem",)
    with pytest.raises(zt.ConfigurationError, match="subjectAltName"):
        config_of(tmp_path, "A", profile=profile, trust=trust).load()
    if profile == "spiffe":
        return
    verifier = zt.TLSConfig(trust=trust, profile=profile)  # type: ignore[arg-type]
    async with (
        zt.open_node(
            "127.0.0.1:0", cluster=CLUSTER, node_id="a", tls=version_1_configs[0]
        ) as server,
        zt.open_node(None, cluster=CLUSTER, node_id="b", tls=verifier) as client,
    ):
        with pytest.raises(zt.CertificateVersion, match="subjectAltName"):
            await client.connect(server.address)
        assert await close_reasons(server) == {"bad_certificate": 1}


def make_namesake_ca(folder: Path) -> None:
    """Create a second CA with the same name and a different key."""
    (folder / "foreign").mkdir()
    walk_without_names(folder / "foreign")


def of_foreign_issuer(folder: Path) -> None:
    make_namesake_ca(folder)
    (folder / "chainNodeB.pem").write_bytes((folder / "foreign/nodeB.pem").read_bytes())
    (folder / "nodeB.key").write_bytes((folder / "foreign/nodeB.key").read_bytes())


def tampered(folder: Path) -> None:
    """Flip one bit of the certificate's signature."""
    der = bytearray(openssl("x509", "-in", str(folder / "nodeB.pem"), "-outform", "DER"))
    der[-1] ^= 1
    (folder / "nodeB.der").write_bytes(der)
    (folder / "chainNodeB.pem").write_bytes(bytes(der))


@pytest.mark.parametrize("damage", [of_foreign_issuer, tampered])
async def test_the_signature_of_an_x509_v1_certificate_is_still_verified(
    version_1_configs: list[zt.TLSConfig], tmp_path: Path, damage: Callable[[Path], None]
) -> None:
    damage(tmp_path)
    presented = settings(tmp_path, "B")
    async with (
        zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="b", tls=presented) as server,
        zt.open_node(None, cluster=CLUSTER, node_id="a", tls=version_1_configs[0]) as client,
    ):
        with pytest.raises(zt.UntrustedIssuer):
            await client.connect(server.address)
        assert await close_reasons(server) == {"untrusted_issuer": 1}


async def test_nodes_sharing_one_self_signed_certificate_form_a_cluster(tmp_path: Path) -> None:
    shell(SHARED, tmp_path)
    files = {
        "certificate_chain_path": tmp_path / "shared.pem",
        "private_key_path": tmp_path / "shared.key",
    }
    for profile in ("standard", "zeebe"):
        await assert_full_mesh([zt.TLSConfig(**files, profile=profile)] * 3)  # type: ignore[arg-type]
