"""Sends forwarded one-way messages to a group's next peer if theirs ends before they are sent.

The engine keeps such *stranded* messages with their keys (`calls/stranded.rs`). They have not left
this node, so none is handled twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ztransport._group.pool import POLL_SECONDS
from ztransport.config import REQUEST_TIMEOUT_SECONDS

if TYPE_CHECKING:
    from ztransport._group.pool import Pool


def reroute(pool: Pool) -> None:
    """Forward a group's unsent messages to other peers, in a task if none is connected yet."""
    if not _forward_stranded(pool):
        pool.tasks.start(_forward_when_connected, pool)


def _forward_stranded(pool: Pool) -> bool:
    """Forward each stranded message to the peer of its key; return whether none is left."""
    peers = {key: pool.peer_of(key) for key in pool.node._stranded_keys(pool.number)}
    pool.node._reroute(pool.number, {key: peer for key, peer in peers.items() if peer is not None})
    return not pool.node._stranded_keys(pool.number)


async def _forward_when_connected(pool: Pool) -> None:
    """Let each message wait for a peer as long as `Group.send` does by default, then drop it."""
    has_stranded = True
    try:
        pool.resume()
        while (has_stranded := not _forward_stranded(pool)) and _may_dial(pool):
            pool.node._expire_stranded(pool.number, pool.now(), REQUEST_TIMEOUT_SECONDS)
            await pool.wait(pool.changed, POLL_SECONDS)
    finally:
        # If none was left, nothing is dropped: a message that another thread has just stranded
        # gets a task of its own.
        if has_stranded:
            pool.node._drop_stranded(pool.number)


def _may_dial(pool: Pool) -> bool:
    """Whether the group may still connect. A draining node dials only while its handlers run."""
    node = pool.node
    return not (node._is_draining and pool.balancer.is_empty and node._running_handlers() == 0)
