"""Peers, streams, subscriptions and messages whose methods block, for any number of threads."""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Generic, TypeVar

import ztransport as awaited
from ztransport._errors import UsedAfterFork
from ztransport.config import REQUEST_TIMEOUT_SECONDS
from ztransport.sync._loop import own_timeout

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Iterator
    from datetime import datetime
    from types import TracebackType
    from typing import Self

    from ztransport._core.peer import Metadata
    from ztransport._core.stream import Payload
    from ztransport._errors import Error
    from ztransport.security import Identity, TLSSession
    from ztransport.statistics import PeerStatistics
    from ztransport.sync._loop import BackgroundLoop

Inner = TypeVar("Inner")
Item = TypeVar("Item")


class Handle(Generic[Inner]):
    """Something that lives in the background loop and is used from other threads."""

    __slots__ = ("__weakref__", "_inner", "_loop")

    def __init__(self, inner: Inner, loop: BackgroundLoop) -> None:
        self._inner = inner
        self._loop = loop

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Handle) and self._inner is other._inner

    def __hash__(self) -> int:
        return hash(self._inner)

    def __repr__(self) -> str:
        return repr(self._inner)


class Block(Handle[Inner]):
    """What is closed when its ``with`` block ends."""

    __slots__ = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        # The child of a fork leaves the blocks of its parent, where all stays open.
        with suppress(UsedAfterFork):
            self._leave(error)

    def _leave(self, _error: BaseException | None, /) -> None:
        self.close()

    def close(self) -> None:
        """Close it in order and wait for that."""
        raise NotImplementedError


class Opened(Block[Inner]):
    """What is open until it is closed, its ``with`` block ends or the program does."""

    __slots__ = ("_stack",)

    def __init__(self, inner: Inner, loop: BackgroundLoop, stack: AsyncExitStack) -> None:
        super().__init__(inner, loop)
        self._stack = stack

    def close(self) -> None:
        """Close it in order and wait for that."""
        self._loop.do(self._stack.aclose)
        self._loop.log.flush()


class Iterating(Generic[Item]):
    """An iterator over what an asynchronous one yields. Several threads may share it.

    Iterators that read from one source share a ``turn``.
    """

    def __init__(
        self, loop: BackgroundLoop, items: AsyncIterator[Item], turn: asyncio.Lock | None = None
    ) -> None:
        self._loop = loop
        self._items = items
        self.turn = turn or asyncio.Lock()

    def __iter__(self) -> Self:
        """Iterate over the items."""
        return self

    def __next__(self) -> Item:
        """Return the next item. Interrupted while it waits, it has taken none."""
        try:
            return self._loop.run(self._next)
        except StopAsyncIteration:
            raise StopIteration from None

    async def _next(self) -> Item:
        async with self.turn:
            return await anext(self._items)


class Reply(Handle[awaited.Reply]):
    """The answer of a request, to be given once, at any time and from any thread."""

    __slots__ = ()

    def send(self, payload: Payload) -> None:
        """Answer with a payload. Raises `AlreadyAnswered` the second time."""
        self._loop.do(self._inner.send, payload)

    def fault(self, reason: Exception | int, text: str = "") -> None:
        """Answer with an `Error`, or with the code and text of a rejection."""
        self._loop.do(self._inner.fault, reason, text)


class Message(Handle[awaited.Message]):
    """A request or a one-way message, as a handler or a subscriber gets it."""

    __slots__ = ()

    @property
    def payload(self) -> bytes:
        """What was sent."""
        return self._inner.payload

    @property
    def subject(self) -> str:
        """What it is about."""
        return self._inner.subject

    @property
    def peer(self) -> Peer:
        """Who sent it, to be asked and sent to in turn."""
        return Peer(self._inner.peer, self._loop)

    @property
    def deadline(self) -> float | None:
        """When the caller stops waiting, on the clock of `time.monotonic`; none if it does not."""
        return self._loop.call(lambda: self._inner.deadline)

    @property
    def metadata(self) -> dict[str, bytes]:
        """The sender's pairs, in a fresh dictionary."""
        return self._inner.metadata

    def set_headers(self, headers: Metadata) -> None:
        """Send headers to a gRPC client before the answer."""
        self._loop.call(self._inner.set_headers, headers)

    def set_trailers(self, trailers: Metadata) -> None:
        """Send headers to a gRPC client after the answer."""
        self._loop.call(self._inner.set_trailers, trailers)

    def defer(self) -> Reply:
        """Take the answer out of the handler's hands; what the handler returns is ignored.

        Raises `AlreadyAnswered` the second time and `NotSupported` for a one-way message.
        """
        return Reply(self._loop.call(self._inner.defer), self._loop)

    def forward(self, peer: Peer, subject: str | None = None) -> None:
        """Pass the message on to another peer, which answers in place of the handler."""
        self._loop.do(self._inner.forward, peer._inner, subject)


