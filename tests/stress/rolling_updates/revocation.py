"""Revokes certificates while their owners are connected."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import trio

import ztransport
from tests.support.checks import Finding
from tests.support.mount import Mount, issue, revoke
from ztransport.certs import Authority, Leaf, create_authority

__all__ = ["revocation"]

CLOSED_S_MAX = 5.0


def revocation(folder: Path, count: int) -> list[Finding]:
    """Revoke certificates one by one in the CRL file, and time the closing of their connections."""
    waited_s, is_other_served = trio.run(_measure, folder, count)
    slowest = max(waited_s)
    return [
        Finding(
            f"{count} certificates revoked: their connections closed",
            f"after {slowest:.2f} s at most",
            f"within {CLOSED_S_MAX:.0f} s",
            slowest <= CLOSED_S_MAX,
            {"waited_s": waited_s},
        ),
        Finding(
            "a connection of another certificate",
            "kept" if is_other_served else "lost",
            "kept",
            is_other_served,
        ),
    ]


async def _measure(folder: Path, count: int) -> tuple[list[float], bool]:
    authority, mount = create_authority("revoking"), Mount(folder / "node")
    own, _ = issue(authority, 0)
    mount.put(own, authority.certificate_pem, revoke(authority, []))
    lists = mount.root / "..data" / "lists.pem"
    tls = mount.tls(client_auth="required", crl_paths=(lists,))
    revoked: list[Leaf] = []
    waited_s = []
    async with (
        ztransport.open_node("127.0.0.1:0", cluster="rolling", node_id="node", tls=tls) as node,
        _dialer(authority, count + 1)[1] as other,
    ):
        node.handle("echo", lambda message: message.payload)
        kept = await other.connect(str(node.address), pooled=False)
        for number in range(count):
            leaf, dialling = _dialer(authority, number + 1)
            async with dialling as dialer:
                peer = await dialer.connect(str(node.address), pooled=False)
                revoked.append(leaf)
                since = time.monotonic()
                mount.put(own, authority.certificate_pem, revoke(authority, revoked))
                with trio.move_on_after(2 * CLOSED_S_MAX):
                    await peer.wait_closed()
                waited_s.append(time.monotonic() - since)
        return waited_s, kept.is_up and await kept.request("echo", b"x") == b"x"


def _dialer(authority: Authority, number: int) -> tuple[Leaf, Any]:
    leaf, _ = issue(authority, number)
    tls = ztransport.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    opened = ztransport.open_node(None, cluster="rolling", node_id=f"dialer-{number}", tls=tls)
    return leaf, opened
