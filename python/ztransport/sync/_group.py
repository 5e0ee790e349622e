"""Peer groups in the blocking API."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import ztransport as awaited
from ztransport._core.stream import NO_PAYLOAD
from ztransport._errors import Error
from ztransport._group.group import FOR_OPENING, check_node
from ztransport._group.statistics import GroupPeerStatistics
from ztransport._types import Metadata, Payload
from ztransport.cluster._views import Member
from ztransport.config import REQUEST_TIMEOUT_SECONDS, GroupProtocol
from ztransport.sync._cluster import Cluster
from ztransport.sync._loop import OwnTimeout
from ztransport.sync._node import Node
from ztransport.sync._peer import Peer, Stream
from ztransport.sync._proxy import Block


class Group(Block[awaited.Group]):
    """Interchangeable peers, with load balancing and failover. Threads may share it.

    It stays open until `close`, the end of its ``with`` block, or the end of its node's drain. The
    methods are those of `ztransport.Group`.
    """

    __slots__ = ()

    def _leave(self, _error: BaseException | None, /) -> None:
        self._loop.do_close(self._inner.__aexit__, None, None, None)
        self._loop.log.flush()

    def close(self) -> None:
        """Close the group and its connections.

        Running calls and streams fail with `Closed`, whereas the end of the group's ``with`` block
        lets them finish. Queued one-way messages are still delivered.
        """
        self._loop.do_close(self._inner.aclose)
        self._loop.log.flush()

    @property
    def peers(self) -> dict[str, Peer]:
        """The connected peers, ejected ones included, by address or by member name.

        A peer ends with its connection: look it up for each call.
        """
        peers = self._loop.call(lambda: self._inner.peers)
        return {name: Peer(peer, self._loop) for name, peer in peers.items()}

    def peer_for(self, key: bytes | str) -> Peer:
        """Return the peer that ``key`` selects now, as in ``message.forward(group.peer_for(key))``.

        Calls that go to it directly are not retried, and do not count towards its health. A peer
        ends with its connection: look it up for each call.

        Raises `ConnectFailed` if no peer is connected.
        """
        return Peer(self._loop.call(self._inner.peer_for, key), self._loop)

    def statistics(self) -> dict[str, GroupPeerStatistics]:
        """Return the state and the counters of each peer, connected or not, by name."""
        return self._loop.call(self._inner.statistics)

    def request(
        self,
        subject: str,
        payload: Payload,
        *,
        key: bytes | str | None = None,
        idempotent: bool = False,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> bytes:
        """Send a request to the least busy healthy peer, and return the reply.

        With ``key``, all clients choose the same peer for as long as it is healthy.

        A `retry_safe` error is retried at another peer. An ``idempotent`` request is also retried
        after a lost connection, and gets a second attempt if half of ``timeout`` passes without a
        reply. ``timeout`` covers all attempts. Retries that add load are limited to a fifth of the
        calls; beyond that, the error is raised.

        Raises what `Peer.request` does. The error is `retry_safe` only if no attempt has run.
        """
        with OwnTimeout(timeout) as left:
            return self._loop.run(
                self._inner.request,
                subject,
                payload,
                key=key,
                idempotent=idempotent,
                timeout=left,
                metadata=metadata,
            )

    def request_all(
        self,
        subject: str,
        payload: Payload,
        *,
        quorum: int | None = None,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> dict[str, bytes | Error]:
        """Send a request to every peer, and return each one's reply or `Error` by name.

        With ``quorum``, it returns as soon as that many have replied. If the quorum is not reached,
        it returns all results and does not raise: count the replies.
        """
        request_all = self._inner.request_all
        with OwnTimeout(timeout) as left:
            return self._loop.run(
                request_all, subject, payload, quorum=quorum, timeout=left, metadata=metadata
            )

    def send(
        self,
        subject: str,
        payload: Payload,
        *,
        key: bytes | str | None = None,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> None:
        """Send a one-way message to a healthy peer that has credit, or to the peer of ``key``.

        Returns when the message is queued. It is never sent again, so it is lost if that peer
        fails. After ``timeout`` seconds it raises `DeadlineExceeded` and has sent nothing.
        """
        with OwnTimeout(timeout) as left:
            send = self._inner.send
            self._loop.do(send, subject, payload, key=key, timeout=left, metadata=metadata)

    def send_all(
        self,
        subject: str,
        payload: Payload,
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> dict[str, Error | None]:
        """Send a one-way message to every peer, waiting for credit for up to ``timeout`` seconds.

        Returns by name `None` where the message was queued, and otherwise the `Error`. A peer
        without credit does not delay the message to those that have some.
        """
        with OwnTimeout(timeout) as left:
            send_all = self._inner.send_all
            return self._loop.run(send_all, subject, payload, timeout=left, metadata=metadata)

    def open_stream(
        self,
        subject: str,
        payload: Payload = NO_PAYLOAD,
        *,
        key: bytes | str | None = None,
        timeout: float | None = FOR_OPENING,
        metadata: Metadata | None = None,
    ) -> Stream:
        """Open a stream at the healthy peer with the fewest streams, or at the peer of ``key``.

        Use it in a ``with`` block, or close it explicitly.
        """
        seconds = None if timeout is FOR_OPENING else timeout
        with OwnTimeout(timeout) as left:
            open_stream = self._inner._open_stream
            inner = self._loop.run(open_stream, subject, payload, key, left, seconds, metadata)
        return Stream(inner, self._loop)


def open_group(
    node: Node,
    source: Sequence[str] | str | Cluster,
    *,
    where: Callable[[Member], object] | None = None,
    name: str | None = None,
    protocol: GroupProtocol = "zt/1",
) -> Group:
    """Connect to a set of replicas, with the parameters of `ztransport.open_group`.

    Use it in a ``with`` block, or keep it for as long as the node is open. ``where`` runs in the
    background thread, and must not block.
    """
    check_node(node, Node)
    found: Any = source._inner if isinstance(source, Cluster) else source
    opening = awaited.open_group(node._inner, found, where=where, name=name, protocol=protocol)
    return node._loop.run(_open, node, opening)


async def _open(node: Node, opening: Awaitable[awaited.Group]) -> Group:
    return Group(await opening, node._loop)
