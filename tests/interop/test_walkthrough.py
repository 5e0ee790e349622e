"""Certificates from the openssl walkthrough of Zeebe's documentation, with a real Zeebe node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

import ztransport as zt
from tests.support.openssl import needs_openssl, shell
from tests.support.zeebe_peer import Pair, start
from tests.support.zeebe_walkthrough import CERTIFICATES, EXTENSION, SHARED, walk

pytestmark = [needs_openssl, pytest.mark.slow]

Made = tuple[list[Path], zt.TLSConfig]


def as_written(folder: Path) -> Made:
    """Follow Zeebe's walkthrough unchanged. Its node A is a real Zeebe, and B is ztransport."""
    configs = walk(folder, CERTIFICATES)
    return [folder / "chainNodeA.pem", folder / "nodeA.key"], configs[1]


def without_names(folder: Path) -> Made:
    """Follow the walkthrough without -extfile, so some OpenSSL versions issue X.509 version 1."""
    configs = walk(folder, CERTIFICATES.replace(EXTENSION, ""))
    return [folder / "chainNodeA.pem", folder / "nodeA.key"], configs[1]


def shared(folder: Path) -> Made:
    """One self-signed certificate that both nodes share."""
    shell(SHARED, folder)
    files = [folder / "shared.pem", folder / "shared.key"]
    config = zt.TLSConfig(
        certificate_chain_path=files[0], private_key_path=files[1], profile="zeebe"
    )
    return files, config


@pytest.mark.sample("as_written")
@pytest.mark.parametrize("make", [as_written, without_names, shared])
async def test_certificates_made_as_in_zeebes_docs_connect_a_node_with_a_real_zeebe(
    tmp_path: Path, make: Callable[[Path], Made]
) -> None:
    files, config = make(tmp_path)
    zeebe = start(tmp_path, "none", [str(file) for file in files])
    try:
        async with Pair(zeebe, "none", config).open() as node:
            node.handle("echo", lambda message: message.payload)
            peer = await node.connect(zeebe.address, protocol="zeebe")
            assert await peer.request("echo", b"hello") == b"hello"
            assert peer.tls is not None
            result = await zeebe.do("call", node.address, "echo", 300, 30_000)
            assert result == "ok 300 equal"
    finally:
        zeebe.end()
