"""Peers, streams, subscriptions and messages of the blocking API. They are thread-safe."""

from __future__ import annotations

import functools
import inspect
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from datetime import datetime
from typing import Any, Final, Self, TypeVar, overload

import ztransport as awaited
from ztransport._buffers import listed
from ztransport._core import parts as _parts
from ztransport._core.parts import PARTS_BYTES_MAX, Unit
from ztransport._core.stream import NO_PAYLOAD
from ztransport._errors import DeadlineExceeded, Error, WouldBlock
from ztransport._types import Metadata, Payload
from ztransport._ztransport import PeerHandle
from ztransport.config import REQUEST_TIMEOUT_SECONDS, check_seconds
from ztransport.security import Identity, TLSSession
from ztransport.statistics import PeerStatistics
from ztransport.sync._loop import BackgroundLoop, OwnTimeout, time_left
from ztransport.sync._loop import timeout as time_limit
from ztransport.sync._proxy import Block, Handle
from ztransport.sync._reading import Iterating, Reading, Source, take_in_loop

Pairs = Iterable[tuple[str, bytes]]

Item = TypeVar("Item")

_UNTRACED: Final = inspect.unwrap(awaited.Peer.request)
"""The original async `Peer.request`. While tracing has replaced it, blocking calls go through the
background loop instead of straight to the engine, so that they are traced.
"""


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
        self._loop.do(self._inner.send, payload)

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
        self._loop.do(self._inner.fault, reason, text)


class Message(Handle[awaited.Message]):
    """A request or a one-way message, as a handler or a subscriber gets it."""

    __slots__ = ()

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
        return self._loop.call(lambda: self._inner.deadline)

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
        self._loop.call(self._inner.set_headers, headers)

    def set_trailers(self, trailers: Metadata | Pairs) -> None:
        """Set the trailers (trailing metadata) that a gRPC client gets after the reply.

        Args:
            trailers: As for `set_headers`.

        Raises:
            NotSupported: As for `set_headers`.
        """
        self._loop.call(self._inner.set_trailers, trailers)

    def send_headers(self, headers: Metadata | Pairs = ()) -> None:
        """Send these headers, and any that were set before, to a gRPC client now.

        Args:
            headers: As for `set_headers`. Default: none.

        Raises:
            NotSupported: As for `set_headers`.
        """
        self._loop.call(self._inner.send_headers, headers)

    def set_compression(self, encoding: str | None) -> None:
        """Compress replies, if the gRPC client accepts that. Call it before the headers are sent.

        Args:
            encoding: ``"gzip"`` or ``"deflate"``. `None` turns compression off for the next
                messages.

        Raises:
            NotSupported: The caller is not a gRPC client.
        """
        self._loop.call(self._inner.set_compression, encoding)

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
        return Reply(self._loop.call(self._inner.defer), self._loop)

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
        self._loop.do(self._inner.forward, peer._inner, subject)


