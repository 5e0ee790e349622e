"""TLS settings for test nodes, and a wait for a connection to close."""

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


async def close_reasons(node: zt.Node) -> dict[str, int]:
    """Wait until a connection of the node has closed, and return the counts by close reason."""
    while not node.statistics().closed:
        await trio.lowlevel.checkpoint()
    return node.statistics().closed
