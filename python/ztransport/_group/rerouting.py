"""Forwarded messages that wait for a group's next peer, because their key has none.

The engine keeps such *stranded* one-way messages in order, with their keys (`calls/stranded.rs`).
A request waits in a task of its own. Neither has left this node, so none is handled twice.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from ztransport._errors import ConnectionLost, Error, ShuttingDown
from ztransport._group.pool import last_chance
from ztransport.config import REQUEST_TIMEOUT_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport._group.pool import Pool
    from ztransport._ztransport import Message

_EXPIRY_SECONDS: Final = 0.25
"""The interval at which stranded messages are checked for their timeout, which scans them all."""


class Rerouter:
    """Forwards the messages of one group that had no peer. The extension calls its methods."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        self.start_task: Callable[..., None] = pool.tasks.start
        """The blocking API replaces this with a function that any thread may call."""

    def forward_stranded(self) -> None:
        """Forward the stranded messages, in a task if no peer is connected yet."""
        if not _forward_stranded(self.pool):
            self.pool.tasks.start(_forward_when_connected, self.pool)

    def forward_later(self, request: Message, subject: str, key_hash: int) -> None:
        """Forward a request once its key has a peer, or else fail it as retry-safe."""
        self.pool.counts.count_running()
        self.start_task(_forward_request, self.pool, request, subject, key_hash)


def _forward_stranded(pool: Pool) -> bool:
    """Forward each stranded message to the peer of its key; return whether none is left."""
    if pool.balancer.is_empty:
        return False
    peers = {key: pool.peer_of(key) for key in pool.node._stranded_keys(pool.number)}
    pool.node._reroute(pool.number, {key: peer for key, peer in peers.items() if peer is not None})
    return not pool.node._stranded_keys(pool.number)


async def _forward_when_connected(pool: Pool) -> None:
    """Let each message wait for a peer as long as `Group.send` does by default, then drop it."""
    node, forward, has_stranded = pool.node, partial(_forward_stranded, pool), True
    pool.counts.count_running()  # This spares a closing group its own scans.
    try:
        while has_stranded and not (pool.is_closed or node._has_stopped_calling):
            node._expire_stranded(pool.number, pool.now(), REQUEST_TIMEOUT_SECONDS)
            has_stranded = bool(node._stranded_keys(pool.number))
            if has_stranded and await pool.wait_until(forward, pool.now() + _EXPIRY_SECONDS):
                has_stranded = False
    finally:
        pool.counts.end()
        # If none was left, nothing is dropped: a message that another thread has just stranded
        # gets a task of its own.
        if has_stranded:
            node._drop_stranded(pool.number)


async def _forward_request(pool: Pool, request: Message, subject: str, key_hash: int) -> None:
    end = pool.now() + REQUEST_TIMEOUT_SECONDS
    is_forwarded, cause = False, None
    try:
        if request.deadline is not None:
            end = min(end, last_chance(pool.now(), request.deadline))
        attempt = partial(_try_forward, pool, request, subject, key_hash)
        is_forwarded = await pool.wait_until(attempt, end)
    except Error as error:
        cause = error
    finally:
        pool.counts.end()
        if not is_forwarded and not pool.node._is_closed:
            _fail(pool, request, cause or pool.disconnected_error())


def _try_forward(pool: Pool, request: Message, subject: str, key_hash: int) -> bool:
    if (peer := pool.peer_of(key_hash)) is None:
        return False
    try:
        request.forward(peer, subject)
    except (ConnectionLost, ShuttingDown):
        return False  # The pool has yet to learn that this connection is ending.
    return True


def _fail(pool: Pool, request: Message, cause: Error) -> None:
    """Log why a request was not forwarded. Its caller learns no address of this node's peers."""
    hidden = ConnectionLost("no next hop has accepted the request", "not_started")
    request.defer().fault(hidden.passed_on())
    if pool.log is not None:
        pool.log.failed(request.subject, cause)
