"""The walk-through of Zeebe's page on secure cluster communication, line by line, and what it says.

Its commands are run as they stand there; what they make must form a cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import ztransport as zt
from tests.support.openssl import needs_openssl, openssl, shell
from tests.support.tls import ended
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


async def talk(configs: list[zt.TLSConfig]) -> None:
    """Open a node for each and let everybody ask everybody else."""
    async with AsyncExitStack() as stack:
        nodes = []
        for number, config in enumerate(configs):
            opened = zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id=str(number), tls=config)
            nodes.append(await stack.enter_async_context(opened))
        for node in nodes:
            node.handle("echo", lambda message: message.payload)
        for asking in nodes:
            for asked in nodes:
                peer = await asking.connect(asked.address)
                assert await peer.request("echo", b"hello") == b"hello"
                assert peer.tls is not None


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    """What was warned of, but for nodes that tell that another one has left."""
    records = [record for record in caplog.records if record.name == "ztransport"]
    return [record.getMessage() for record in records if record.levelno >= logging.WARNING]


async def test_the_walk_through_makes_a_cluster(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    configs = walk(tmp_path, CERTIFICATES)
    await talk(configs)
    assert not warnings_of(caplog)


async def test_the_walk_through_passes_the_standard_profile(tmp_path: Path) -> None:
    walk(tmp_path, CERTIFICATES)
    await talk([plain(tmp_path, node) for node in NODES])
    refused = plain(tmp_path, "A", profile="strict", trust=(tmp_path / "ca.pem",))
    with pytest.raises(zt.ConfigurationError, match="extended key usage"):
        refused.load()


def plain(folder: Path, node: str, **choices: object) -> zt.TLSConfig:
    return zt.TLSConfig(
        certificate_chain_path=folder / f"chainNode{node}.pem",
        private_key_path=folder / f"node{node}.key",
        **choices,  # type: ignore[arg-type]
    )


def walk_without_names(folder: Path) -> list[zt.TLSConfig]:
    """The variant without -extfile, with which openssl made version 1 before its release 3.5."""
    configs = walk(folder, CERTIFICATES.replace(EXTENSION, ""))
    for leaf in (folder / f"node{node}.pem" for node in NODES):
        leaf.write_bytes(version_1(leaf.read_bytes(), (folder / "ca.key").read_bytes()))
    shell(CHAINS, folder)
    return configs


@pytest.fixture
def old(tmp_path: Path) -> list[zt.TLSConfig]:
    """Three nodes with certificates of version 1."""
    return walk_without_names(tmp_path)


async def test_the_variant_without_names_makes_a_cluster_and_a_warning(
    old: list[zt.TLSConfig], caplog: pytest.LogCaptureFixture
) -> None:
    await talk(old)
    warnings = warnings_of(caplog)
    assert len(warnings) == len(NODES)
    assert all("not of X.509 version 3" in text for text in warnings)
    assert all("subjectAltName" in text for text in warnings)


@pytest.mark.parametrize("profile", ["standard", "strict", "spiffe"])
async def test_other_profiles_refuse_the_variant_and_say_what_to_add(
    old: list[zt.TLSConfig], tmp_path: Path, profile: str
) -> None:
    trust = (tmp_path / "ca.pem",)
    with pytest.raises(zt.ConfigurationError, match="subjectAltName"):
        plain(tmp_path, "A", profile=profile, trust=trust).load()
    if profile == "spiffe":
        return
    judge = zt.TLSConfig(trust=trust, profile=profile)  # type: ignore[arg-type]
    async with (
        zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="a", tls=old[0]) as server,
        zt.open_node(None, cluster=CLUSTER, node_id="b", tls=judge) as client,
    ):
        with pytest.raises(zt.CertificateVersion, match="subjectAltName"):
            await client.connect(server.address)
        assert await ended(server) == {"bad_certificate": 1}


def foreign(folder: Path) -> None:
    """A namesake of the authority, which has another key."""
    (folder / "foreign").mkdir()
    walk_without_names(folder / "foreign")


def of_foreign_issuer(folder: Path) -> None:
    foreign(folder)
    (folder / "chainNodeB.pem").write_bytes((folder / "foreign/nodeB.pem").read_bytes())
    (folder / "nodeB.key").write_bytes((folder / "foreign/nodeB.key").read_bytes())


def tampered(folder: Path) -> None:
    """One bit of the signature, which ends the certificate, is turned."""
    der = bytearray(openssl("x509", "-in", str(folder / "nodeB.pem"), "-outform", "DER"))
    der[-1] ^= 1
    (folder / "nodeB.der").write_bytes(der)
    (folder / "chainNodeB.pem").write_bytes(bytes(der))


@pytest.mark.parametrize("damage", [of_foreign_issuer, tampered])
async def test_a_leaf_of_version_1_is_verified_all_the_same(
    old: list[zt.TLSConfig], tmp_path: Path, damage: Callable[[Path], None]
) -> None:
    damage(tmp_path)
    shown = settings(tmp_path, "B")
    async with (
        zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="b", tls=shown) as server,
        zt.open_node(None, cluster=CLUSTER, node_id="a", tls=old[0]) as client,
    ):
        with pytest.raises(zt.UntrustedIssuer):
            await client.connect(server.address)
        assert await ended(server) == {"untrusted_issuer": 1}


async def test_one_shared_self_signed_certificate_makes_a_cluster(tmp_path: Path) -> None:
    shell(SHARED, tmp_path)
    files = {
        "certificate_chain_path": tmp_path / "shared.pem",
        "private_key_path": tmp_path / "shared.key",
    }
    for profile in ("standard", "zeebe"):
        await talk([zt.TLSConfig(**files, profile=profile)] * 3)  # type: ignore[arg-type]
