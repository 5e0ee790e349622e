"""`Group` and `open_group`."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, get_args

from ztransport._backends import base as _loop
from ztransport._buffers import snapshot
from ztransport._core.node import Node
from ztransport._core.opening import Opening
from ztransport._core.sending import pause_if_due
from ztransport._core.stream import NO_PAYLOAD
from ztransport._errors import ConfigurationError, DeadlineExceeded, Error
from ztransport._group.broadcast import Broadcast, at_replica
from ztransport._group.calls import Call, StreamCall, abandon, begin, open_stream
from ztransport._group.hedging import Hedger, Superseded
from ztransport._group.pool import STOP_SECONDS, Pool, Replica, Tasks
from ztransport._group.sources import first_dials, source_of
from ztransport.config import (
    COUNT_MAX,
    DRAIN_TIMEOUT_SECONDS,
    REQUEST_TIMEOUT_SECONDS,
    GroupProtocol,
    check_choice,
    check_range,
    check_type,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType
    from typing import Self

    from ztransport._core.peer import Metadata, Peer
    from ztransport._core.stream import Payload, Stream
    from ztransport._group.statistics import GroupPeerStatistics
    from ztransport.cluster._base import Cluster, Member

FIRST_DIAL_SECONDS: Final = 1.0
"""How long `open_group` waits for its first connection attempts to end."""

CREDIT_WAIT_SECONDS: Final = 0.1
"""How long a one-way message without a routing key waits for flow-control credit at one peer before
it tries the others again.
"""


class _ForOpening(float):
    __slots__ = ()


FOR_OPENING: Final[float] = _ForOpening(REQUEST_TIMEOUT_SECONDS)
"""The default timeout for opening a stream. Unlike an explicit timeout, it sets no deadline on the
whole gRPC call.
"""


class Group:
    """Interchangeable peers, with load balancing and failover. Create one with `open_group`.

    While no peer is connected, every call waits. At its ``timeout`` it raises `DeadlineExceeded`
    with the last error of each peer.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._hedger = Hedger(pool)
        self._broadcasts = Tasks(pool.node)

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
        """Close the group."""
        await self.aclose()

    @property
    def peers(self) -> dict[str, Peer]:
        """The connected peers, ejected ones included, by address or by member name.

        A peer ends with its connection: look it up for each call.
        """
        peers = {name: replica.peer for name, replica in self._pool.replicas.items()}
        return {name: peer for name, peer in peers.items() if peer and peer._takes_calls}

    def statistics(self) -> dict[str, GroupPeerStatistics]:
        """Return the state and the counters of each peer, connected or not, by name."""
        return {name: replica.statistics() for name, replica in self._pool.replicas.items()}

    async def request(  # noqa: C901 - the hot path, in one frame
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
        pool, call = self._pool, None
        # Copy a mutable payload, so that every retry sends the same bytes.
        payload = payload if type(payload) is bytes else snapshot(payload)
        key = key if key is None or type(key) is bytes else _key_bytes(key)
        pool.budget.calls += 1
        now = pool.now()
        replica = pool.balancer.pick(now, key)
        while True:
            if replica is None:
                call = call or Call(pool, subject, key, now, timeout, idempotent)
                replica = await call.next_replica()
                now, timeout = pool.now(), call.left()
            # This inlines `calls.ask`: another coroutine would add a fifth to the cost of a
            # request.
            peer, waiter = replica.peer, None
            try:
                waiter = begin(pool, replica, subject, payload, timeout, metadata)
                if idempotent and timeout is not None:
                    attempt = now, timeout, replica, peer, subject, key, payload, metadata
                    self._hedger.watch(waiter, attempt)
                await (waiter.future or waiter)  # asyncio awaits its own futures fastest.
                reply: bytes = waiter.unwrap()
            except Error as error:
                call = call or Call(pool, subject, key, now, timeout, idempotent)
                call.has_run |= self._hedger.has_backup(waiter)
                call.report(replica, peer, error)
                # The deadline of an enclosing Trio cancel scope is sent with the request. If that
                # has expired, raise the cancellation instead of retrying.
                await _loop.running().raise_if_cancelled()
                if not call.retries(replica, error):
                    raise
            except Superseded as superseded:
                return superseded.result()
            except BaseException:
                abandon(pool, replica, waiter)
                raise
            else:
                if replica.failures:
                    pool.balancer.succeeded(replica)
                return reply
            finally:
                replica.running -= 1
                if idempotent:
                    self._hedger.forget(waiter)
            replica = None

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

        With ``quorum``, it returns as soon as that many have replied. The other requests are
        missing from the result and continue until ``timeout``, as they do if this call is
        cancelled. If the quorum is not reached, it returns all results and does not raise: count
        the replies.

        Ejected peers get the request too. An unreachable one has its last error in the result.
        """
        if quorum is not None:
            check_range("quorum", quorum, 1, COUNT_MAX)
        call = self._call(subject, None, timeout)
        kept = list(metadata) if isinstance(metadata, Sequence) else metadata and {**metadata}
        broadcast = Broadcast(call, snapshot(payload), kept)
        await call.wait_for_connection()
        return await broadcast.run(self._broadcasts, quorum)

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
        fails. After ``timeout`` seconds it raises `DeadlineExceeded` and has sent nothing.
        """
        call = self._call(subject, key, timeout)
        while True:
            replica = await call.next_replica()
            try:
                if call.key is not None:
                    return await self._send(call, replica, payload, metadata, call.left())
                if self._send_to_any(replica, subject, payload, metadata):
                    return None
                seconds = min(call.left(), CREDIT_WAIT_SECONDS)
                return await self._send(call, replica, payload, metadata, seconds)
            except Error as error:
                is_still_waiting = isinstance(error, DeadlineExceeded) and call.left() > 0
                if not is_still_waiting and not call.retries(replica, error):
                    raise

    def _send_to_any(
        self, first: Replica, subject: str, payload: Payload, metadata: Metadata | None
    ) -> bool:
        """Send to the first peer with flow-control credit; return whether there was one.

        Errors are ignored here. The caller then waits at one peer, which reports them.
        """
        for replica in (first, *self._pool.balancer.healthy):
            with suppress(Error):
                if self._pool.usable(replica)._send(subject, payload, metadata):
                    self._pool.queued(replica)
                    return True
        return False

    async def _send(
        self,
        call: Call,
        replica: Replica,
        payload: Payload,
        metadata: Metadata | None,
        seconds: float,
    ) -> None:
        peer = self._pool.usable(replica)
        replica.running += 1
        try:
            await peer.send(call.subject, payload, metadata=metadata, timeout=seconds)
        except Error as error:
            # A timeout of the short wait for flow-control credit is backpressure, and does not
            # count against the peer.
            if not isinstance(error, DeadlineExceeded) or call.key is not None:
                self._pool.report(replica, error)
            raise
        finally:
            replica.running -= 1
        self._pool.queued(replica)

    async def send_all(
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
        call = self._call(subject, None, timeout)
        await pause_if_due(self._pool.node.engine)
        await call.wait_for_connection()
        results: dict[str, Error | None] = {}
        replicas = list(self._pool.replicas.values())
        for replica in replicas:
            with suppress(Error):
                self._pool.usable(replica).send_nowait(subject, payload, metadata)
                self._pool.queued(replica)
                results[replica.name] = None

        async def send(replica: Replica) -> None:
            await self._send(call, replica, payload, metadata, call.left())

        for replica in replicas:
            if replica.name not in results:
                attempt = functools.partial(send, replica)
                results[replica.name] = await at_replica(call, replica, attempt)
        return results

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

        Use it with ``async with``, or await it and close the stream later. ``timeout`` is for the
        opening. An open stream stays with its peer, and fails with it.

        With gRPC, a ``payload`` and a ``timeout`` that are given are the first message and the
        deadline of the whole call. A call that a server has not processed moves to another.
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
        body = payload if payload is NO_PAYLOAD else snapshot(payload)

        async def opened() -> Stream:
            await pause_if_due(self._pool.node.engine)
            now = self._pool.now()
            call = StreamCall(self._pool, subject, _hashed(key), now, timeout)
            deadline = math.inf if call_timeout is None else now + call_timeout
            return await open_stream(call, body, metadata, deadline)

        return Opening(opened)

    def _call(self, subject: str, key: bytes | str | None, timeout: float | None) -> Call:
        return Call(self._pool, subject, _hashed(key), self._pool.now(), timeout)

    async def aclose(self) -> None:
        """Close the group and its connections, even if this task is cancelled.

        The slower requests of `request_all` first get up to five seconds. Other running calls and
        streams fail with `Closed`; queued one-way messages are still delivered.
        """
        if self._pool.is_closed:
            return
        try:
            await self._broadcasts.join(DRAIN_TIMEOUT_SECONDS)
        finally:
            self._pool.close()
        await self._pool.tasks.join(STOP_SECONDS)


def _hashed(key: object) -> bytes | None:
    return None if key is None else _key_bytes(key)


def _key_bytes(key: object) -> bytes:
    if isinstance(key, str):
        return key.encode(errors="surrogatepass")
    if isinstance(key, bytes | bytearray | memoryview):
        return bytes(key)
    raise TypeError(f"key is bytes or a str, not {type(key).__name__}: write key=str(value)")


def check_node(node: object, kind: type) -> None:
    """Raise unless ``node`` is of the API, async or blocking, whose ``open_group`` was called."""
    if not isinstance(node, kind):
        remedy = "take open_node and open_group from the same module"
        raise ConfigurationError(f"a group needs an open node, not {node!r}: {remedy}")


def open_group(
    node: Node,
    source: Sequence[str] | str | Cluster,
    *,
    where: Callable[[Member], object] | None = None,
    name: str | None = None,
    protocol: GroupProtocol = "zt/1",
) -> Opening[Group]:
    """Connect to a set of replicas. Use it with ``async with``, or await it and call ``aclose``.

    ``source`` is one of:

    - a list of addresses, each of which is one peer;
    - ``"name:port"``: all addresses of a DNS name, resolved every five seconds. Certificates are
      verified against the name. If it stops resolving, its last addresses are kept;
    - a `Cluster`: its members for which ``where(member)`` is true, including this one.

    Opening waits up to a second for the first connections, and succeeds without any. ``name``
    labels the group in errors, logs and metrics; by default it is taken from the source.

    With ``protocol="grpc"`` the replicas are gRPC servers, as for `Node.connect`. Each gets a
    health check every second. One that is ``NOT_SERVING`` or silent gets calls only if no other
    can.

    Raises `ConfigurationError` for invalid arguments.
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
