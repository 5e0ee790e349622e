"""Peers and messages of the blocking API. They are thread-safe."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from datetime import datetime
from types import BuiltinMethodType
from typing import Any

import ztransport as awaited
from ztransport._base.buffers import listed
from ztransport._base.public import public
from ztransport._base.types import Metadata, Payload
from ztransport._core.stream import NO_PAYLOAD
from ztransport._errors import Error
from ztransport._tls.settings import Identity, TLSSession
from ztransport._ztransport import Engine, PeerHandle
from ztransport.config import REQUEST_TIMEOUT_SECONDS, check_seconds
from ztransport.statistics import PeerStatistics
from ztransport.sync._loop import OwnTimeout, time_left
from ztransport.sync._proxy import Closable, Handle, untraced
from ztransport.sync._stream import Pairs, StreamMethods


def _at_once(engine: Engine, method: Callable[..., Any], *arguments: object) -> Any:
    """Call a method of the extension in this thread, or return `NotImplemented` to use the loop.

    The loop is needed if tracing has replaced the method with Python code.
    """
    return engine.call(method, *arguments) if type(method) is BuiltinMethodType else NotImplemented


@public("ztransport.sync")
class Reply(Handle[awaited.Reply]):
    """A deferred reply, to be sent once from any thread."""

    __slots__ = ()

    def send(self, payload: Payload) -> None:
        """Reply with a payload.

        Args:
            payload: The reply, as `bytes` or another buffer. If it is too large, the caller gets
                `LimitExceeded`.

        Raises:
            AlreadyAnswered: The reply was sent before.

        Example::

            reply.send(b"job 7")
        """
        inner = self._inner
        if _at_once(inner._engine, inner.send, payload) is NotImplemented:
            self._loop.do(inner.send, payload)

    def fault(self, reason: Exception | int, text: str = "") -> None:
        """Reply with an `Error`, or with the code and text of a rejection.

        Args:
            reason: An `Error`, or the code of a `Rejected`: 0 to 61,439.
            text: The text of the rejection. Default: empty.

        Raises:
            AlreadyAnswered: The reply was sent before.
            TypeError: ``reason`` is neither an `Error` nor a code.

        Example::

            reply.fault(404, "no more jobs")
        """
        inner = self._inner
        is_native = type(inner) is awaited.Reply  # Tracing has a class of its own.
        if not is_native or inner._engine.fault(inner, reason, text) is NotImplemented:
            self._loop.do(inner.fault, reason, text)


@public("ztransport.sync")
class Message(Handle[awaited.Message]):
    """A request or a one-way message, as a handler or a subscriber gets it."""

    __slots__ = ()

    def _call(self, method: Callable[..., Any], *arguments: object) -> Any:
        result = _at_once(self._inner.peer._engine, method, *arguments)
        return self._loop.call(method, *arguments) if result is NotImplemented else result

    @property
    def payload(self) -> bytes:
        """The message body."""
        return self._inner.payload

    @property
    def subject(self) -> str:
        """The subject that the message was sent on."""
        return self._inner.subject

    @property
    def peer(self) -> Peer:
        """The peer that sent the message, which you can call back."""
        return Peer(self._inner.peer, self._loop)

    @property
    def deadline(self) -> float | None:
        """The caller's deadline on the clock of `time.monotonic`, or `None`."""
        deadline: float | None = self._loop.read(self._inner.peer._engine, self._inner, "deadline")
        return deadline

    @property
    def metadata(self) -> dict[str, bytes]:
        """The sender's metadata, as a new dictionary."""
        return self._inner.metadata

    def set_headers(self, headers: Metadata | Pairs) -> None:
        """Set the headers (initial metadata) that a gRPC client gets before the reply.

        Args:
            headers: A mapping, or pairs to repeat a name. Names are lower-case. Values are `bytes`,
                and must be printable ASCII unless the name ends in ``-bin``.

        Raises:
            NotSupported: The caller is not a gRPC client, or HTTP/2 cannot carry a name or a value.
        """
        self._call(self._inner.set_headers, headers)

    def set_trailers(self, trailers: Metadata | Pairs) -> None:
        """Set the trailers (trailing metadata) that a gRPC client gets after the reply.

        Args:
            trailers: As for `set_headers`.

        Raises:
            NotSupported: As for `set_headers`.
        """
        self._call(self._inner.set_trailers, trailers)

    def send_headers(self, headers: Metadata | Pairs = ()) -> None:
        """Send these headers, and any that were set before, to a gRPC client now.

        Args:
            headers: As for `set_headers`. Default: none.

        Raises:
            NotSupported: As for `set_headers`.
        """
        self._call(self._inner.send_headers, headers)

    def set_compression(self, encoding: str | None) -> None:
        """Compress replies, if the gRPC client accepts that. Call it before the headers are sent.

        Args:
            encoding: ``"gzip"`` or ``"deflate"``. `None` turns compression off for the next
                messages.

        Raises:
            NotSupported: The caller is not a gRPC client.
        """
        self._call(self._inner.set_compression, encoding)

    @property
    def metadata_pairs(self) -> list[tuple[str, bytes]]:
        """The metadata as pairs, in which a gRPC client may repeat a name."""
        return self._inner.metadata_pairs

    def defer(self) -> Reply:
        """Return a `Reply` to send later. The handler's return value is then ignored.

        If the handler raises before the reply is sent, the caller gets that error instead.

        Raises:
            AlreadyAnswered: The message was already replied to, deferred or forwarded.
            NotSupported: It is a one-way message.

        Example::

            waiting: list[zt.Reply] = []
            node.handle("jobs.take", lambda message: waiting.append(message.defer()))
        """
        return Reply(self._call(self._inner.defer), self._loop)

    def forward(self, peer: Peer, subject: str | None = None) -> None:
        """Forward the message to another peer, which replies in place of the handler.

        The engine relays its reply, error, cancellation and deadline without running Python.
        One-way messages are forwarded in order.

        Args:
            peer: The next hop.
            subject: The subject there. Default: that of this message.

        Raises:
            AlreadyAnswered: The message was already replied to, deferred or forwarded.
            Error: The peer cannot take it, as for `Peer.request` or `Peer.send`. The message then
                still awaits a reply.

        Example::

            node.handle("orders.get", lambda message: message.forward(peer))
        """
        forward = self._inner.forward
        arguments = getattr(peer, "_chosen", peer._inner), subject
        if _at_once(self._inner.peer._engine, forward, *arguments) is NotImplemented:
            self._loop.do(forward, *arguments)


