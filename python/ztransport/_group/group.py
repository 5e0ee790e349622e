"""`Group` and `open_group`."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import ClassVar, Final, Self, get_args

from ztransport._backends import base
from ztransport._base.public import public
from ztransport._base.types import Metadata, Payload
from ztransport._cluster.base import Cluster
from ztransport._cluster.views import Member
from ztransport._core.node import Node
from ztransport._core.opening import Opening
from ztransport._core.peer import InSpan, Peer
from ztransport._core.sending import before_failing, pause_if_due
from ztransport._core.stream import NO_PAYLOAD, Stream
from ztransport._errors import ConfigurationError, Error
from ztransport._group import verdicts
from ztransport._group.balancer import key_hash
from ztransport._group.broadcast import Tallies
from ztransport._group.calls import Call, StreamCall, abandon, begin, frozen, open_stream
from ztransport._group.chosen import chosen_peer
from ztransport._group.hedging import Hedger, Superseded
from ztransport._group.pool import STOP_SECONDS, Pool
from ztransport._group.rerouting import Rerouter
from ztransport._group.retries import is_final_rejection
from ztransport._group.sending import send_to_one, send_to_rest
from ztransport._group.sources import first_dials, source_of
from ztransport._group.statistics import GroupPeerStatistics
from ztransport._ztransport import Tally, Waiter
from ztransport.config import (
    DRAIN_TIMEOUT_SECONDS,
    REQUEST_TIMEOUT_SECONDS,
    GroupProtocol,
    check_choice,
    check_seconds,
    check_type,
)

FIRST_DIAL_SECONDS: Final = 1.0
"""How long `open_group` waits for its first connection attempts to end."""


class _ForOpening(float):
    __slots__ = ()


FOR_OPENING: Final[float] = _ForOpening(REQUEST_TIMEOUT_SECONDS)
"""The default timeout for opening a stream. Unlike an explicit timeout, it sets no deadline on the
whole gRPC call.
"""


@public("ztransport")
class Group:
    """Interchangeable peers, with load balancing and failover. Create one with `open_group`.

    While no peer is connected, every call waits. At its ``timeout`` it raises `DeadlineExceeded`
    with the last error of each peer.
    """

    _in_span: ClassVar[InSpan | None] = None
    """The hook through which tracing wraps a blocking call in a span, as for `Peer`."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._engine = pool.node.engine
        self._node_token = pool.node._node_token
        self._hedger = Hedger(pool)
        self._tallies = Tallies(pool)
        self._rerouter = Rerouter(pool)
        pool.node._open_group(pool.number, self._rerouter.forward_stranded)

    def __repr__(self) -> str:
        return f"<Group {self._pool.name}>"

    async def __aenter__(self) -> Self:
        """Return the group, which is already open."""
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Refuse new calls, let the running ones finish, and close the group.

        Running calls and open streams get the node's ``drain_timeout``, even if this task is
        cancelled.
        """
        stragglers_due = self._pool.now() + DRAIN_TIMEOUT_SECONDS
        try:
            await self._pool.drain()
        finally:
            await self._close(stragglers_due - self._pool.now())

    @property
    def peers(self) -> dict[str, Peer]:
        """The connected peers, ejected ones included, by address or by member name.

        A peer ends with its connection: look it up for each call.
        """
        replicas = tuple(self._pool.replicas.values())  # Threads of the blocking API read this too.
        peers = {each.name: each.peer for each in replicas if each.is_connected}
        return {name: peer for name, peer in peers.items() if peer and peer._takes_calls}

    async def peers_changed(self) -> None:
        """Wait until a peer is added to `peers` or removed, also by a reconnection.

        To miss no change, do not await anything between reading `peers` and this call.

        Raises:
            Closed: The group is closed.
        """
        await self._pool.peers_changed()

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
        pool, hashed = self._pool, key_hash(key_bytes(key))
        if pool.cancelled:
            pool.resume()
        if pool.is_closing:
            raise pool.closed_error()
        if not pool.has_had_replicas:
            raise pool.disconnected_error()
        return chosen_peer(self._rerouter, hashed, pool.peer_of(hashed))

    async def _closes_within(self, seconds: float) -> bool:
        """Wait up to ``seconds``, and return whether the group now refuses calls permanently."""
        await self._pool.sleep(seconds)
        return self._pool.is_closing or self._pool.node._has_stopped_calling

    def _expect_upstream_errors(self, is_upstream: Callable[[Error], bool]) -> None:
        """Treat the peers as proxies, and eject none for an error of the servers behind them."""
        self._pool.is_upstream_error = is_upstream

    def statistics(self) -> dict[str, GroupPeerStatistics]:
        """Return the state and the counters of each peer, connected or not, by name."""
        return {name: replica.statistics() for name, replica in self._pool.replicas.items()}

    async def request(  # noqa: C901, PLR0915 - the hot path, in one frame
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
            timeout: Seconds for all attempts together. The deadline of a Trio cancel scope counts
                as a timeout. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, which the peer finds in `Message.metadata`.
                Default: none.

        Raises:
            DeadlineExceeded: No reply arrived within ``timeout``, or no peer was connected.
            Closed: The group is closed.
            Error: As for `Peer.request`.

        Example::

            order = await group.request("orders.get", b"7", key="customer-12", idempotent=True)
        """
        pool, hedger, call, future = self._pool, self._hedger, None, None
        payload = payload if type(payload) is bytes else frozen(pool, payload)
        key = key if key is None or type(key) is bytes else key_bytes(key)
        if pool.is_closing:
            await before_failing(pool.node.engine)
            raise self._call(subject, key, None).final(pool.closed_error())
        if pool.cancelled:
            pool.resume()
        now = pool.now()
        replica = pool.balancer.pick(now, key, (), subject)
        pool.counts.begin()
        try:
            while True:
                if replica is None:
                    call = call or Call(pool, subject, key, now, timeout, idempotent)
                    replica = await call.next_replica()
                    now, timeout = pool.now(), call.seconds_left()
                # This inlines `calls.ask`: another coroutine would add a fifth to the cost of a
                # request.
                peer, waiter = replica.peer, None
                try:
                    waiter = begin(pool, replica, subject, payload, timeout, metadata)
                    if idempotent:
                        seconds = self._engine.seconds_left(timeout)
                        attempt = now, seconds, replica, peer, subject, key, payload, metadata
                        hedger.watch(waiter, attempt)
                    await ((future := waiter.future) or waiter)  # asyncio's futures are fastest.
                    reply: bytes = waiter.unwrap()
                except Error as error:
                    if call is None and peer is not None and is_final_rejection(error):
                        # This is an ordinary answer, and a `Call` would double its cost.
                        peer._name(error, subject, timeout)
                        verdicts.replied(pool, replica, subject, error)
                        raise
                    call = call or Call(pool, subject, key, now, timeout, idempotent)
                    call.has_run |= hedger.has_backup(waiter)
                    call.report(replica, peer, error)
                    # The deadline of an enclosing Trio cancel scope is sent with the request. If
                    # that has expired, raise the cancellation instead of retrying.
                    await base.running().raise_if_cancelled()
                    if not call.retries(replica, error):
                        raise
                except Superseded as superseded:
                    return superseded.result()
                except BaseException as cause:
                    abandon(pool, replica, waiter, cause)
                    if waiter is not None and type(cause) is RuntimeError:
                        waiter.throw(cause)  # It explains a future that belongs to another loop.
                    raise
                else:
                    if replica.failures or replica.suspicion or pool.is_grpc:
                        verdicts.replied(pool, replica, subject)
                    return reply
                finally:
                    replica.end()
                    if idempotent:
                        hedger.forget(waiter)
                replica = None
        except Error:
            if future is None:
                await before_failing(pool.node.engine)
            raise
        finally:
            pool.counts.end()
            if self._pool.is_closing:
                pool.changed.notify()

    def _accept_rejection(self, tally: Tally, error: Error) -> bool:
        """Return whether a thread can raise an error without the loop. If so, name its call."""
        (replica, peer), subject = tally.slot(0), tally.subject
        if not is_final_rejection(error) or verdicts.needs_verdict(self._pool, replica, subject):
            return False
        assert peer is not None
        peer._name(error, subject, tally.timeout)
        return True

    async def _finish_request(self, tally: Tally, key: bytes | None, *, idempotent: bool) -> bytes:
        """Continue a blocking request in the loop, to retry it or to send a duplicate."""
        call, (replica, peer) = (
            self._tallies.call_of(tally, key, idempotent=idempotent),
            tally.slot(0),
        )
        waiter = tally.take_over()
        assert waiter is not None
        sent: tuple[Peer | None, Waiter] | None = peer, waiter
        while True:
            try:
                return await self._hedger.ask(call, replica, tally.payload, tally.metadata, sent)
            except Error as error:
                if not call.retries(replica, error):
                    raise
            replica, sent = await call.next_replica(), None

    def _abandon_request(self, tally: Tally) -> None:
        """Cancel the first attempt of a thread's request, because its caller was interrupted."""
        if not self._pool.is_closed and (waiter := tally.take_over()) is not None:
            replica, _ = tally.slot(0)
            replica.end()
            abandon(self._pool, replica, waiter, asyncio.CancelledError())

    async def request_all(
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
                from the result and continue until ``timeout``, as they do if this call is
                cancelled. Default: wait for all.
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

            await group.request_all("orders.put", b"tea", quorum=2)
        """
        tally = self._tallies.broadcast(subject, payload, quorum, timeout, metadata)
        try:
            if (waiter := tally.request_all(timeout)) is not None:
                await waiter
            return tally.success() or await self._tallies.finish(tally)
        except Error:
            await before_failing(self._engine)
            raise
        finally:
            self._release(tally)

    async def send(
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

            await group.send("temperature", b"21", key="kitchen")
        """
        pool = self._pool
        key = key if key is None or type(key) is bytes else key_bytes(key)
        now = pool.now() if pool.balancer.ejected else 0.0  # `pick` needs it only for ejections.
        replica = None if pool.is_closing or pool.cancelled else pool.balancer.pick(now, key)
        try:
            if timeout is not REQUEST_TIMEOUT_SECONDS and timeout is not None:
                check_seconds("timeout", timeout)
            # A `Call` costs several times as much as a message, so first try without one.
            if replica and not replica.is_ejected and (peer := replica.peer) and peer._takes_calls:
                try:
                    if peer._send(subject, payload, metadata):
                        replica.calls += 1
                        return
                except Error:
                    pass  # `send_to_one` meets the error again, and reports it.
            with self._call(subject, key, timeout) as call:
                await send_to_one(call, replica, payload, metadata)
        except Error:
            await before_failing(pool.node.engine)
            raise

    async def send_all(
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

            results = await group.send_all("cache.clear", b"orders")
            missed = [name for name, error in results.items() if error is not None]
        """
        tally = self._tallies.message(subject, payload, timeout, metadata)
        try:
            await pause_if_due(self._engine)
            if (unsent := tally.send_all()) != []:
                await send_to_rest(self._tallies.call_of(tally), tally, unsent)
            return tally.results()
        except Error:
            await before_failing(self._engine)
            raise
        finally:
            self._release(tally)

    def _release(self, tally: Tally) -> None:
        tally.release()
        if self._pool.is_closing:
            self._pool.changed.notify()

    def open_stream(
        self,
        subject: str,
        payload: Payload = NO_PAYLOAD,
        *,
        key: bytes | str | None = None,
        timeout: float | None = FOR_OPENING,
        metadata: Metadata | None = None,
    ) -> Opening[Stream]:
        """Open a stream at the healthy peer with the fewest streams, or at the peer of ``key``.

        Use it with ``async with``, or await it and close the stream later. An open stream stays
        with its peer, and fails with it.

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

            async with group.open_stream("shout", key="kitchen") as stream:
                await stream.send(b"hello")
                stream.finish()
                async for line in stream:
                    print(line)
        """
        seconds = None if timeout is FOR_OPENING else timeout
        return self._open_stream(subject, payload, key, timeout, seconds, metadata)

    def _open_stream(
        self,
        subject: str,
        payload: Payload,
        key: bytes | str | None,
        timeout: float | None,
        call_timeout: float | None,
        metadata: Metadata | None,
    ) -> Opening[Stream]:
        body = payload if payload is NO_PAYLOAD else frozen(self._pool, payload)

        async def opened() -> Stream:
            now = self._pool.now()
            try:
                with StreamCall(self._pool, subject, _hashed(key), now, timeout) as call:
                    await pause_if_due(self._pool.node.engine)
                    deadline = math.inf if call_timeout is None else now + call_timeout
                    return await open_stream(call, body, metadata, deadline)
            except Error:
                await before_failing(self._pool.node.engine)
                raise

        return Opening(opened)

    def _call(self, subject: str, key: bytes | str | None, timeout: float | None) -> Call:
        return Call(self._pool, subject, _hashed(key), self._pool.now(), timeout)

    async def aclose(self) -> None:
        """Close the group and its connections, even if this task is cancelled.

        The slower requests of `request_all` first get up to five seconds. Other running calls and
        streams fail with `Closed`, whereas the end of the group's block lets them finish. Queued
        one-way messages are still delivered.
        """
        await self._close(DRAIN_TIMEOUT_SECONDS)

    async def _close(self, stragglers_seconds: float) -> None:
        if self._pool.is_closed:
            return
        try:
            await self._tallies.join(stragglers_seconds)
        finally:
            self._pool.close()
        await self._pool.tasks.join(STOP_SECONDS)


def _hashed(key: object) -> bytes | None:
    return None if key is None else key_bytes(key)


def key_bytes(key: object) -> bytes:
    if isinstance(key, str):
        return key.encode(errors="surrogatepass")
    if isinstance(key, (bytes, bytearray, memoryview)):
        return bytes(key)
    raise TypeError(f"key must be bytes or a str, not {type(key).__name__}: write key=str(value)")


def check_node(node: object, kind: type) -> None:
    """Raise unless ``node`` is of the API, async or blocking, whose ``open_group`` was called."""
    if not isinstance(node, kind):
        remedy = "take open_node and open_group from the same module"
        raise ConfigurationError(f"a group needs an open node, not {node!r}: {remedy}")


@public("ztransport")
def open_group(
    node: Node,
    source: Sequence[str] | str | Cluster,
    *,
    where: Callable[[Member], object] | None = None,
    name: str | None = None,
    protocol: GroupProtocol = "zt/1",
) -> Opening[Group]:
    """Connect to a set of replicas.

    Use it with ``async with``, or await it and call `Group.aclose`. Opening waits up to a second
    for the cluster's join and the first connections, and succeeds without any.

    A DNS name is resolved every five seconds, and certificates are verified against it. If it stops
    resolving, its last addresses are kept.

    While a peer is unreachable, the name is resolved every second. A member counts as unreachable
    if another node answers at its address. Calls and streams to a peer that leaves the source still
    finish. At the end of the group's block, they get the node's ``drain_timeout``.

    Args:
        node: The node that dials.
        source: A list of addresses, each of which is one peer. Or ``"name:port"``, for all
            addresses of a DNS name. Or a `Cluster`, for its members, including this one.
        where: A function that takes a `Member` of the cluster, and returns whether it belongs to
            the group. Default: all do.
        name: The group's label in errors, logs and metrics. Default: taken from the source.
        protocol: With ``"grpc"``, the replicas are gRPC servers, as for `Node.connect`. Each gets a
            health check every second. One that is ``NOT_SERVING`` or answers nothing gets calls
            only if no other can. Default: ``"zt/1"``.

    Raises:
        ConfigurationError: An argument is invalid, such as an empty list.
        Closed: The node is closed.

    Example::

        async with zt.open_group(node, ["127.0.0.1:9000", "127.0.0.1:9001"]) as orders:
            print(await orders.request("orders.get", b"7"))
    """
    check_node(node, Node)
    check_type("name", name, str)
    check_choice("protocol", protocol, get_args(GroupProtocol))
    found = source_of(source, where)

    async def opened() -> Group:
        node.statistics()  # raises if the node is closed or belongs to another thread
        pool = Pool(node, name or found.name, protocol)
        try:
            group = Group(pool)
            await first_dials(pool, found, FIRST_DIAL_SECONDS)
        except BaseException:
            pool.close()
            raise
        return group

    return Opening(opened)