class Stream(Block[awaited.Stream]):
    """A bidirectional stream. Each direction has its own flow control and end.

    Iterating yields the peer's messages as `bytes` until the peer finishes. Requesting the next
    message acknowledges the previous ones, so only one thread may read. Exiting the block through
    an exception, with unread messages, or before either side has finished resets the stream.

    Without a block, the stream opens when it is first used, and stays open until `close`. One that
    nothing refers to any more is closed, and acknowledges nothing more.
    """

    __slots__ = ("_messages", "_outer_error", "_thread")

    def __init__(self, inner: awaited.Stream, loop: BackgroundLoop) -> None:
        super().__init__(inner, loop)
        # An exception that is already being handled is no failure of the stream's user.
        self._outer_error = sys.exception()
        self._thread = threading.get_ident()
        self._messages: Reading[bytes] | None = None

    def __enter__(self) -> Self:
        """Open the stream at the peer, waiting for a connection if there is none."""
        self._loop.run(self._inner.__aenter__)
        return self

    @property
    def _opened(self) -> awaited.Stream:
        """The stream in the background loop, opened now unless that has been done."""
        if not self._inner._is_opened:
            self._loop.do(self._inner._enter, may_yield=False)
        return self._inner

    def _open_nowait(self) -> bool:
        """Open the stream unless that would wait, and return whether it may be used."""
        if self._inner._is_opened:
            return True
        with suppress(DeadlineExceeded), time_limit(0):
            self._loop.do(self._inner._enter, may_yield=False)
            return True
        return False

    def _leave(self, error: BaseException | None) -> None:
        self._outer_error = None  # Its traceback may refer to the stream.
        kind = None if error is None else type(error)
        self._loop.do_close(self._inner.__aexit__, kind, error, None)

    def __iter__(self) -> Self:
        """Iterate over the peer's messages."""
        return self

    def __next__(self) -> bytes:
        """Return the next message. An interrupted call consumes none."""
        if self._messages is None:
            self._messages = self._reading(self._inner._next)
        return self._messages.__next__()

    def batches(self, *, hold: bool = False) -> Iterator[list[bytes]]:
        """Iterate over lists of the messages that have arrived, which is faster.

        Args:
            hold: With `True`, only `acknowledge` acknowledges messages, for example once they are
                stored. The sender continues meanwhile. Closing a stream with held messages resets
                it. By default, requesting the next list acknowledges the previous one.

        Raises:
            ConnectionLost: The connection has ended.
            Error: The peer has reset the stream with this error.

        Example::

            count = 0
            for batch in stream.batches(hold=True):
                print(batch)
                count += len(batch)
                stream.acknowledge(count)
        """
        return self._reading(functools.partial(self._inner._batch, hold))

    def _reading(self, take: Callable[[], Item | None]) -> Reading[Item]:
        inner = self._opened
        return Reading(Source(inner, inner.peer._engine, self._loop, is_shared=False), take)

    @property
    def peer(self) -> Peer:
        """The peer at the other end of the stream."""
        return Peer(self._inner.peer, self._loop)

    @property
    def subject(self) -> str:
        """The subject that the stream was opened on."""
        return self._inner.subject

    @property
    def payload(self) -> bytes:
        """The payload that the stream was opened with."""
        return bytes(self._inner.payload)

    @property
    def metadata(self) -> dict[str, bytes]:
        """The metadata that the stream was opened with, as a new dictionary."""
        return self._inner.metadata

    @property
    def deadline(self) -> float | None:
        """The deadline of a gRPC call on the clock of `time.monotonic`, or `None`."""
        return self._loop.call(lambda: self._inner.deadline)

    def set_headers(self, headers: Metadata | Pairs) -> None:
        """Set the headers for a gRPC client, which are sent when the handler next waits.

        Args:
            headers: A mapping, or pairs to repeat a name. Names are lower-case. Values are `bytes`,
                and must be printable ASCII unless the name ends in ``-bin``.

        Raises:
            NotSupported: The caller is not a gRPC client, or HTTP/2 cannot carry a name or a value.
        """
        self._loop.call(self._inner.set_headers, headers)

    def set_trailers(self, trailers: Metadata | Pairs) -> None:
        """Set the trailers that a gRPC client gets after the last message.

        Args:
            trailers: As for `set_headers`.

        Raises:
            NotSupported: As for `set_headers`.
        """
        self._loop.call(self._inner.set_trailers, trailers)

    def send_headers(self, headers: Metadata | Pairs = ()) -> None:
        """Send these headers, and any that were set before, to a gRPC client now.

        Args:
            headers: As for `set_headers`. Default: none.

        Raises:
            NotSupported: As for `set_headers`.
        """
        self._loop.call(self._inner.send_headers, headers)

    def set_compression(self, encoding: str | None) -> None:
        """Compress messages, if the gRPC client accepts that. Call it before the headers are sent.

        Args:
            encoding: ``"gzip"`` or ``"deflate"``. `None` turns compression off for the next
                messages.

        Raises:
            NotSupported: The caller is not a gRPC client.
        """
        self._loop.call(self._inner.set_compression, encoding)

    @property
    def metadata_pairs(self) -> list[tuple[str, bytes]]:
        """The metadata as pairs, in which a gRPC client may repeat a name."""
        return self._inner.metadata_pairs

    @property
    def headers(self) -> tuple[tuple[str, bytes], ...] | None:
        """A gRPC server's headers; `None` until they have arrived or the call has ended."""
        return self._inner.headers

    @property
    def trailers(self) -> tuple[tuple[str, bytes], ...]:
        """A gRPC server's trailers; empty until the call has ended."""
        return self._inner.trailers

    def wait_headers(self) -> tuple[tuple[str, bytes], ...]:
        """Wait for a gRPC server's `headers`, and return them. Call it in the thread that reads."""
        return self._loop.run(self._inner.wait_headers)

    @property
    def sent_count(self) -> int:
        """The number of messages sent so far."""
        return self._inner.sent_count

    @property
    def acknowledged_count(self) -> int:
        """The number of sent messages that the peer has acknowledged."""
        return self._inner.acknowledged_count

    @property
    def is_peer_finished(self) -> bool:
        """Whether the peer has finished its side. Some of its messages may still be unread."""
        return self._inner.is_peer_finished

    @property
    def is_closed(self) -> bool:
        """Whether the stream has ended: closed here, reset, lost, or finished by both sides.

        Messages that arrived before that may still be unread.
        """
        return self._inner.is_closed

    @property
    def is_closed_by_peer(self) -> bool:
        """Whether the peer has finished its side or closed the stream, and was not lost or failed.

        It is false if the peer has left the stream through an exception or a cancellation.
        """
        return self._inner.is_closed_by_peer

    def reset(self, error: Exception) -> None:
        """Abort the stream.

        Args:
            error: The peer gets it as if a handler had raised it.

        Example::

            stream.reset(zt.Rejected(413, "the upload is too long"))
        """
        self._loop.call(self._inner.reset, error)

    @property
    def is_draining(self) -> bool:
        """Whether this node has begun its graceful shutdown."""
        return self._loop.call(lambda: self._inner.is_draining)

    def wait_draining(self) -> None:
        """Wait until this node begins its graceful shutdown.

        A handler that would run forever can then return, instead of being cut off after
        ``drain_timeout``.
        """
        self._loop.run(self._inner.wait_draining)

    def forward(self, sink: Stream) -> None:
        """Send the peer's messages on another stream, until the peer finishes.

        A message is taken only when ``sink`` accepts it, so a slow sink costs no extra memory. The
        messages are held, as with ``batches(hold=True)``.

        Args:
            sink: The stream to send on. It is not finished afterwards.

        Raises:
            Error: As for reading this stream, or for `send` on ``sink``.
        """
        self._loop.run(self._opened.forward, sink._opened)

    def send(self, payload: Payload, *, timeout: float | None = None) -> None:
        """Send a message, waiting for credit if necessary.

        If it times out, it has sent nothing, and the stream stays usable.

        Args:
            payload: The message, as `bytes` or another buffer.
            timeout: Seconds to wait for credit. Default: `None`, which waits forever.

        Raises:
            DeadlineExceeded: The message was not queued within ``timeout``.
            LimitExceeded: The message is larger than the peer accepts.
            Closed: This side has finished or closed the stream.
            ConnectionLost: The connection has ended.
            Error: The peer has reset the stream with this error.

        Example::

            stream.send(b"hello", timeout=10)
        """
        if timeout is not None:
            check_seconds("timeout", timeout)
        inner = self._inner
        if not inner._is_opened:
            with nullcontext() if timeout is None else time_limit(max(timeout, 0.0)):
                self._loop.do(inner._enter, may_yield=False)
        if inner.peer._engine.call(inner._send, payload) is not True:
            with OwnTimeout(timeout) as left:
                self._loop.do(inner.send, payload, timeout=left)

    def send_many(self, payloads: Iterable[Payload]) -> None:
        """Send messages in order, waiting for credit as needed.

        It has no timeout. If it fails or is interrupted, it may have sent the first messages.

        Args:
            payloads: The messages, each `bytes` or another buffer.

        Raises:
            Error: As for `send`.
        """
        self._loop.do(self._opened.send_many, listed(payloads))

    def send_parts(self, parts: Iterable[Payload]) -> None:
        """Send contiguous buffers of any size as one unit, for the peer's `receive_parts`.

        They are copied piece by piece as credit arrives, so leave them unchanged until this
        returns. Units of several threads are sent one after another. If it fails or is interrupted
        after it has begun to send, it resets the stream.

        Args:
            parts: The buffers, such as a header and a NumPy array.

        Raises:
            BufferError: A part is not contiguous.
            LimitExceeded: There are more than 1,048,576 parts.
            ConfigurationError: Another message was sent on the stream in the middle of the unit.
            Error: As for `send`.

        Example::

            stream.send_parts([b"header", bytes(1_000)])
        """
        # Consume a generator in the calling thread, because it may block and must not stall the
        # background loop.
        items = _parts.listed(parts)
        del parts
        try:
            self._loop.run(self._opened.send_parts, items)
        except Exception:
            items.clear()  # The traceback holds this list, and must not hold the buffers.
            raise

    @overload
    def receive_parts(self, *, bytes_max: int = ...) -> list[bytearray] | None: ...
    @overload
    def receive_parts(
        self, *, bytes_max: int = ..., allocate: Callable[[int], Item]
    ) -> list[Item] | None: ...
    def receive_parts(
        self, *, bytes_max: int = PARTS_BYTES_MAX, allocate: Callable[[int], Any] = bytearray
    ) -> list[Any] | None:
        """Return the next unit of `send_parts`, or `None` if the peer has finished.

        If it fails or is interrupted after the unit has begun to arrive, it resets the stream.

        Args:
            bytes_max: The maximum size of all parts together. Default: 64 MiB.
            allocate: A function that is called with the size of each part in order, and returns a
                writable buffer of exactly that size. It runs in the background thread, and must not
                block. Default: `bytearray`.

        Raises:
            LimitExceeded: The parts exceed ``bytes_max``. Nothing was allocated.
            ProtocolError: The peer did not use `send_parts`, or finished in the middle of a unit.
            ConfigurationError: ``allocate`` returned a buffer that does not fit.
            ConnectionLost: The connection has ended.
            Error: The peer has reset the stream with this error.
        """
        unit = Unit(self._opened)
        receive = functools.partial(unit.receive, bytes_max, allocate)
        try:
            return take_in_loop(self._loop, receive, lambda _: unit.put_back())
        except BaseException:
            if allocate is not bytearray:
                # The loop writes to the program's buffers until it has seen the interruption.
                with suppress(Error):
                    self._loop.call(lambda: None)
            raise

    def send_nowait(self, payload: Payload) -> None:
        """Send a message without waiting.

        Args:
            payload: The message, as `bytes` or another buffer.

        Raises:
            WouldBlock: There is no credit. Nothing was sent.
            Error: As for `Stream.send`.
        """
        if not self._open_nowait():
            raise WouldBlock("the stream has no connection or credit to open: call wait_room")
        self._loop.do(self._inner.send_nowait, payload)

    def send_many_nowait(self, payloads: Sequence[Payload]) -> int:
        """Send messages in order while there is credit, and return how many were sent.

        If some are left, `Stream.wait_room` waits for more credit.

        Args:
            payloads: A list of messages, each `bytes` or another buffer.

        Raises:
            Error: As for `Stream.send`.
        """
        if not self._open_nowait():
            return 0
        return self._loop.call(self._inner.send_many_nowait, listed(payloads))

    def wait_room(self) -> None:
        """Wait until there is credit again after a send that would have blocked."""
        self._loop.run(self._opened.wait_room)

    def acknowledge(self, count: int) -> None:
        """Acknowledge ``count`` messages, counted from the first of the stream.

        Use it with ``batches(hold=True)``. The peer is notified immediately, unless the stream has
        ended.

        Args:
            count: The total so far. Repeating a count has no effect.

        Raises:
            ConfigurationError: Fewer messages were received.
        """
        self._loop.do(self._opened.acknowledge, count)

    def acknowledged(self, count: int) -> None:
        """Wait until the peer has acknowledged the first ``count`` messages.

        Args:
            count: The total so far. `sent_count` waits for all that were sent.

        Raises:
            Closed: The stream has ended with fewer acknowledged.
            ConnectionLost: The connection has ended.
            Error: The peer has reset the stream with this error.

        Example::

            stream.send_many([b"one", b"two"])
            stream.acknowledged(stream.sent_count)
        """
        self._loop.run(self._opened.acknowledged, count)

    def acknowledgements(self) -> Iterator[int]:
        """Iterate over the peer's acknowledged count each time it increases.

        It ends when both sides have finished and every message is acknowledged.
        """
        counts = self._opened.acknowledgements()

        def put_back(count: int) -> None:
            if counts._count == count:  # Otherwise another thread has got a later count.
                counts._count -= 1

        return Iterating(self._loop, counts.__anext__, put_back)

    def finish(self) -> None:
        """End this side's direction. The peer can keep sending."""
        self._loop.do(self._opened.finish)

    def close(self) -> None:
        """Close the stream as the end of its block does, also during exception handling.

        An exception that was already being handled when the stream was opened does not count.
        It never waits. Call `finish` first, or messages that are still under way may be lost.
        A finished stream keeps its slot until the handler ends or sends more, so `reset` a watch.
        """
        error = sys.exception()
        if error is None or error is self._outer_error:
            self._leave(None)
            return
        self._outer_error = None
        is_own = self._thread == threading.get_ident()
        self._loop.do_close(self._inner._end, error, is_own)