@public("ztransport.sync")
class Stream(StreamMethods):
    """A bidirectional stream. Each direction has its own flow control and end.

    Iterating yields the peer's messages as `bytes` until the peer finishes. Requesting the next
    message acknowledges the previous ones, so only one thread may read. Exiting the block through
    an exception, with unread messages, or before either side has finished resets the stream. No
    exit acknowledges a message.

    A block that ends with sending raises unless its messages are acknowledged. After `finish`, it
    waits for that, for up to 5 seconds without progress. It then waits up to 5 seconds for the
    handler to end, and raises the handler's error.

    Without a block, the stream opens when it is first used, and stays open until `close`. One that
    nothing refers to any more is closed, and acknowledges nothing more.

    The end of a block does not wait if the program has checked the outcome itself, by reading or by
    waiting for all acknowledgements after its last send. After `finish`, that must happen in the
    block's own thread. If a client leaves cleanly, with nothing unread and either side finished,
    the handler continues. The last message that the client has read then stays unacknowledged,
    which is logged.

    A handler's refusal, such as `Overloaded`, is ``retry_safe`` only before it has received or sent
    a message. If a dropped stream's handler still sends, its messages are discarded without an
    acknowledgement.
    """

    __slots__ = ()

    @property
    def peer(self) -> Peer:
        """The peer at the other end of the stream."""
        return Peer(self._inner.peer, self._loop)