class Stream(Block[awaited.Stream]):
    """Messages both ways on one subject, each way with its own credit and end.

    Iterating yields the peer's messages as `bytes` until the peer finishes. Asking for the next
    message acknowledges the ones before, so only one thread may read. Leaving through an exception,
    with unread messages, or before either side has finished resets the stream.
    """

    __slots__ = ()

    def __enter__(self) -> Self:
        """Open the stream at the peer, waiting for a connection if there is none."""
        self._loop.run(self._inner.__aenter__)
        return self

    def _leave(self, error: BaseException | None) -> None:
        self._loop.do(self._inner.__aexit__, None if error is None else type(error), error, None)

    def __iter__(self) -> Self:
        """Iterate over the peer's messages."""
        return self

    def __next__(self) -> bytes:
        """Return the next message. Interrupted while it waits, it has taken none."""
        return next(Iterating(self._loop, self._inner))

    def batches(self, *, hold: bool = False) -> Iterator[list[bytes]]:
        """Iterate over lists of all messages that have arrived, which is much cheaper.

        With ``hold`` asking for more acknowledges nothing: `acknowledge` does.
        """
        return Iterating(self._loop, self._inner.batches(hold=hold))

    @property
    def peer(self) -> Peer:
        """The other side."""
        return Peer(self._inner.peer, self._loop)

    @property
    def subject(self) -> str:
        """What the stream is about."""
        return self._inner.subject

    @property
    def payload(self) -> bytes:
        """What the stream was opened with."""
        return bytes(self._inner.payload)

    @property
    def metadata(self) -> dict[str, bytes]:
        """The pairs it was opened with, in a fresh dictionary."""
        return self._inner.metadata

    @property
    def deadline(self) -> float | None:
        """When a gRPC client stops waiting, on the clock of `time.monotonic`; none otherwise."""
        return self._loop.call(lambda: self._inner.deadline)

    def set_headers(self, headers: Metadata) -> None:
        """Send headers to a gRPC client before the first message."""
        self._loop.call(self._inner.set_headers, headers)

    def set_trailers(self, trailers: Metadata) -> None:
        """Send headers to a gRPC client after the last message."""
        self._loop.call(self._inner.set_trailers, trailers)

    @property
    def sent_count(self) -> int:
        """Messages sent so far."""
        return self._inner.sent_count

    @property
    def acknowledged_count(self) -> int:
        """Messages the peer has consumed, of those sent."""
        return self._inner.acknowledged_count

    @property
    def is_peer_finished(self) -> bool:
        """Whether the peer has finished its side; its last messages may still be unread."""
        return self._inner.is_peer_finished

    @property
    def is_draining(self) -> bool:
        """Whether this node has begun its graceful shutdown."""
        return self._loop.call(lambda: self._inner.is_draining)

    def wait_draining(self) -> None:
        """Wait until this node begins its graceful shutdown."""
        self._loop.run(self._inner.wait_draining)

    def forward(self, sink: Stream) -> None:
        """Send the peer's messages on another stream, until the peer finishes.

        The messages are held, as with ``batches(hold=True)``. ``sink`` is not finished.
        """
        self._loop.run(self._inner.forward, sink._inner)

    def send(self, payload: Payload, *, timeout: float | None = None) -> None:
        """Send a message, waiting for credit if necessary.

        After ``timeout`` seconds it raises `DeadlineExceeded` and has sent nothing.
        """
        with own_timeout(timeout) as left:
            self._loop.do(self._inner.send, payload, timeout=left)

    def send_many(self, payloads: Iterable[Payload]) -> None:
        """Send messages in order, waiting for room as often as needed."""
        self._loop.do(self._inner.send_many, list(payloads))

    def send_nowait(self, payload: Payload) -> None:
        """Send a message now. Raises `WouldBlock` when there is no room; nothing is sent then."""
        self._loop.do(self._inner.send_nowait, payload)

    def send_many_nowait(self, payloads: list[Payload]) -> int:
        """Send messages in order while there is room; return how many were sent."""
        return self._loop.call(self._inner.send_many_nowait, payloads)

    def wait_room(self) -> None:
        """Wait until a message may be sent again after a refusal."""
        self._loop.run(self._inner.wait_room)

    def acknowledge(self, count: int) -> None:
        """Acknowledge all messages up to and including number ``count``, from the first."""
        self._loop.do(self._inner.acknowledge, count)

    def acknowledged(self, count: int) -> None:
        """Wait until the peer has consumed ``count`` of the messages sent on this stream."""
        self._loop.run(self._inner.acknowledged, count)

    def acknowledgements(self) -> Iterator[int]:
        """Iterate over how many messages the peer has consumed, each time it is more."""
        return Iterating(self._loop, self._inner.acknowledgements())

    def finish(self) -> None:
        """Say that this side sends no more; the peer's side goes on."""
        self._loop.do(self._inner.finish)

    def close(self) -> None:
        """Leave the stream as the end of its block does, also while an exception is handled."""
        self._leave(sys.exception())


