"""TLS settings for test nodes, and how their connections end."""

from __future__ import annotations

from typing import Any

import trio

import ztransport
import ztransport as zt
from ztransport.certs import Leaf

LOOPBACK = ["127.0.0.1", "localhost"]


def config(leaf: Leaf, **choices: Any) -> ztransport.TLSConfig:
    return ztransport.TLSConfig(
        certificate_chain=leaf.chain_pem, private_key=leaf.key_pem, **choices
    )


async def ended(node: zt.Node) -> dict[str, int]:
    """Why connections of a node ended, as soon as one has; the test's own limit bounds this."""
    while not node.statistics().closed:
        await trio.lowlevel.checkpoint()
    return node.statistics().closed
