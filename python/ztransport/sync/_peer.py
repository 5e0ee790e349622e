"""Peers, streams, subscriptions and messages of the blocking API. They are thread-safe."""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from datetime import datetime
from itertools import islice
from typing import Any, Final, Self, TypeVar, overload

import ztransport as awaited
from ztransport._buffers import is_buffer
from ztransport._core.parts import PARTS_BYTES_MAX, PARTS_MAX
from ztransport._core.stream import NO_PAYLOAD
from ztransport._errors import DeadlineExceeded, Error, WouldBlock
from ztransport._types import Metadata, Payload
from ztransport.config import REQUEST_TIMEOUT_SECONDS, check_seconds
from ztransport.security import Identity, TLSSession
from ztransport.statistics import PeerStatistics
from ztransport.sync._loop import BackgroundLoop, OwnTimeout, time_left
from ztransport.sync._loop import timeout as time_limit
from ztransport.sync._proxy import Block, Handle, Iterating, Reading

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
        """Reply with a payload. Raises `AlreadyAnswered` the second time."""
        self._loop.do(self._inner.send, payload)

    def fault(self, reason: Exception | int, text: str = "") -> None:
        """Reply with an `Error`, or with the code and text of a rejection."""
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

        Give a mapping, or pairs to repeat a name. Names are lower-case; values are text, or any
        bytes if the name ends in ``-bin``. Raises `NotSupported` for what HTTP/2 cannot carry, and
        if the caller is not a gRPC client.
        """
        self._loop.call(self._inner.set_headers, headers)

    def set_trailers(self, trailers: Metadata | Pairs) -> None:
        """Set the trailers (trailing metadata) that a gRPC client gets after the reply.

        It takes the same values, and raises the same errors, as `set_headers`.
        """
        self._loop.call(self._inner.set_trailers, trailers)

    def send_headers(self, headers: Metadata | Pairs = ()) -> None:
        """Send these headers, and any that were set before, to a gRPC client now."""
        self._loop.call(self._inner.send_headers, headers)

    def set_compression(self, encoding: str | None) -> None:
        """Compress replies with ``"gzip"`` or ``"deflate"``, if the gRPC client accepts that.

        Call it before the headers are sent. `None` turns compression off for the next messages.
        """
        self._loop.call(self._inner.set_compression, encoding)

    @property
    def metadata_pairs(self) -> list[tuple[str, bytes]]:
        """The metadata as pairs, in which a gRPC client may repeat a name."""
        return self._inner.metadata_pairs

    def defer(self) -> Reply:
        """Return a `Reply` to send later. The handler's return value is then ignored.

        If the handler raises before the reply is sent, the caller gets that error instead.
        Raises `AlreadyAnswered` the second time and `NotSupported` for a one-way message.
        """
        return Reply(self._loop.call(self._inner.defer), self._loop)

    def forward(self, peer: Peer, subject: str | None = None) -> None:
        """Forward the message to another peer, which replies in place of the handler."""
        self._loop.do(self._inner.forward, peer._inner, subject)


class Stream(Block[awaited.Stream]):
    """A bidirectional stream. Each direction has its own flow control and end.

    Iterating yields the peer's messages as `bytes` until the peer finishes. Requesting the next
    message acknowledges the previous ones, so only one thread may read. Exiting the block through
    an exception, with unread messages, or before either side has finished resets the stream.

    Without a block, the stream opens when it is first used, and stays open until `close`. One that
    nothing refers to any more is closed, and acknowledges nothing more.
    """

    __slots__ = ("_outer_error",)

    def __init__(self, inner: awaited.Stream, loop: BackgroundLoop) -> None:
        super().__init__(inner, loop)
        # An exception that is already being handled is no failure of the stream's user.
        self._outer_error = sys.exception()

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
        return next(self._reading(self._inner._next, self._inner))

    def batches(self, *, hold: bool = False) -> Iterator[list[bytes]]:
        """Iterate over lists of the messages that have arrived, which is faster.

        With ``hold``, only `acknowledge` acknowledges messages, for example once they are stored.
        The sender continues meanwhile. Closing a stream with held messages resets it.
        """
        take = functools.partial(self._inner._batch, hold)
        return self._reading(take, self._inner.batches(hold=hold))

    def _reading(
        self, take: Callable[[], Item | None], items: AsyncIterator[Item]
    ) -> Reading[Item]:
        inner = self._opened
        return Reading(inner.peer._engine, take, inner._readable, Iterating(self._loop, items))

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

        It takes the same values, and raises the same errors, as `Message.set_headers`.
        """
        self._loop.call(self._inner.set_headers, headers)

    def set_trailers(self, trailers: Metadata | Pairs) -> None:
        """Set the trailers that a gRPC client gets after the last message.

        It takes the same values, and raises the same errors, as `Message.set_trailers`.
        """
        self._loop.call(self._inner.set_trailers, trailers)

    def send_headers(self, headers: Metadata | Pairs = ()) -> None:
        """Send these headers, and any that were set before, to a gRPC client now."""
        self._loop.call(self._inner.send_headers, headers)

    def set_compression(self, encoding: str | None) -> None:
        """Compress messages with ``"gzip"`` or ``"deflate"``, if the gRPC client accepts that.

        Call it before the headers are sent. `None` turns compression off for the next messages.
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
        """Abort the stream. The peer gets ``error``, as if a handler had raised it."""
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
        messages are held, as with ``batches(hold=True)``. ``sink`` is not finished.
        """
        self._loop.run(self._opened.forward, sink._opened)

    def send(self, payload: Payload, *, timeout: float | None = None) -> None:
        """Send a message, waiting for credit if necessary.

        After ``timeout`` seconds it raises `DeadlineExceeded` and has sent nothing.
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
        """Send messages in order, waiting for credit as needed."""
        self._loop.do(self._opened.send_many, list(payloads))

    def send_parts(self, parts: Iterable[Payload]) -> None:
        """Send contiguous buffers of any size as one unit, for the peer's `receive_parts`.

        If it fails or is interrupted after it has begun to send, it resets the stream.
        """
        # Consume a generator in the calling thread, because it may block and must not stall the
        # background loop.
        listed = parts if is_buffer(parts) else list(islice(parts, PARTS_MAX + 1))
        is_copy = listed is not parts
        del parts
        try:
            self._loop.run(self._opened.send_parts, listed)
        except Exception:
            if is_copy and isinstance(listed, list):
                listed.clear()  # The traceback holds this list, and must not hold the buffers.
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

        ``allocate(size)`` returns the writable buffer for each part. It runs in the background
        thread, and must not block. Raises `LimitExceeded` if the parts exceed ``bytes_max``.
        """
        receive = functools.partial(self._opened.receive_parts, allocate=allocate)
        return self._loop.run(receive, bytes_max=bytes_max)

    def send_nowait(self, payload: Payload) -> None:
        """Send a message without waiting. Without credit, it raises `WouldBlock` instead."""
        if not self._open_nowait():
            raise WouldBlock("the stream has no connection or credit to open: call wait_room")
        self._loop.do(self._inner.send_nowait, payload)

    def send_many_nowait(self, payloads: Sequence[Payload]) -> int:
        """Send messages in order while there is credit, and return how many were sent.

        If some are left, `wait_room` waits for more credit.
        """
        if not self._open_nowait():
            return 0
        return self._loop.call(self._inner.send_many_nowait, list(payloads))

    def wait_room(self) -> None:
        """Wait until there is credit again after a send that would have blocked."""
        self._loop.run(self._opened.wait_room)

    def acknowledge(self, count: int) -> None:
        """Acknowledge ``count`` messages, counted from the first of the stream.

        Use it with ``batches(hold=True)``. The peer is notified immediately, unless the stream has
        ended. Repeating a count has no effect; one beyond the messages received raises
        `ConfigurationError`.
        """
        self._loop.do(self._opened.acknowledge, count)

    def acknowledged(self, count: int) -> None:
        """Wait until the peer has acknowledged the first ``count`` messages."""
        self._loop.run(self._opened.acknowledged, count)

    def acknowledgements(self) -> Iterator[int]:
        """Iterate over the peer's acknowledged count each time it increases.

        It ends when both sides have finished and every message is acknowledged.
        """
        return Iterating(self._loop, self._opened.acknowledgements())

    def finish(self) -> None:
        """End this side's direction. The peer can keep sending."""
        self._loop.do(self._opened.finish)

    def close(self) -> None:
        """Close the stream as the end of its block does, also during exception handling.

        An exception that was already being handled when the stream was opened does not count.
        It never waits. Call `finish` first, or messages that are still under way may be lost.
        """
        error = sys.exception()
        self._leave(None if error is self._outer_error else error)


