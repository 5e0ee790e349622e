"""Streams of the blocking API.

The calling thread makes the calls that end at once, and waits for messages and acknowledgements. It
uses only native methods, because no Python code may run under the loop's lock.

The background loop does the rest. That includes each wait for credit, which holds a place in the
queue of senders: a signal handler's send would wait forever behind the thread that it interrupts.
"""

from __future__ import annotations

import asyncio
import functools
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from typing import Any, Final, Self, TypeVar, overload

import ztransport as awaited
from ztransport._base.buffers import listed
from ztransport._base.types import Metadata, Payload
from ztransport._core import parts as _parts
from ztransport._core.parts import PARTS_BYTES_MAX, Unit
from ztransport._errors import Closed, DeadlineExceeded, Error, LimitExceeded, WouldBlock
from ztransport._ztransport import StreamCore
from ztransport.config import check_seconds
from ztransport.sync._loop import BackgroundLoop, OwnTimeout, expired, time_left
from ztransport.sync._loop import timeout as time_limit
from ztransport.sync._proxy import Closable
from ztransport.sync._reading import Reading, Source, take_in_loop

Pairs = Iterable[tuple[str, bytes]]

Item = TypeVar("Item")

_UPLOAD_WAIT_SECONDS: Final = 0.05
"""How long the thread that ends an upload's block waits for its outcome itself. The
background loop then takes over, because it can detect a stall.
"""


class _NotWhole(Exception):
    """A message is not a whole, valid unit of parts, so the background loop must read the unit."""


def _split(bytes_max: int, message: bytes, _loop: BackgroundLoop) -> list[bytearray]:
    if (parts := _parts.split(message, bytes_max)) is None:
        raise _NotWhole
    return parts


class _Acknowledgements:
    """A blocking iterator over a stream's acknowledged count. Several threads may share it."""

    __slots__ = ("_count", "_stream", "_wait")

    def __init__(self, stream: StreamCore, wait: Callable[[int], None]) -> None:
        self._stream = stream
        self._wait = wait
        self._count = 0

    def __iter__(self) -> Self:
        """Iterate over the counts."""
        return self

    def __next__(self) -> int:
        """Return the next count. An interrupted call consumes none."""
        # This needs no lock. Python switches threads and runs signal handlers only at calls and
        # loops, so neither can happen between the last test and the return.
        while (count := self._stream.acknowledged_count) <= self._count:
            try:
                self._wait(self._count + 1)
            except Closed:
                if self._stream._is_broken_off or not self._stream._is_closed:
                    raise
                raise StopIteration from None
        self._count = count
        return count