class Subscription(Block[awaited.Subscription]):
    """The one-way messages of one subject, from all peers.

    Iterating yields messages one by one. Several threads may iterate over one subscription: each
    message goes to one of them.
    """

    __slots__ = ("_messages",)

    def __init__(self, inner: awaited.Subscription, loop: BackgroundLoop) -> None:
        super().__init__(inner, loop)
        self._messages = Iterating(loop, inner.messages())

    def __iter__(self) -> Self:
        """Iterate over the messages."""
        return self

    def __next__(self) -> Message:
        """Return the next message. Interrupted while it waits, it has taken none."""
        return Message(next(self._messages), self._loop)

    def batches(self) -> Iterator[list[Message]]:
        """Iterate over lists of all messages that have arrived, which is much cheaper."""
        lists = Iterating(self._loop, self._inner.batches(), self._messages.turn)
        return map(self._wrapped, lists)

    def _wrapped(self, batch: list[awaited.Message]) -> list[Message]:
        return [Message(message, self._loop) for message in batch]

    def payloads(self) -> Iterator[list[bytes]]:
        """Iterate over lists of all payloads that have arrived, which is the cheapest way.

        From the first list on this subscription keeps nothing but payloads.
        """
        return Iterating(self._loop, self._inner.payloads(), self._messages.turn)

    @property
    def subject(self) -> str:
        """The subject whose one-way messages arrive here."""
        return self._inner.subject

    @property
    def buffered_bytes(self) -> int:
        """Bytes that wait to be taken."""
        return self._inner.buffered_bytes

    def close(self) -> None:
        """End the subscription; iterating over it ends, in every thread."""
        self._loop.do(self._inner.aclose)