class Subscription(Block[awaited.Subscription]):
    """The one-way messages of one subject, from all peers.

    Iterating yields messages one by one. Several threads may iterate over one subscription: each
    message goes to one of them.
    """

    __slots__ = ("_loop_turn", "_messages", "_turn")

    def __init__(self, inner: awaited.Subscription, loop: BackgroundLoop) -> None:
        super().__init__(inner, loop)
        self._turn, self._loop_turn = threading.RLock(), asyncio.Lock()
        self._messages = self._reading(inner._next, inner.messages())

    def _reading(
        self, take: Callable[[], Item | None], items: AsyncIterator[Item]
    ) -> Reading[Item]:
        inner, through_loop = self._inner, Iterating(self._loop, items, self._loop_turn)
        return Reading(inner._engine, take, inner._readable, through_loop, self._turn)

    def __iter__(self) -> Self:
        """Iterate over the messages."""
        return self

    def __next__(self) -> Message:
        """Return the next message. An interrupted call consumes none."""
        return Message(self._messages.__next__(), self._loop)

    def batches(self) -> Iterator[list[Message]]:
        """Iterate over lists of all messages that have arrived, which is cheaper."""
        return map(self._wrapped, self._reading(self._inner._messages, self._inner.batches()))

    def _wrapped(self, batch: list[awaited.Message]) -> list[Message]:
        return [Message(message, self._loop) for message in batch]

    def payloads(self) -> Iterator[list[bytes]]:
        """Iterate over lists of payloads, which is the fastest way to receive.

        From the first list on, the subscription keeps only payloads.
        """
        return self._reading(self._inner._payloads, self._inner.payloads())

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
    """The other side of a connection.

    A peer that was dialled with ``pooled=True`` reconnects automatically. A ``with`` block closes
    it on exit, unless it has other users.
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

        ``timeout`` is in seconds and is propagated to the peer. Raises `DeadlineExceeded`,
        `ConnectionLost`, or the peer's error: `NoHandler`, `HandlerFailure`, `Rejected`,
        `NotAuthorized`, `Overloaded`, `ShuttingDown`.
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
        """Send concurrent requests and return the replies in order, each `bytes` or an `Error`."""
        listed = list(payloads)
        with OwnTimeout(timeout) as left:
            return self._loop.run(
                self._inner.request_many, subject, listed, timeout=left, metadata=metadata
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

        Returns when the message is queued, not when it has arrived. After ``timeout`` seconds it
        raises `DeadlineExceeded` and has sent nothing.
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

        Without credit or a connection, it sends nothing and raises `WouldBlock`.
        """
        inner = self._inner
        if inner._engine.call(inner.send_nowait, subject, payload, metadata) is NotImplemented:
            self._loop.do(inner.send_nowait, subject, payload, metadata)

    def send_many(
        self, subject: str, payloads: Iterable[Payload], *, metadata: Metadata | None = None
    ) -> None:
        """Send one-way messages in order, waiting for credit as needed.

        This is much cheaper than sending them one by one.
        """
        self._loop.do(self._inner.send_many, subject, list(payloads), metadata=metadata)

    def wait_room(self, subject: str) -> None:
        """Wait until a message on ``subject`` may be sent again after `WouldBlock`."""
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

        Opening raises `DeadlineExceeded` after ``timeout`` seconds. An open stream has no timeout,
        except at a gRPC server: there ``timeout`` is the deadline of the whole call, and a
        ``payload`` that is given is its first message.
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
