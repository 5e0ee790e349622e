"""Ends the spans of `ztransport.tracing`, also of streams and deferred replies."""

from __future__ import annotations

import functools
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any, Final, Self, TypeVar

from opentelemetry import trace
from opentelemetry.trace import Span, StatusCode

from ztransport._core.opening import Opening
from ztransport._core.stream import Stream
from ztransport._errors import Closed, Error, HandlerFailure, Rejected, WrongThread
from ztransport._types import Payload
from ztransport._ztransport import Engine, Message, Reply, StreamCore

Result = TypeVar("Result")


def fail(span: Span, error: BaseException) -> None:
    """Mark a span as failed. A cancellation counts, because timeouts are built on it."""
    if span.is_recording() and not isinstance(error, GeneratorExit):
        span.record_exception(error)
        span.set_status(StatusCode.ERROR, f"{type(error).__name__}: {error}")


def _end(span: Span) -> None:
    if span.is_recording():
        span.end()


@contextmanager
def use(span: Span, *, end_on_exit: bool = False) -> Iterator[None]:
    """Make a span the current one. An exception fails and ends it."""
    try:
        with trace.use_span(span, record_exception=False, set_status_on_exception=False):
            yield
    except BaseException as error:
        fail(span, error)
        _end(span)
        raise
    if end_on_exit:
        _end(span)


def _call_from_finalizer(engine: Engine, function: Callable[[], None]) -> None:
    """Leave a call to the event loop: a finalizer may have interrupted an exporter's lock."""
    try:
        engine.call_soon(function)
    except (RuntimeError, Error):  # The loop has ended.
        function()


class TracedStream(Stream):
    """A stream that was opened here, and its span."""

    __slots__ = ("_has_block", "_is_retained", "_span")

    def __init__(self, *_: object) -> None:
        self._span: Span = trace.INVALID_SPAN
        self._has_block = self._is_retained = False

    async def __aenter__(self) -> Self:
        self._has_block = True
        return await super().__aenter__()

    def __await__(self) -> Generator[Any, Any, Self]:
        return super().__aenter__().__await__()

    async def _enter(self, *, may_yield: bool) -> Self:
        try:
            return await super()._enter(may_yield=may_yield)
        except BaseException as error:
            self._end_span(error)
            raise

    def _next(self) -> bytes | None:
        return self._read(super()._next)

    def _batch(self, hold: bool = False) -> list[bytes] | None:
        return self._read(super()._batch, hold)

    def _forward(self, sink: StreamCore) -> bool | None:
        return self._read(super()._forward, sink)

    def _read(self, take: Callable[..., Result], *arguments: object) -> Result:
        try:
            return take(*arguments)
        except (StopAsyncIteration, Error):
            if not self._has_block and (self.is_peer_finished or self._is_broken_off):
                self._end_span()
            raise

    def _end(self, error: BaseException | None, is_own: bool) -> None:
        failure = error or self._failure()  # Closing would replace it.
        try:
            super()._end(error, is_own)
        finally:
            self._end_span(failure)

    def __del__(self) -> None:
        if not hasattr(self, "_span"):
            return  # The constructor has raised.
        if self._span.is_recording() and not self._is_left_open:
            _call_from_finalizer(self.peer._engine, self._end_span)
        super().__del__()

    def _close_dropped(self) -> None:
        super()._close_dropped()
        if not self._is_retained:
            self._end_span()

    def _retain(self) -> bool | None:
        self._is_retained = True  # A dropped upload goes on until `_release`.
        return super()._retain()

    def _release(self) -> None:
        self._end_span()
        super()._release()

    def _end_span(self, error: BaseException | None = None) -> None:
        if self._span.is_recording():
            if (error := error or self._failure()) is not None:
                fail(self._span, error)
            self._span.end()

    def _failure(self) -> Error | None:
        """Return the error with which the peer or the connection has ended the stream."""
        try:
            if self._is_broken_off and not self.is_closed_by_peer:
                self._check_open()
        except (Closed, WrongThread):
            pass
        except Error as error:
            return error.with_traceback(None)
        return None


class TracedOpening(Opening[Stream]):
    """Opens a group's stream, whose span lasts for the block if there is one."""

    async def __aenter__(self) -> Stream:
        return await (await super().__aenter__()).__aenter__()


_running: Final[dict[Message | Stream, HandlerSpan]] = {}
"""The spans of the running handlers, for `Message.defer` to find from any task or thread."""


class HandlerSpan:
    """A handler's span. It ends when the handler has returned, and its deferred reply is sent."""

    def __init__(self, span: Span, call: Message | Stream) -> None:
        self.span = span
        self._call = call
        self._awaited = ["return"]
        _running[call] = self

    def note_return(self) -> None:
        """Note that the handler has ended."""
        _running.pop(self._call, None)
        del self._call
        self._note("return")

    def note_deferral(self) -> None:
        """Keep the span open until `note_reply`."""
        self._awaited.append("reply")

    def note_reply(self, error: BaseException | None) -> None:
        """Note that the deferred reply was sent or dropped."""
        if error is not None:
            fail(self.span, error)
        self._note("reply")

    def _note(self, event: str) -> None:
        self._awaited.remove(event)
        if not self._awaited:
            _end(self.span)


class _TracedReply:
    """Stands in for a `Reply`, which cannot be subclassed."""

    def __init__(self, reply: Reply, engine: Engine, served: HandlerSpan) -> None:
        self._reply, self._engine = reply, engine
        self._served: HandlerSpan | None = served

    @property  # type: ignore[misc]
    def __class__(self) -> type[Reply]:  # type: ignore[override]
        return Reply

    def send(self, payload: Payload) -> None:
        self._reply.send(payload)
        self._note_sent(None)

    def fault(self, reason: Exception | int, text: str = "") -> None:
        self._reply.fault(reason, text)
        self._note_sent(reason if isinstance(reason, Exception) else Rejected(reason, text))

    def _note_sent(self, error: Exception | None) -> None:
        served, self._served = self._served, None
        if served is not None:
            served.note_reply(error)

    def __del__(self) -> None:
        if self._served is not None:
            error = HandlerFailure("the deferred reply was dropped")
            _call_from_finalizer(self._engine, functools.partial(self._served.note_reply, error))


def deferring(defer: Callable[[Message], Reply]) -> Callable[[Message], object]:
    """Wrap `Message.defer`, so that the handler's span covers the reply."""

    @functools.wraps(defer)
    def traced(message: Message) -> object:
        reply = defer(message)
        if (served := _running.get(message)) is None or not served.span.is_recording():
            return reply
        served.note_deferral()
        return _TracedReply(reply, message.peer._engine, served)

    return traced
