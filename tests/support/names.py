"""Opens plain subscriptions under names, so that one node can have several."""

from __future__ import annotations

import ztransport as zt


def named_stream(peer: zt.Peer, topic: bytes, name: str) -> zt.Stream:
    """Return a further ``subscribe`` stream of the node "client"."""
    metadata = {"subscriber_node_id": f"client#{name}".encode()}
    return peer.open_stream("subscribe", topic, metadata=metadata)
