"""Peers: sending requests, one-way messages and streams."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from contextlib import nullcontext
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, ClassVar, Self, TypeAlias

from ztransport._backends import base
from ztransport._base.buffers import CONTAINERS, listed
from ztransport._base.public import public
from ztransport._base.types import Metadata, Payload
from ztransport._core.sending import before_failing, pause_if_due, wait_in_queue
from ztransport._core.stream import NO_PAYLOAD, Stream
from ztransport._errors import Error, calls_handlers
from ztransport._tls import settings
from ztransport._ztransport import PeerHandle
from ztransport.config import REQUEST_TIMEOUT_SECONDS, check_seconds

InSpan: TypeAlias = Callable[..., Any]
"""The type of tracing's hook that wraps a blocking call in a span. It takes the peer or group, the
public method's name, the function to call, the subject, the metadata, and then the arguments that
the function takes between the subject and the metadata.
"""


@public("ztransport")
class Peer(PeerHandle):
    """The other side of a connection. Get one from `Node.connect` or `Message.peer`.

    A peer that was dialled with ``pooled=True`` reconnects automatically. Any other ends with its
    connection. An ``async with`` block closes it on exit, unless it has other users.

    Besides the errors that they list, its calls raise `ConfigurationError` for an invalid subject,
    and `TypeError` for an argument of the wrong type, such as a `str` payload.
    """

    __slots__ = (
        "_begin",
        "_dialler",
        "_grpc_client",
        "_lanes",
        "_node_token",
        "_open_lanes",
        "_session",
    )

    _begin: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
    """Starts a background task. It is set only if the peer is a gRPC server, to retry streams that
    the server refuses.
    """

    _dialler: Callable[[], Any]
    """A weak reference to the node that has dialled this peer. It is not set on an inbound peer."""

    _grpc_client: Any
    """This client as a gRPC servicer sees it (`grpc/_peer.py`). It is set when one first asks."""

    _lanes: Any
    """The ordered queues (`pubsub/_lanes`) of publishes to this peer. The first publish sets it."""

    _open_lanes: dict[str, dict[Peer, int | None]]
    """At a gateway, this client's open lanes, with the broker connection that each has used."""

    _node_token: bytes
    """The token of the node that has dialled this peer. It is not set on an inbound peer."""

    _session: tuple[int | None, settings.TLSSession | None]
    """The last value of `tls`, with the id of its connection. Handlers read it for every call."""

    _in_span: ClassVar[InSpan | None] = None
    """Tracing sets this, so that the span of a blocking call begins and ends in its thread."""

    async def __aenter__(self) -> Self:
        """Return the peer, which is already connected."""
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Close the connection gracefully, unless the pooled peer has other users."""
        if self._count_users(-1) <= 0:
            # If the ``async with`` body raised, a cancellation during the close must not replace
            # that exception.
            with nullcontext() if error is None else base.running().deferring_cancellation():
                await self.aclose()

    async def request(
        self,
        subject: str,
        payload: Payload,
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> bytes:
        """Send a request and return the reply.

        The call waits while the peer reconnects. After an error, `Error.retry_safe` says whether a
        retry is safe.

        A timeout lasts at least 1 ms. One above 49 days does not appear in the handler's
        `Message.deadline`, so only the caller enforces it.

        Cancelling the call cancels the peer's handler, and a late reply is dropped. The handler may
        or may not have done its work.

        Under Trio, a request that is sent is a checkpoint, and an expired cancel scope raises
        `trio.Cancelled`. The scopes' deadline is read once, at the start. If it is extended later,
        the request raises `DeadlineExceeded` at the original time.

        Args:
            subject: The name that selects the peer's handler: 1 to 255 bytes.
            payload: The message, as `bytes` or another buffer.
            timeout: Seconds to wait for the reply. It is propagated to the peer, as is the deadline
                of enclosing Trio cancel scopes. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, which the peer finds in `Message.metadata`.
                Default: none.

        Returns:
            The reply. To a gRPC server this is a unary call, which returns a `GrpcReply`.

        Raises:
            Rejected: The handler has rejected the request, or a gRPC server's status is not OK.
            HandlerFailure: The handler has failed, or has not caught the error of a nested call.
            NoHandler: The peer has no handler for the subject.
            NotAuthorized: The peer does not allow this call.
            DeadlineExceeded: No reply arrived within ``timeout``.
            Overloaded: The peer has no capacity, or too many calls are queued for it here
                (`Limits.pending_calls_max`).
            LimitExceeded: The request, its metadata or the reply is larger than its receiver
                accepts.
            ShuttingDown: The peer or this node is shutting down.
            ConnectionLost: The connection ended before the reply arrived. Some causes raise
                `ProtocolError` or `TLSError` instead.
            Closed: This side has closed the peer or the node.
            NotSupported: There is metadata for a peer with Zeebe's protocol.

        Example::

            try:
                order = await peer.request("orders.get", b"7", timeout=1.0)
            except zt.Rejected as error:
                print(error.code, error.text)
        """
        future = None
        try:
            waiter = self._request(subject, payload, timeout, metadata)
            if (future := waiter.future) is None:
                await waiter
            else:
                # Under asyncio, awaiting its native future is faster than awaiting the waiter.
                try:
                    await future
                except RuntimeError as error:
                    waiter.throw(error)  # It explains a future that belongs to another loop.
                except BaseException:
                    waiter.cancel()
                    raise
            reply: bytes = waiter.unwrap()
        except Error as error:
            self._name(error, subject, timeout)
            if future is None:
                await before_failing(self._engine)
            raise
        return reply

    async def request_many(
        self,
        subject: str,
        payloads: Iterable[Payload],
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> list[bytes | Error]:
        """Send concurrent requests and return the replies in order, each `bytes` or an `Error`.

        This is the fastest way to send many requests. Check the results: the errors that `request`
        would raise are returned in place of the replies. Cancelling cancels all that are
        outstanding.

        Args:
            subject: The name that selects the peer's handler: 1 to 255 bytes.
            payloads: One message for each request. A batch may have any size: it counts as one
                request against `Limits.pending_calls_max`.
            timeout: Seconds to wait for all replies. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, sent with each message. Default: none.

        Example::

            results = await peer.request_many("orders.get", [b"7", b"8"])
            failures = [result for result in results if isinstance(result, zt.Error)]
        """
        try:
            results = self._request_many(subject, listed(payloads), timeout, metadata)
            if not isinstance(results, list):
                await results
                results = results.unwrap()
        except Error as error:
            self._name(error, subject, timeout)
            await before_failing(self._engine)
            raise
        if self._name_all(results, subject, timeout) or not results:
            await before_failing(self._engine)
        return results

    async def send(
        self,
        subject: str,
        payload: Payload,
        *,
        metadata: Metadata | None = None,
        timeout: float | None = None,
    ) -> None:
        """Send a one-way message, waiting for credit or a connection if necessary.

        Returns when the message is queued, not when it has arrived. If it fails or is cancelled, it
        has sent nothing.

        Senders that wait on one subject resume in the order in which they began to wait. The first
        may use up all new credit, so later ones can time out under a lasting overload.

        A task that sends continuously yields at least every millisecond. Under Trio, it notices its
        cancellation or deadline within 0.1 ms.

        Args:
            subject: The name that selects the peer's handler or subscription: 1 to 255 bytes.
            payload: The message, as `bytes` or another buffer.
            metadata: Names and `bytes` values, which the peer finds in `Message.metadata`.
                Default: none.
            timeout: Seconds to wait for credit or a connection. Default: `None`, which waits
                forever.

        Raises:
            DeadlineExceeded: The message was not queued within ``timeout``.
            LimitExceeded: The message or its metadata is larger than the peer accepts.
            ShuttingDown: The peer has shut down, and is not pooled.
            ConnectionLost: The connection has ended, and the peer is not pooled.
            Closed: This side has closed the peer or the node.
            NotSupported: The peer uses gRPC, or there is metadata for a peer with Zeebe's protocol.

        Example::

            await peer.send("temperature", b"21", metadata={"room": b"kitchen"})
        """
        if timeout is not None:
            check_seconds("timeout", timeout)
        if not self._send(subject, payload, metadata):
            attempt = partial(self._send, subject, payload, metadata)
            await wait_in_queue(self._ticket(subject), attempt, timeout)

    async def send_many(
        self,
        subject: str,
        payloads: Iterable[Payload],
        *,
        metadata: Metadata | None = None,
    ) -> None:
        """Send one-way messages in order, waiting for credit as needed.

        This is much cheaper than sending them one by one. It has no timeout. If it fails or is
        cancelled, it may have sent the first messages.

        Args:
            subject: The name that selects the peer's handler or subscription: 1 to 255 bytes.
            payloads: The messages, each `bytes` or another buffer. All are read first.
            metadata: Names and `bytes` values, sent with each message. Default: none.

        Raises:
            Error: As for `send`.

        Example::

            await peer.send_many("temperature", [b"20", b"21", b"23"])
        """
        items = list(payloads) if type(payloads) in CONTAINERS else listed(payloads)
        sent = 0
        while (sent := self._send_many(subject, items, sent, metadata)) < len(items):
            attempt = partial(self._send, subject, items[sent], metadata)
            await wait_in_queue(self._ticket(subject), attempt)
            sent += 1

    async def wait_room(self, subject: str) -> None:
        """Wait until a message on ``subject`` may be sent again after `WouldBlock`.

        Returns immediately if the peer is connected and no send is blocked. Cancelling has no side
        effects.

        Args:
            subject: The subject of the send that was refused.

        Raises:
            Error: The peer has ended for good, as for `send`.
        """
        await pause_if_due(self._engine)
        await wait_in_queue(self._ticket(subject), partial(self._check_open, subject))

    def open_stream(
        self,
        subject: str,
        payload: Payload = NO_PAYLOAD,
        *,
        metadata: Metadata | None = None,
        timeout: float | None = None,
    ) -> Stream:
        """Return a stream to be used as ``async with peer.open_stream(…) as stream``.

        Without a block, write ``stream = await peer.open_stream(…)`` and call `Stream.close` later.

        Opening waits for a connection and for credit, but not for the peer's handler. An error from
        the peer, such as `NoHandler`, is raised by a later use of the stream.

        To a gRPC server this is a call of any kind. A ``payload`` that is given is its first
        message, and ``timeout`` is the deadline of the whole call.

        Args:
            subject: The name that selects the peer's handler: 1 to 255 bytes.
            payload: What the peer's handler finds in `Stream.payload`. Default: empty.
            metadata: Names and `bytes` values, which the peer finds in `Stream.metadata`.
                Default: none.
            timeout: Seconds to wait for the opening. An open stream has no timeout.
                Default: `None`, which waits forever.

        Raises:
            DeadlineExceeded: The stream did not open within ``timeout``.
            LimitExceeded: The payload or the metadata is too large, or the peer's
                `Limits.streams_max` is reached.
            ShuttingDown: This node has drained, or the peer has shut down and is not pooled.
            ConnectionLost: The connection has ended, and the peer is not pooled.
            Closed: This side has closed the peer or the node.
            NotSupported: The peer uses Zeebe's protocol, or is a gRPC client.

        Example::

            async with peer.open_stream("shout") as stream:
                await stream.send(b"hello")
                stream.finish()
                async for line in stream:
                    print(line)
        """
        return Stream(self, subject, payload, metadata)._opened_within(timeout)

    async def wait_closed(self) -> None:
        """Wait until the peer is permanently closed. Cancelling has no effect on the peer."""
        while (waiter := self._closing()) is not None:
            await waiter

    async def _closes_within(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for the peer to close permanently, and return whether it has."""
        loop = base.running()
        deadline = loop.now() + seconds
        while (waiter := self._closing()) is not None:
            if not await loop.wait_bounded(waiter, deadline - loop.now(), shield=False):
                return False
        return True

    @calls_handlers
    async def aclose(self) -> None:
        """Close the connection gracefully, and wait until it is closed.

        Pending calls to this peer fail with `Closed`. Cancelling does not stop the close.
        """
        self._close()
        self._engine.settle()
        await self.wait_closed()

    @property
    def _running_requests(self) -> int:
        """The number of requests to this peer that await their reply, forwarded ones included."""
        return self._load[0]

    @property
    def local_address(self) -> str | None:
        """This side's address on the latest connection; ``"unix:"`` on a Unix socket."""
        return self._local_address

    @property
    def tls(self) -> settings.TLSSession | None:
        """The negotiated TLS session; `None` in plaintext or before the first connection."""
        # The id is read first, so another thread never keeps an old session under a new id.
        connection, kept = self._connection_id, getattr(self, "_session", None)
        if kept is None or kept[0] != connection:
            facts = self._tls()
            kept = self._session = connection, None if facts is None else settings.session(facts)
        return kept[1]

    @property
    def identity(self) -> settings.Identity | None:
        """The names in the peer's verified certificate; `None` if it presented none."""
        tls = self.tls
        return None if tls is None else tls.identity

    @property
    def certificate_not_after(self) -> datetime | None:
        """When the peer's certificate expires; `None` if it presented none."""
        tls = self.tls
        return None if tls is None else tls.certificate_not_after