class StreamMethods(Closable[awaited.Stream]):
    """The members of the blocking `Stream`, except ``peer``, which would need a circular import."""

    __slots__ = (
        "_engine",
        "_messages",
        "_outer_error",
        "_reader",
        "_reads_in_loop",
        "_source",
        "_thread",
        "_waiter",
    )

    def __init__(self, inner: awaited.Stream, loop: BackgroundLoop) -> None:
        super().__init__(inner, loop)
        # An exception that was being handled before the stream existed must not make `close` reset
        # the stream.
        self._outer_error = sys.exception()
        self._thread = threading.get_ident()
        # These are the threads or greenlets that last began to read, and to wait for all
        # acknowledgements. If one also ends the block, it may know the upload's outcome already.
        self._reader: int | None = None
        self._waiter: int | None = None
        self._messages: Reading[bytes] | None = None
        self._engine = inner.peer._engine
        self._source = Source(inner, self._engine, loop, is_shared=False)
        # While this is true, `receive_parts` must read in the background loop. It stays true after
        # an interrupted read there, which may yet put its unit back.
        self._reads_in_loop = False

    def __enter__(self) -> Self:
        """Open the stream at the peer, waiting for a connection if there is none."""
        if not self._open_directly():
            self._loop.run(self._inner.__aenter__)
        return self

    def _open_directly(self) -> bool:
        """Open an untraced ZT/1 stream in this thread, unless that would wait."""
        inner = self._inner
        if type(inner) is not awaited.Stream or inner.peer._is_grpc_server:
            return False
        try:
            return self._engine.call(inner._open) is True
        except LimitExceeded:  # The loop may free a slot.
            return False

    def _do(self, native: Callable[..., None], *arguments: object) -> None:
        """Call a non-waiting method of the extension, in this thread or else in the loop."""
        if self._engine.call(native, *arguments) is NotImplemented:
            self._loop.do(native, *arguments)

    @property
    def _opened(self) -> awaited.Stream:
        """The stream in the background loop, opened now unless that has been done."""
        if not (self._inner._is_opened or self._open_directly()):
            self._loop.do(self._inner._enter, may_yield=False)
        return self._inner

    def _open_nowait(self) -> bool:
        """Open the stream unless that would wait, and return whether it may be used."""
        if self._inner._is_opened or self._open_directly():
            return True
        with suppress(DeadlineExceeded), time_limit(0):
            self._loop.do(self._inner._enter, may_yield=False)
            return True
        return False

    def _exit(self, error: BaseException | None) -> None:
        inner = self._inner
        self._outer_error = None  # Its traceback may refer to the stream.
        if (thread := threading.get_ident()) in (self._reader, self._waiter):
            inner._exempt_if_checked(thread == self._reader, thread == self._waiter)
        if error is not None or not self._confirm_directly() or not self._close_directly():
            kind = None if error is None else type(error)
            self._loop.do_close(inner.__aexit__, kind, error, None)

    def _confirm_directly(self) -> bool:
        """Wait briefly for a finished upload, and return whether it has succeeded.

        Otherwise `uploads.confirm` decides in the loop whether to wait on or to raise.
        """
        inner = self._inner
        if not inner._is_unconfirmed_upload:
            return True
        if not inner._is_finished or (inner.sent_count == 1 and inner._has_read_reply):
            return False
        try:
            self._engine.wait_within(time_left(_UPLOAD_WAIT_SECONDS), inner._settled)
        except BaseException:
            self._loop.soon_if_running(inner._detach, asyncio.CancelledError())
            raise
        return not inner._is_unconfirmed_upload

    def _close_directly(self) -> bool:
        """Close the stream in this thread, and return whether that was possible.

        A stream that is traced, belongs to a group or is forwarded needs Python code in the loop.
        """
        inner = self._inner
        if (
            type(inner) is not awaited.Stream
            or hasattr(inner, "_on_end")
            or hasattr(inner, "_sink")
        ):
            return False
        if self._engine.call(inner._leave) is NotImplemented:
            return False
        if inner._has_withheld:
            self._loop.soon_if_running(inner._log_withheld)
        return True

    def __iter__(self) -> Self:
        """Iterate over the peer's messages."""
        self._reader = threading.get_ident()
        return self

    def __next__(self) -> bytes:
        """Return the next message. An interrupted call consumes none."""
        if (messages := self._messages) is None:
            messages = self._messages = self._reading(StreamCore._next.__get__(self._inner))
        return messages.__next__()

    def batches(self, *, hold: bool = False) -> Iterator[list[bytes]]:
        """Iterate over lists of the messages that have arrived, which is faster.

        Args:
            hold: With `True`, only `acknowledge` acknowledges messages, for example once they are
                stored. The sender continues meanwhile. By default, requesting the next list
                acknowledges the previous one.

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
        return self._reading(functools.partial(StreamCore._batch, self._inner, hold))

    def _reading(self, take: Callable[[], Item | None]) -> Reading[Item]:
        """Iterate over the results of ``take``, and report their end to tracing, which it skips."""
        self._reader = threading.get_ident()
        return Reading(self._source, take, on_failure=self._opened._note_read_failed)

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
        deadline: float | None = self._loop.read(self._inner.peer._engine, self._inner, "deadline")
        return deadline

    def set_headers(self, headers: Metadata | Pairs) -> None:
        """Set the headers for a gRPC client, which are sent when the handler next waits.

        Args:
            headers: A mapping, or pairs to repeat a name. Names are lower-case. Values are `bytes`,
                and must be printable ASCII unless the name ends in ``-bin``.

        Raises:
            NotSupported: The caller is not a gRPC client, or HTTP/2 cannot carry a name or a value.
        """
        self._loop.call_native(self._engine, self._inner.set_headers, headers)

    def set_trailers(self, trailers: Metadata | Pairs) -> None:
        """Set the trailers that a gRPC client gets after the last message.

        Args:
            trailers: As for `set_headers`.

        Raises:
            NotSupported: As for `set_headers`.
        """
        self._loop.call_native(self._engine, self._inner.set_trailers, trailers)

    def send_headers(self, headers: Metadata | Pairs = ()) -> None:
        """Send these headers, and any that were set before, to a gRPC client now.

        Args:
            headers: As for `set_headers`. Default: none.

        Raises:
            NotSupported: As for `set_headers`.
        """
        self._loop.call_native(self._engine, self._inner.send_headers, headers)

    def set_compression(self, encoding: str | None) -> None:
        """Compress messages, if the gRPC client accepts that. Call it before the headers are sent.

        Args:
            encoding: ``"gzip"`` or ``"deflate"``. `None` turns compression off for the next
                messages.

        Raises:
            NotSupported: The caller is not a gRPC client.
        """
        self._do(self._inner.set_compression, encoding)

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
        headers = self._inner.headers
        return self._loop.run(self._inner.wait_headers) if headers is None else headers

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
        is_draining: bool = self._engine.call(getattr, self._inner, "is_draining")
        if is_draining is not NotImplemented:
            return is_draining
        return self._loop.call(lambda: self._inner.is_draining)

    def wait_draining(self) -> None:
        """Wait until this node begins its graceful shutdown.

        A handler that would run forever can then return, instead of being cut off after
        ``drain_timeout``.
        """
        self._loop.run(self._inner.wait_draining)

    def forward(self, sink: Self) -> None:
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
        if not (inner._is_opened or self._open_directly()):
            with nullcontext() if timeout is None else time_limit(max(timeout, 0.0)):
                self._loop.do(inner._enter, may_yield=False)
        if self._engine.call(inner._send, payload) is not True:
            with OwnTimeout(timeout) as remaining:
                self._loop.do(inner.send, payload, timeout=remaining)

    def send_many(self, payloads: Iterable[Payload]) -> None:
        """Send messages in order, waiting for credit as needed.

        It has no timeout. If it fails or is interrupted, it may have sent the first messages.

        Args:
            payloads: The messages, each `bytes` or another buffer.

        Raises:
            Error: As for `send`.
        """
        inner, items = self._opened, listed(payloads)
        sent = self._engine.call(inner._send_many, items, 0)
        if sent is NotImplemented:
            self._loop.do(inner.send_many, items)
        elif sent < len(items):
            self._loop.do(inner.send_many, items[sent:])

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
        unit: bytes | list[bytes | memoryview] = b""
        try:
            unit, inner = _parts.encode(parts), self._opened
            if type(unit) is not bytes or self._engine.call(inner._send_unit, unit) is not True:
                self._loop.run(_parts.send, inner, unit)
        except Exception as error:
            del parts
            if isinstance(unit, list):
                unit.clear()  # The traceback holds this list, and must not hold the buffers.
            _parts.release_buffers(error)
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

        Ordinary messages may come between units, and units that arrived before a reset can still be
        read. After a failure, a buffer from ``allocate`` may be partly filled, but is no longer
        written to.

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
        _parts.check_arguments(bytes_max, allocate)
        inner, self._reader = self._opened, threading.get_ident()
        if allocate is bytearray and not self._reads_in_loop:
            take, split = StreamCore._next.__get__(inner), functools.partial(_split, bytes_max)
            try:
                return Reading(self._source, take, split, inner._note_read_failed).__next__()
            except StopIteration:
                return None
            except _NotWhole:
                pass  # The message was put back, so the loop reads the whole unit.
        return self._receive_in_loop(bytes_max, allocate)

    def _receive_in_loop(self, bytes_max: int, allocate: Callable[[int], Any]) -> list[Any] | None:
        unit = Unit(self._inner)
        receive = functools.partial(unit.receive, bytes_max, allocate)
        try:
            self._reads_in_loop = True
            parts = take_in_loop(self._loop, receive, lambda _: unit.put_back())
        except BaseException:
            if allocate is not bytearray:
                # An empty call waits for the loop, which writes to the program's buffers until it
                # has seen the interruption.
                with suppress(Error):
                    self._loop.call(lambda: None)
            raise
        self._reads_in_loop = False
        return parts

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
        self._do(self._inner.send_nowait, payload)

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
        return self._loop.call_native(self._engine, self._inner.send_many_nowait, listed(payloads))

    def wait_room(self) -> None:
        """Wait until there is credit again after a send that would have blocked."""
        if self._engine.call(self._opened._has_room) is not True:
            self._loop.run(self._inner.wait_room)

    def acknowledge(self, count: int) -> None:
        """Acknowledge ``count`` messages, counted from the first of the stream.

        Use it with ``batches(hold=True)``. The peer is notified immediately, unless the stream has
        ended.

        Args:
            count: The total so far. Repeating a count has no effect.

        Raises:
            ConfigurationError: Fewer messages were received.
        """
        self._do(self._opened.acknowledge, count)

    def acknowledged(self, count: int) -> None:
        """Wait until the peer has acknowledged the first ``count`` messages.

        Args:
            count: The total so far. `sent_count` waits for all that were sent.

        Raises:
            Closed: The stream has ended with fewer acknowledged.
            ConnectionLost: The connection has ended.
            Error: The peer has closed the stream, or reset it with this error.

        Example::

            stream.send_many([b"one", b"two"])
            stream.acknowledged(stream.sent_count)
        """
        inner = self._opened
        while not 0 <= count <= inner.acknowledged_count:
            if count >= inner.sent_count:
                self._waiter = threading.get_ident()
            seconds = time_left()
            if self._engine.wait_within(seconds, inner._acknowledged, count) is NotImplemented:
                self._loop.run(inner.acknowledged, count)
            elif seconds == 0 and count > inner.acknowledged_count:
                raise expired()

    def acknowledgements(self) -> Iterator[int]:
        """Iterate over the peer's acknowledged count each time it increases.

        It ends when both sides have finished and every message is acknowledged.
        """
        return _Acknowledgements(self._opened, self.acknowledged)

    def finish(self) -> None:
        """End this side's direction. The peer can keep sending."""
        self._messages = None  # The next read then records its thread.
        self._do(self._opened._finish)

    def close(self) -> None:
        """Close the stream as the end of its block does, also during exception handling.

        An exception that was already being handled when the stream was opened does not count.
        It neither waits nor raises: to await an upload, call `finish` and read to the end first.
        A finished stream keeps its slot until the handler ends or sends more, so `reset` a
        long-lived stream.
        """
        error = sys.exception()
        if error is self._outer_error:
            error = None
        self._outer_error = None
        if error is not None or not self._close_directly():
            self._loop.do_close(self._inner._end, error, self._thread == threading.get_ident())
