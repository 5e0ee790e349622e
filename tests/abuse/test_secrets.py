"""Private keys and payloads never appear in reprs, tracebacks or logs."""

from __future__ import annotations

import logging
import traceback
from pathlib import Path
from typing import Any

import pytest

import ztransport as zt
from tests.stress.abuse.secrecy import fragments
from ztransport import certs

CLUSTER = "tests"


def _leaks(text: str, key_pem: bytes) -> list[bytes]:
    return [piece for piece in fragments(key_pem) if piece in text.encode()]


def _wrong_configs(leaf: certs.Leaf, folder: Path) -> list[zt.TLSConfig]:
    """Return invalid configurations whose error messages might be tempted to quote the key."""
    chain, key = leaf.chain_pem, leaf.key_pem
    path = folder / "key.pem"
    path.write_bytes(key[: len(key) // 2])
    return [
        zt.TLSConfig(certificate_chain=chain, private_key=key[: len(key) // 2]),
        zt.TLSConfig(certificate_chain=chain, private_key=key.replace(b"PRIVATE KEY", b"JUNK")),
        zt.TLSConfig(certificate_chain=chain, private_key=key.replace(b"A", b"!", 1)),
        zt.TLSConfig(certificate_chain=chain, private_key_path=path),
        zt.TLSConfig(certificate_chain=key, private_key=key),
        zt.TLSConfig(certificate_chain_path=path, private_key=key),
        zt.TLSConfig(trust=(key,)),
        zt.TLSConfig(trust=(path,)),
    ]


def test_the_leak_search_finds_a_key_but_not_a_certificate(authority: certs.Authority) -> None:
    leaf = authority.issue(["127.0.0.1"])
    assert _leaks(f"text: {leaf.key_pem!r}", leaf.key_pem)
    assert not _leaks(leaf.chain_pem.decode(), leaf.key_pem)


def test_reprs_do_not_contain_the_private_key(authority: certs.Authority, tmp_path: Path) -> None:
    leaf = authority.issue(["127.0.0.1"])
    config = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    for shown in (config, config.load(), leaf):
        assert not _leaks(f"{shown!r} {shown}", leaf.key_pem)
    assert not _leaks(f"{authority!r} {authority}", authority.write(tmp_path)[1].read_bytes())


@pytest.mark.parametrize("number", range(8))
async def test_configuration_errors_do_not_contain_the_private_key(
    authority: certs.Authority, tmp_path: Path, number: int
) -> None:
    leaf = authority.issue(["127.0.0.1"])
    config = _wrong_configs(leaf, tmp_path)[number]
    with pytest.raises(zt.ConfigurationError) as raised:
        async with zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="leaky", tls=config):
            pass
    text = "".join(traceback.format_exception(raised.value)) + repr(config) + repr(raised.value)
    assert not _leaks(text, leaf.key_pem)


async def test_logs_contain_neither_the_private_key_nor_payloads(
    authority: certs.Authority, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    leaf, secret = authority.issue(["127.0.0.1"]), "the payload's own secret"
    tls = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)

    def fail(_: Any) -> bytes:
        raise RuntimeError("a handler's own words")

    async with (
        zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="server", tls=tls) as server,
        zt.open_node(None, cluster=CLUSTER, node_id="caller", tls=tls) as caller,
    ):
        server.handle("fail", fail)
        peer = await caller.connect(server.address)
        with pytest.raises(zt.HandlerFailure) as raised:
            await peer.request("fail", secret.encode())
        shown = repr([server, caller, peer, peer.tls, peer.statistics(), raised.value])
    text = caplog.text + shown
    assert secret not in text
    assert not _leaks(text, leaf.key_pem)