def _wrap_batch(batch: list[awaited.Message], loop: BackgroundLoop) -> list[Message]:
    return [Message(message, loop) for message in batch]


class Subscription(Block[awaited.Subscription]):
    """The one-way messages of one subject, from all peers.

    Iterating yields messages one by one. Several threads may iterate over one subscription: each
    message goes to one of them. It keeps its subject until it is closed, even if nothing refers to
    it any more.
    """

    __slots__ = ("_messages", "_source")

    def __init__(self, inner: awaited.Subscription, loop: BackgroundLoop) -> None:
        super().__init__(inner, loop)
        self._source = Source(inner, inner._engine, loop, is_shared=True)
        self._messages = Reading(self._source, inner._next, Message)

    def __iter__(self) -> Self:
        """Iterate over the messages."""
        return self

    def __next__(self) -> Message:
        """Return the next message. An interrupted call consumes none."""
        return self._messages.__next__()

    def batches(self) -> Iterator[list[Message]]:
        """Iterate over lists of all messages that have arrived, which is cheaper.

        Example::

            for batch in subscription.batches():
                print([message.payload for message in batch])
        """
        return Reading(self._source, self._inner._messages, _wrap_batch)

    def payloads(self) -> Iterator[list[bytes]]:
        """Iterate over lists of payloads, which is the fastest way to receive.

        From the first list on, the subscription keeps only payloads.

        Example::

            for payloads in subscription.payloads():
                print(b"".join(payloads))
        """
        return Reading(self._source, self._inner._payloads)

    @property
    def subject(self) -> str:
        """The subject whose one-way messages arrive here."""
        return self._inner.subject

    @property
    def buffered_bytes(self) -> int:
        """The number of unread bytes."""
        return self._inner.buffered_bytes

    def close(self) -> None:
        """End the subscription, and all iteration over it.

        Unread messages are dropped and counted as ``unroutable``.
        """
        self._loop.do_close(self._inner.aclose)


