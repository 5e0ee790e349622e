"""Real nodes on the loopback interface, for tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Unpack

from ztransport._core.node import Node, open_node
from ztransport.config import DRAIN_TIMEOUT_SECONDS, Limits, NodeSettings
from ztransport.security import TLSConfig

LOOPBACK_ADDRESS = "127.0.0.1:0"


@asynccontextmanager
async def loopback_cluster(
    node_ids: Sequence[str],
    *,
    cluster: str = "loopback",
    tls: TLSConfig | None = None,
    limits: Limits | None = None,
    drain_timeout: float = DRAIN_TIMEOUT_SECONDS,
    **settings: Unpack[NodeSettings],
) -> AsyncIterator[list[Node]]:
    """Open one node per name in the running loop, each on a free port.

    Other arguments are those of `ztransport.open_node`. The nodes use plaintext unless ``tls`` is
    given, whose certificate must name ``127.0.0.1``.
    """
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(
                open_node(
                    LOOPBACK_ADDRESS,
                    cluster=cluster,
                    node_id=node_id,
                    tls=tls,
                    limits=limits,
                    drain_timeout=drain_timeout,
                    **settings,
                )
            )
            for node_id in node_ids
        ]
        yield nodes