@public("ztransport.sync")
class Peer(Closable[awaited.Peer]):
    """The other side of a connection. Get one from `Node.connect` or `Message.peer`.

    A peer that was dialled with ``pooled=True`` reconnects automatically. Any other ends with its
    connection. A ``with`` block closes it on exit, unless it has other users.

    Besides the errors that they list, its calls raise `ConfigurationError` for an invalid subject,
    and `TypeError` for an argument of the wrong type, such as a `str` payload.
    """

    __slots__ = ("_chosen",)

    _chosen: awaited.Peer
    """The view that carries a key, for `Message.forward`. Only `Group.peer_for` sets it."""

    def _exit(self, _error: BaseException | None, /) -> None:
        inner = self._inner
        if inner._engine.call(inner._release_if_shared) is not True:
            self._loop.do_close(inner.__aexit__, None, None, None)

    def request(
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

        Args:
            subject: The name that selects the peer's handler: 1 to 255 bytes.
            payload: The message, as `bytes` or another buffer.
            timeout: Seconds to wait for the reply. It is propagated to the peer, as is the deadline
                of an enclosing `ztransport.sync.timeout` block. Default: 5. `None` waits forever.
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
                order = peer.request("orders.get", b"7", timeout=1.0)
            except zt.Rejected as error:
                print(error.code, error.text)
        """
        if (in_span := self._inner._in_span) is None:
            return self._request(subject, payload, timeout, metadata)
        reply: bytes = in_span("request", self._request, subject, metadata, payload, timeout)
        return reply

    def _request(
        self, subject: str, payload: Payload, timeout: float | None, metadata: Metadata | None
    ) -> bytes:
        inner, remaining = self._inner, time_left(timeout)
        try:
            reply: bytes = inner._engine.wait_for(
                inner._request, subject, payload, remaining, metadata
            )
        except Error as error:
            inner._name(error, subject, remaining)
            raise
        if reply is not NotImplemented:
            return reply
        request = untraced(inner.request)
        with OwnTimeout(timeout) as remaining:
            return self._loop.run(request, subject, payload, timeout=remaining, metadata=metadata)

    def request_many(
        self,
        subject: str,
        payloads: Iterable[Payload],
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> list[bytes | Error]:
        """Send concurrent requests and return the replies in order, each `bytes` or an `Error`.

        This is the fastest way to send many requests. Check the results: the errors that `request`
        would raise are returned in place of the replies.

        Args:
            subject: The name that selects the peer's handler: 1 to 255 bytes.
            payloads: One message for each request. A batch may have any size: it counts as one
                request against `Limits.pending_calls_max`.
            timeout: Seconds to wait for all replies. Default: 5. `None` waits forever.
            metadata: Names and `bytes` values, sent with each message. Default: none.

        Example::

            results = peer.request_many("orders.get", [b"7", b"8"])
            failures = [result for result in results if isinstance(result, zt.Error)]
        """
        items, request_many = listed(payloads), self._request_many
        if (in_span := self._inner._in_span) is None:
            return request_many(subject, items, timeout, metadata)
        results: list[bytes | Error]
        results = in_span("request_many", request_many, subject, metadata, items, timeout)
        return results

    def _request_many(
        self, subject: str, items: list[Payload], timeout: float | None, metadata: Metadata | None
    ) -> list[bytes | Error]:
        inner, remaining = self._inner, time_left(timeout)
        results: list[bytes | Error]
        try:
            results = inner._engine.wait_for(
                inner._request_many, subject, items, remaining, metadata
            )
        except Error as error:
            inner._name(error, subject, remaining)
            raise
        if results is not NotImplemented:
            inner._name_all(results, subject, remaining)
            return results
        request_many = untraced(inner.request_many)
        with OwnTimeout(timeout) as remaining:
            return self._loop.run(
                request_many, subject, items, timeout=remaining, metadata=metadata
            )

    def send(
        self,
        subject: str,
        payload: Payload,
        *,
        metadata: Metadata | None = None,
        timeout: float | None = None,
    ) -> None:
        """Send a one-way message, waiting for credit or a connection if necessary.

        Returns when the message is queued, not when it has arrived. If it fails, it has sent
        nothing.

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

            peer.send("temperature", b"21", metadata={"room": b"kitchen"})
        """
        if timeout is not None:
            check_seconds("timeout", timeout)
        inner = self._inner
        if inner._in_span is not None:
            inner._in_span("send", self._send, subject, metadata, payload, timeout)
        elif inner._engine.call(inner._send, subject, payload, metadata) is not True:
            self._send_in_loop(subject, payload, timeout, metadata)

    def _send(
        self, subject: str, payload: Payload, timeout: float | None, metadata: Metadata | None
    ) -> None:
        inner = self._inner
        if inner._engine.call(inner._send, subject, payload, metadata) is not True:
            self._send_in_loop(subject, payload, timeout, metadata)

    def _send_in_loop(
        self, subject: str, payload: Payload, timeout: float | None, metadata: Metadata | None
    ) -> None:
        send = untraced(self._inner.send)
        with OwnTimeout(timeout) as remaining:
            self._loop.do(send, subject, payload, metadata=metadata, timeout=remaining)

    def send_nowait(self, subject: str, payload: Payload, metadata: Metadata | None = None) -> None:
        """Send a one-way message without waiting.

        Args:
            subject: The name that selects the peer's handler or subscription: 1 to 255 bytes.
            payload: The message, as `bytes` or another buffer.
            metadata: Names and `bytes` values, which the peer finds in `Message.metadata`.
                Default: none.

        Raises:
            WouldBlock: There is no credit or no connection. Nothing was sent.
            Error: As for `Peer.send`.

        Example::

            try:
                peer.send_nowait("temperature", b"21")
            except zt.WouldBlock:
                print("dropped a reading")
        """
        inner = self._inner
        if inner._in_span is not None:
            inner._in_span("send", self._send_untraced, subject, metadata, payload)
        elif inner._engine.call(inner.send_nowait, subject, payload, metadata) is NotImplemented:
            self._loop.do(inner.send_nowait, subject, payload, metadata)

    def _send_untraced(self, subject: str, payload: Payload, metadata: Metadata | None) -> None:
        send = functools.partial(PeerHandle.send_nowait, self._inner, subject, payload, metadata)
        if self._inner._engine.call(send) is NotImplemented:
            self._loop.do(send)

    def send_many(
        self, subject: str, payloads: Iterable[Payload], *, metadata: Metadata | None = None
    ) -> None:
        """Send one-way messages in order, waiting for credit as needed.

        This is much cheaper than sending them one by one. It has no timeout. If it fails or is
        interrupted, it may have sent the first messages.

        Args:
            subject: The name that selects the peer's handler or subscription: 1 to 255 bytes.
            payloads: The messages, each `bytes` or another buffer.
            metadata: Names and `bytes` values, sent with each message. Default: none.

        Raises:
            Error: As for `send`.

        Example::

            peer.send_many("temperature", [b"20", b"21", b"23"])
        """
        inner, items = self._inner, payloads if type(payloads) is list else listed(payloads)
        if inner._in_span is None:
            self._send_many(subject, items, metadata)
        else:
            inner._in_span("send_many", self._send_many, subject, metadata, items)

    def _send_many(self, subject: str, items: list[Payload], metadata: Metadata | None) -> None:
        inner = self._inner
        sent = inner._engine.call(inner._send_many, subject, items, 0, metadata)
        if sent != len(items):
            rest = items[0 if sent is NotImplemented else sent :]
            self._loop.do(untraced(inner.send_many), subject, rest, metadata=metadata)

    def wait_room(self, subject: str) -> None:
        """Wait until a message on ``subject`` may be sent again after `WouldBlock`.

        Returns immediately if the peer is connected and no send is blocked.

        Args:
            subject: The subject of the send that was refused.

        Raises:
            Error: The peer has ended for good, as for `send`.
        """
        inner = self._inner
        if inner._engine.call(inner._has_room, subject) is not True:
            self._loop.run(inner.wait_room, subject)

    def open_stream(
        self,
        subject: str,
        payload: Payload = NO_PAYLOAD,
        *,
        metadata: Metadata | None = None,
        timeout: float | None = None,
    ) -> Stream:
        """Return a stream to be used as ``with peer.open_stream(…) as stream``.

        Without a block it opens when it is first used; call `Stream.close` later.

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

            with peer.open_stream("shout") as stream:
                stream.send(b"hello")
                stream.finish()
                for line in stream:
                    print(line)
        """
        inner = self._inner.open_stream(subject, payload, metadata=metadata, timeout=timeout)
        return Stream(inner, self._loop)

    def wait_closed(self) -> None:
        """Wait until the peer is permanently closed."""
        self._loop.run(self._inner.wait_closed)

    def close(self) -> None:
        """Close the connection gracefully, and wait until it is closed."""
        self._loop.do_close(self._inner.aclose)

    def statistics(self) -> PeerStatistics:
        """Return the counters of the current connection."""
        return self._loop.call(self._inner.statistics)

    @property
    def is_up(self) -> bool:
        """Whether the peer is connected and the handshake is complete."""
        return self._inner.is_up

    @property
    def is_away(self) -> bool:
        """Whether the peer is disconnected, other than for a connection being replaced."""
        return self._inner.is_away

    @property
    def address(self) -> str | None:
        """The dialled address, or the source address of an inbound peer."""
        return self._inner.address

    @property
    def local_address(self) -> str | None:
        """This side's address on the latest connection; ``"unix:"`` on a Unix socket."""
        return self._inner.local_address

    @property
    def node_id(self) -> str | None:
        """The name that the peer sent in the handshake."""
        return self._inner.node_id

    @property
    def roles(self) -> tuple[str, ...] | None:
        """The roles that the peer advertised; may be empty."""
        return self._inner.roles

    @property
    def advertised_address(self) -> str | None:
        """The address at which the peer can be dialled, or `None`."""
        address: str | None = self._loop.read(
            self._inner._engine, self._inner, "advertised_address"
        )
        return address

    @property
    def protocol(self) -> str | None:
        """The peer's protocol: ``zt/1``, ``zeebe`` or ``grpc``; `None` before it connects."""
        return self._inner.protocol

    @property
    def inbound(self) -> bool | None:
        """Whether the peer dialled this node, rather than the reverse."""
        return self._inner.inbound

    @property
    def tls(self) -> TLSSession | None:
        """The negotiated TLS session; `None` in plaintext or before the first connection."""
        return self._inner.tls

    @property
    def identity(self) -> Identity | None:
        """The names in the peer's verified certificate; `None` if it presented none."""
        return self._inner.identity

    @property
    def certificate_not_after(self) -> datetime | None:
        """When the peer's certificate expires; `None` if it presented none."""
        return self._inner.certificate_not_after