class Peer(Block[awaited.Peer]):
    """The other side of a connection.

    A peer that was dialled with ``pooled=True`` is dialled again whenever its connection is lost.
    Use it in a ``with`` block to close it at the end, unless others have connected to the same one.
    """

    __slots__ = ()

    def _leave(self, _error: BaseException | None, /) -> None:
        self._loop.do(self._inner.__aexit__, None, None, None)

    def request(
        self,
        subject: str,
        payload: Payload,
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> bytes:
        """Ask the peer and return its answer.

        ``timeout`` is in seconds and travels with the request. Raises `DeadlineExceeded`,
        `ConnectionLost`, or what the peer answered: `NoHandler`, `HandlerFailure`, `Rejected`,
        `NotAuthorized`, `Overloaded`, `ShuttingDown`.
        """
        with own_timeout(timeout) as left:
            return self._loop.run(
                self._inner.request, subject, payload, timeout=left, metadata=metadata
            )

    def request_many(
        self,
        subject: str,
        payloads: Iterable[Payload],
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> list[bytes | Error]:
        """Ask many things at once and return the answers in order, each `bytes` or an `Error`."""
        asked = list(payloads)
        with own_timeout(timeout) as left:
            return self._loop.run(
                self._inner.request_many, subject, asked, timeout=left, metadata=metadata
            )

    def send(
        self,
        subject: str,
        payload: Payload,
        *,
        metadata: Metadata | None = None,
        timeout: float | None = None,
    ) -> None:
        """Send a one-way message, waiting for a connection and for credit if necessary.

        Returns when the message is queued, not when it has arrived. After ``timeout`` seconds it
        raises `DeadlineExceeded` and has sent nothing.
        """
        with own_timeout(timeout) as left:
            self._loop.do(self._inner.send, subject, payload, metadata=metadata, timeout=left)

    def send_nowait(self, subject: str, payload: Payload, metadata: Metadata | None = None) -> None:
        """Send a one-way message now. Raises `WouldBlock` when there is no room."""
        self._loop.do(self._inner.send_nowait, subject, payload, metadata)

    def send_many(
        self, subject: str, payloads: Iterable[Payload], *, metadata: Metadata | None = None
    ) -> None:
        """Send one-way messages in order, which is much cheaper than one by one."""
        self._loop.do(self._inner.send_many, subject, list(payloads), metadata=metadata)

    def wait_room(self, subject: str) -> None:
        """Wait until a message on ``subject`` may be sent again after `WouldBlock`."""
        self._loop.run(self._inner.wait_room, subject)

    def open_stream(
        self,
        subject: str,
        payload: Payload = b"",
        *,
        metadata: Metadata | None = None,
        timeout: float | None = None,
    ) -> Stream:
        """Return a stream to be used as ``with peer.open_stream(…) as stream``.

        Entering the block raises `DeadlineExceeded` if the stream is not open after ``timeout``
        seconds. An open stream has no timeout.
        """
        inner = self._inner.open_stream(subject, payload, metadata=metadata, timeout=timeout)
        return Stream(inner, self._loop)

    def wait_closed(self) -> None:
        """Wait until the peer is gone for good."""
        self._loop.run(self._inner.wait_closed)

    def close(self) -> None:
        """Close the connection in order and wait until it is gone."""
        self._loop.do(self._inner.aclose)

    def statistics(self) -> PeerStatistics:
        """Return the counters of the present connection."""
        return self._loop.call(self._inner.statistics)

    @property
    def is_up(self) -> bool:
        """Whether the peer is connected and has greeted."""
        return self._inner.is_up

    @property
    def is_away(self) -> bool:
        """Whether it has no connection, and not only because one is being replaced by the next."""
        return self._inner.is_away

    @property
    def address(self) -> str | None:
        """The address that was dialled, or the one the peer came from."""
        return self._inner.address

    @property
    def node_id(self) -> str | None:
        """The name the peer greeted with."""
        return self._inner.node_id

    @property
    def roles(self) -> tuple[str, ...] | None:
        """What the peer says it is for."""
        return self._inner.roles

    @property
    def advertised_address(self) -> str | None:
        """The address the peer can be dialled at; none if it cannot be."""
        return self._loop.call(lambda: self._inner.advertised_address)

    @property
    def protocol(self) -> str | None:
        """What it speaks, `zt/1` or `zeebe`; none before the first connection."""
        return self._inner.protocol

    @property
    def inbound(self) -> bool | None:
        """Whether the peer has dialled us."""
        return self._inner.inbound

    @property
    def tls(self) -> TLSSession | None:
        """What TLS agreed on; none in plaintext or before the first connection."""
        return self._inner.tls

    @property
    def identity(self) -> Identity | None:
        """Whom the peer's verified certificate names; none if it showed none."""
        return self._inner.identity

    @property
    def certificate_not_after(self) -> datetime | None:
        """When the peer's certificate ends to be valid; none if it showed none."""
        return self._inner.certificate_not_after
