"""Peer groups in the blocking API."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import ztransport as awaited
from ztransport._base.public import public
from ztransport._base.types import Metadata, Payload
from ztransport._cluster.views import Member
from ztransport._core.stream import NO_PAYLOAD
from ztransport._errors import Error
from ztransport._group.balancer import key_hash
from ztransport._group.calls import frozen
from ztransport._group.chosen import chosen_peer, unwrapped
from ztransport._group.group import FOR_OPENING, check_node, key_bytes
from ztransport._group.sending import send_to_rest
from ztransport._group.statistics import GroupPeerStatistics
from ztransport._ztransport import Tally
from ztransport.config import REQUEST_TIMEOUT_SECONDS, GroupProtocol, check_seconds
from ztransport.sync._cluster import Cluster
from ztransport.sync._loop import BackgroundLoop, OwnTimeout, time_left
from ztransport.sync._node import Node
from ztransport.sync._peer import Peer, Stream
from ztransport.sync._proxy import Closable, untraced


@public("ztransport.sync")
class Group(Closable[awaited.Group]):
    """Interchangeable peers, with load balancing and failover. Threads may share it.

    It stays open until `close`, the end of its ``with`` block, or the end of its node's drain. The
    methods are those of `ztransport.Group`.
    """

    __slots__ = ("_router", "_seen")

    def __init__(self, inner: awaited.Group, loop: BackgroundLoop) -> None:
        super().__init__(inner, loop)
        self._router = inner._tallies.router
        self._seen = threading.local()
        inner._rerouter.start_task = partial(loop.soon_if_running, inner._pool.tasks.start)

    def _exit(self, _error: BaseException | None, /) -> None:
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
        group = self._inner
        # The counter is read first, so that a change between the two reads is never missed.
        self._seen.changes = self._loop.read(group._engine, group._pool, "peer_changes")
        return {name: Peer(peer, self._loop) for name, peer in group.peers.items()}

    def peers_changed(self) -> None:
        """Wait until `peers` has changed since this thread last read it.

        Raises:
            Closed: The group is closed.
        """
        seen = getattr(self._seen, "changes", None)
        self._seen.changes = self._loop.run(self._inner._pool.peers_changed, seen)

    def peer_for(self, key: bytes | str) -> Peer:
        """Return the peer that ``key`` selects now, as in ``message.forward(group.peer_for(key))``.

        The result remembers its key. If its peer has ended, or no peer is connected, a forwarded
        message waits for the key's next peer, for up to 5 seconds.

        Other calls that go to it directly do not wait, are not retried, and do not count towards
        its health. If no peer was connected, every other use of it raises `ConnectFailed`. A peer
        ends with its connection: look it up for each call. Compare peers with ``==``.

        If the peer ends while a forwarded one-way message waits for its credit, the message goes to
        the key's next peer. A request fails with a ``retry_safe`` error instead. A peer from
        `peers` has no key, so messages to it neither wait nor move.

        Keys use rendezvous hashing with each peer's name: a member's name, an address as written in
        the list, or an address that DNS has returned. Clients therefore agree only if they have the
        same source. A frozen peer keeps its keys until a call times out. A gRPC server loses them
        while its connection is being replaced.

        Args:
            key: A routing key, as for `request`.

        Raises:
            ConnectFailed: The group's source has not named any peer yet.
            Closed: The group is closed.
        """
        group, hashed = self._inner, key_hash(key_bytes(key))
        peer = group._engine.call(self._router.peer_for, hashed)
        if peer is None or peer is NotImplemented:
            chosen = self._loop.call(group.peer_for, key)
        else:
            chosen = chosen_peer(group._rerouter, hashed, peer)
        proxy = Peer(unwrapped(chosen), self._loop)
        proxy._chosen = chosen
        return proxy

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

        An error that is `Error.retry_safe` is retried at another peer. Retries that add load are
        limited to a fifth of the calls; beyond that, the error is raised. It is ``retry_safe`` only
        if no attempt has run.

        Args:
            subject: The name that selects the peer's handler: 1 to 255 bytes.
            payload: The message, as `bytes` or another buffer.
            key: A routing key. All clients choose the same peer for it, as long as that is healthy.
                Default: none.
            idempotent: Whether the request may run twice. It is then also retried after a lost
                connection, and gets a second attempt if half of ``timeout`` passes without a reply.
                Default: `False`.
            timeout: Seconds for all attempts together. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, which the peer finds in `Message.metadata`.
                Default: none.

        Raises:
            DeadlineExceeded: No reply arrived within ``timeout``, or no peer was connected.
            Closed: The group is closed.
            Error: As for `Peer.request`.

        Example::

            order = group.request("orders.get", b"7", key="customer-12", idempotent=True)
        """
        if (in_span := self._inner._in_span) is None:
            return self._request(subject, payload, key, idempotent, timeout, metadata)
        sent = payload, key, idempotent, timeout
        reply: bytes = in_span("request", self._request, subject, metadata, *sent)
        return reply

    def _request(
        self,
        subject: str,
        payload: Payload,
        key: bytes | str | None,
        idempotent: bool,
        timeout: float | None,
        metadata: Metadata | None,
    ) -> bytes:
        inner, remaining = self._inner, time_left(timeout)
        payload = payload if type(payload) is bytes else frozen(inner._pool, payload)
        key = key if key is None or type(key) is bytes else key_bytes(key)
        tally = Tally(self._router, subject, payload, metadata, inner._pool.now(), remaining)
        # This thread waits for only half of an idempotent request's timeout. The background loop
        # then takes over, because a duplicate is due at another replica.
        seconds = remaining / 2 if idempotent and remaining is not None else None
        try:
            inner._engine.wait_within(
                seconds, tally.request, None if key is None else key_hash(key)
            )
            if isinstance(reply := tally.reply(), bytes):
                return reply
            if reply is None or not inner._accept_rejection(tally, reply):
                reply = None  # The loop may raise it, and its traceback would refer to this frame.
                return self._finish_in_loop(tally, key, idempotent, timeout)
        except BaseException:
            if tally.size:
                self._loop.soon_if_running(inner._abandon_request, tally)
            raise
        finally:
            tally.release()
        try:
            raise reply
        finally:
            del reply, tally  # Both would form a cycle with the traceback, and keep the payload.

    def _finish_in_loop(
        self, tally: Tally, key: bytes | None, idempotent: bool, timeout: float | None
    ) -> bytes:
        inner = self._inner
        with OwnTimeout(timeout) as remaining:
            if tally.size:
                return self._loop.run(inner._finish_request, tally, key, idempotent=idempotent)
            return self._loop.run(
                untraced(inner.request),
                tally.subject,
                tally.payload,
                key=key,
                idempotent=idempotent,
                timeout=remaining,
                metadata=tally.metadata,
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

        Ejected peers get the request too. An unreachable one has its last error in the result. A
        node that is connected under several addresses is called once, and has one result.

        With a ``quorum``, nothing is sent until that many nodes are connected. The wait for them
        ends while a quarter of ``timeout``, or a second, is left for the replies.

        A request waits for a peer that is being dialled, even after the quorum is reached. Beyond
        `Limits.pending_calls_max` or `Limits.pending_bytes_max`, that peer's result is
        `Overloaded`. A gRPC server cannot be recognised under several addresses, and counts once
        for each.

        Args:
            subject: The name that selects the peer's handler: 1 to 255 bytes.
            payload: The message, as `bytes` or another buffer.
            quorum: Return as soon as this many nodes have replied. The other requests are missing
                from the result and continue until ``timeout``. Default: wait for all.
            timeout: Seconds to wait for the replies. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, which the peer finds in `Message.metadata`.
                Default: none.

        Raises:
            QuorumMissed: Fewer than ``quorum`` nodes have replied. It is ``retry_safe`` if too few
                were connected, so that nothing was sent.
            DeadlineExceeded: No peer was connected within ``timeout``.
            Closed: The group is closed.
            ShuttingDown: This node has drained, and no peer is connected.

        Example::

            group.request_all("orders.put", b"tea", quorum=2)
        """
        request_all = self._request_all
        if (in_span := self._inner._in_span) is None:
            return request_all(subject, payload, quorum, timeout, metadata)
        results: dict[str, bytes | Error] = in_span(
            "request_all", request_all, subject, metadata, payload, quorum, timeout, quorum=quorum
        )
        return results

    def _request_all(
        self,
        subject: str,
        payload: Payload,
        quorum: int | None,
        timeout: float | None,
        metadata: Metadata | None,
    ) -> dict[str, bytes | Error]:
        tallies, remaining = self._inner._tallies, time_left(timeout)
        tally = tallies.broadcast(subject, payload, quorum, remaining, metadata)
        try:
            self._inner._engine.wait_for(tally.request_all, remaining)
            if (results := tally.success()) is not None:
                return results
            with OwnTimeout(None):
                return self._loop.run(tallies.finish, tally)
        finally:
            tally.release()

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
        fails.

        Args:
            subject: The name that selects the peer's handler or subscription: 1 to 255 bytes.
            payload: The message, as `bytes` or another buffer.
            key: A routing key. All clients choose the same peer for it, as long as that is healthy.
                Default: none.
            timeout: Seconds to wait for credit or a connection. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, which the peer finds in `Message.metadata`.
                Default: none.

        Raises:
            DeadlineExceeded: The message was not queued within ``timeout``. Nothing was sent.
            Closed: The group is closed.
            Error: As for `Peer.send`.

        Example::

            group.send("temperature", b"21", key="kitchen")
        """
        if timeout is not REQUEST_TIMEOUT_SECONDS and timeout is not None:
            check_seconds("timeout", timeout)
        if (in_span := self._inner._in_span) is None:
            self._send(subject, payload, key, timeout, metadata)
        else:
            in_span("send", self._send, subject, metadata, payload, key, timeout)

    def _send(
        self,
        subject: str,
        payload: Payload,
        key: bytes | str | None,
        timeout: float | None,
        metadata: Metadata | None,
    ) -> None:
        inner, hashed = self._inner, None if key is None else key_hash(key_bytes(key))
        payload = payload if type(payload) is bytes else frozen(inner._pool, payload)
        if inner._engine.call(self._router.send, subject, payload, hashed, metadata) is not True:
            send = untraced(inner.send)
            with OwnTimeout(timeout) as remaining:
                self._loop.do(send, subject, payload, key=key, timeout=remaining, metadata=metadata)

    def send_all(
        self,
        subject: str,
        payload: Payload,
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> dict[str, Error | None]:
        """Send a one-way message to every peer, waiting for credit for up to ``timeout`` seconds.

        A peer without credit does not delay the message to those that have some. A node that is
        connected under several addresses gets it once, and has one result.

        Args:
            subject: The name that selects the peers' handlers or subscriptions: 1 to 255 bytes.
            payload: The message, as `bytes` or another buffer.
            timeout: Seconds to wait for credit or a connection. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, which the peer finds in `Message.metadata`.
                Default: none.

        Returns:
            By the name of each peer, `None` if the message was queued, and otherwise the `Error`.

        Raises:
            DeadlineExceeded: No peer was connected within ``timeout``.
            Closed: The group is closed.
            ShuttingDown: This node has drained, and no peer is connected.

        Example::

            results = group.send_all("cache.clear", b"orders")
            missed = [name for name, error in results.items() if error is not None]
        """
        if (in_span := self._inner._in_span) is None:
            return self._send_all(subject, payload, timeout, metadata)
        results: dict[str, Error | None]
        results = in_span("send_all", self._send_all, subject, metadata, payload, timeout)
        return results

    def _send_all(
        self, subject: str, payload: Payload, timeout: float | None, metadata: Metadata | None
    ) -> dict[str, Error | None]:
        inner, tallies = self._inner, self._inner._tallies
        payload = payload if type(payload) is bytes else frozen(inner._pool, payload)
        tally = tallies.message(subject, payload, time_left(timeout), metadata)
        try:
            if (unsent := inner._engine.call(tally.send_all)) != []:
                unsent = None if unsent is NotImplemented else unsent
                with OwnTimeout(None):
                    self._loop.run(send_to_rest, tallies.call_of(tally), tally, unsent)
            return tally.results()
        finally:
            tally.release()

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

        Use it in a ``with`` block, or close it explicitly. An open stream stays with its peer, and
        fails with it.

        With gRPC, a ``payload`` and a ``timeout`` that are given are the first message and the
        deadline of the whole call. A call that a server has not processed moves to another.

        Args:
            subject: The name that selects the peer's handler: 1 to 255 bytes.
            payload: What the peer's handler finds in `Stream.payload`. Default: empty.
            key: A routing key. All clients choose the same peer for it, as long as that is healthy.
                Default: none.
            timeout: Seconds to wait for the opening. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, which the peer finds in `Stream.metadata`.
                Default: none.

        Raises:
            DeadlineExceeded: The stream did not open within ``timeout``.
            Closed: The group is closed.
            Error: As for `Peer.open_stream`.

        Example::

            with group.open_stream("shout", key="kitchen") as stream:
                stream.send(b"hello")
                stream.finish()
                for line in stream:
                    print(line)
        """
        seconds = None if timeout is FOR_OPENING else timeout
        with OwnTimeout(timeout) as remaining:
            open_stream = self._inner._open_stream
            inner = self._loop.run(open_stream, subject, payload, key, remaining, seconds, metadata)
        return Stream(inner, self._loop)


@public("ztransport.sync")
def open_group(
    node: Node,
    source: Sequence[str] | str | Cluster,
    *,
    where: Callable[[Member], object] | None = None,
    name: str | None = None,
    protocol: GroupProtocol = "zt/1",
) -> Group:
    """Connect to a set of replicas.

    Use it in a ``with`` block, or keep it for as long as the node is open. Opening waits up to a
    second for the cluster's join and the first connections, and succeeds without any.

    A DNS name is resolved every five seconds, and certificates are verified against it. If it stops
    resolving, its last addresses are kept.

    Args:
        node: The node that dials.
        source: A list of addresses, each of which is one peer. Or ``"name:port"``, for all
            addresses of a DNS name. Or a `Cluster`, for its members, including this one.
        where: A function that takes a `Member` of the cluster, and returns whether it belongs to
            the group. It runs in the background thread, and must not block. Default: all do.
        name: The group's label in errors, logs and metrics. Default: taken from the source.
        protocol: With ``"grpc"``, the replicas are gRPC servers, as for `Node.connect`. Each gets a
            health check every second. One that is ``NOT_SERVING`` or silent gets calls only if no
            other can. Default: ``"zt/1"``.

    Raises:
        ConfigurationError: An argument is invalid, such as an empty list.
        Closed: The node is closed.

    Example::

        with zt.open_group(node, ["127.0.0.1:9000", "127.0.0.1:9001"]) as orders:
            print(orders.request("orders.get", b"7"))
    """
    check_node(node, Node)
    found: Any = source._inner if isinstance(source, Cluster) else source
    opening = awaited.open_group(node._inner, found, where=where, name=name, protocol=protocol)
    return node._loop.run(_open, node, opening)


async def _open(node: Node, opening: Awaitable[awaited.Group]) -> Group:
    return Group(await opening, node._loop)