class Peer(Block[awaited.Peer]):
    """The other side of a connection. Get one from `Node.connect` or `Message.peer`.

    A peer that was dialled with ``pooled=True`` reconnects automatically. Any other ends with its
    connection. A ``with`` block closes it on exit, unless it has other users.

    Besides the errors that they list, its calls raise `ConfigurationError` for an invalid subject,
    and `TypeError` for an argument of the wrong type, such as a `str` payload.
    """

    __slots__ = ()

    def _leave(self, _error: BaseException | None, /) -> None:
        self._loop.do_close(self._inner.__aexit__, None, None, None)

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
            HandlerFailure: The handler has raised an exception that is not an `Error`.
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
        inner = self._inner
        if awaited.Peer.request is _UNTRACED:
            left = time_left(timeout)
            try:
                reply: bytes = inner._engine.wait_for(
                    inner._request, subject, payload, left, metadata
                )
            except Error as error:
                inner._name(error, subject, left)
                raise
            if reply is not NotImplemented:
                return reply
        with OwnTimeout(timeout) as left:
            return self._loop.run(inner.request, subject, payload, timeout=left, metadata=metadata)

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
        items = listed(payloads)
        with OwnTimeout(timeout) as left:
            return self._loop.run(
                self._inner.request_many, subject, items, timeout=left, metadata=metadata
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
        if (
            awaited.Peer.request is not _UNTRACED
            or inner._engine.call(inner._send, subject, payload, metadata) is not True
        ):
            with OwnTimeout(timeout) as left:
                self._loop.do(inner.send, subject, payload, metadata=metadata, timeout=left)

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
        if awaited.Peer.request is not _UNTRACED:
            # The span must end in this thread. A logging handler may be calling, and hold its lock:
            # an exporter's warning in the loop's thread would then wait for that lock for good.
            inner._send_in_span(self._send_untraced, subject, payload, metadata)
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
        self._loop.do(self._inner.send_many, subject, listed(payloads), metadata=metadata)

    def wait_room(self, subject: str) -> None:
        """Wait until a message on ``subject`` may be sent again after `WouldBlock`.

        Returns immediately if the peer is connected and no send is blocked.

        Args:
            subject: The subject of the send that was refused.

        Raises:
            Error: The peer has ended for good, as for `send`.
        """
        self._loop.run(self._inner.wait_room, subject)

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
        return self._loop.call(lambda: self._inner.advertised_address)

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
