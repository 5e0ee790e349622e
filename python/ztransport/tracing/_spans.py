"""Ends the spans of `ztransport.tracing`, also of streams and deferred replies."""

from __future__ import annotations

import functools
import inspect
from asyncio import CancelledError
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any, Final, Self, TypeVar
from weakref import WeakValueDictionary

from opentelemetry import context, trace
from opentelemetry.trace import Span

from ztransport._base.types import Payload
from ztransport._core.opening import Opening
from ztransport._core.stream import Stream
from ztransport._errors import Error, HandlerFailure, error_reply
from ztransport._ztransport import Engine, Message, Reply, StreamCore
from ztransport.grpc._status import Status
from ztransport.tracing import _conventions
from ztransport.tracing._conventions import Outcome

Result = TypeVar("Result")


class Current:
    """Makes a span the current one during a block, within ``parent`` or the current context.

    Each traced call passes here, and `trace.use_span` costs several times as much.
    """

    __slots__ = ("_context", "_token")

    def __init__(self, span: Span, parent: context.Context | None = None) -> None:
        self._context = trace.set_span_in_context(span, parent)

    def __enter__(self) -> None:
        self._token = context.attach(self._context)

    def __exit__(self, *_: object) -> None:
        context.detach(self._token)


def _end(span: Span) -> None:
    if span.is_recording():
        span.end()


class CallSpan:
    """A caller's span."""

    def __init__(self, span: Span, *, is_grpc: bool) -> None:
        self.span = span
        self._is_grpc = is_grpc

    @contextmanager
    def current(self, *, end_on_exit: bool = False) -> Iterator[None]:
        """Make the span the current one. An exception fails and ends it."""
        try:
            with Current(self.span):
                yield
        except BaseException as error:
            self.end(error)
            raise
        if end_on_exit:
            self.end(None)

    def end(self, error: BaseException | None) -> None:
        """End the span of a call that has failed with ``error``, or has succeeded."""
        self.end_with(Outcome(error, _conventions.client_status(error)))

    def end_with(self, outcome: Outcome) -> None:
        """End the span, unless it has ended."""
        _conventions.record(self.span, outcome, is_grpc=self._is_grpc)
        _end(self.span)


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
        self._span: CallSpan | None = None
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
            self._note_read_failed()
            raise

    def _note_read_failed(self) -> None:
        if not self._has_block and (self.is_peer_finished or self._is_broken_off):
            self._end_span()

    def _detach(self, error: BaseException, /) -> None:
        try:
            self._end_span(error)
        finally:
            super()._detach(error)

    def _end(self, error: BaseException | None, is_own: bool) -> None:
        try:
            self._end_span(error)  # Closing would replace the stream's failure.
        finally:
            super()._end(error, is_own)

    def __del__(self) -> None:
        if not hasattr(self, "_span"):
            return  # The constructor has raised.
        if self._span is not None and not self._needs_closing:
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
        span, self._span = self._span, None
        if span is None:
            return
        failure = None if self.is_closed_by_peer else _conventions.stream_failure(self)
        if not self._is_opened and error is not None:
            span.end(error)
        elif failure is not None or self.is_peer_finished:
            # An error of the stream's block fails the span, but is not the server's status.
            span.end_with(Outcome(error or failure, _conventions.client_status(failure)))
        else:
            span.end_with(Outcome(error, Status.CANCELLED))


class TracedOpening(Opening[Stream]):
    """Opens a group's stream, whose span lasts for the block if there is one."""

    async def __aenter__(self) -> Stream:
        return await (await super().__aenter__()).__aenter__()


_running: Final[WeakValueDictionary[Message | Stream, HandlerSpan]] = WeakValueDictionary()
"""The spans of the running handlers, for `Message.defer` to find from any task or thread.

They are held weakly, because a coroutine that is closed before it begins runs no ``finally``.
"""


class HandlerSpan:
    """A handler's span. It ends when the handler has returned, and its deferred reply is sent."""

    def __init__(self, span: Span, call: Message | Stream, *, is_by_prefix: bool) -> None:
        self.span = span
        self.awaitable: Awaitable[Any] | None = None
        """What the handler has returned to be awaited, until it has ended."""
        self.has_passed_on_reply = False
        """Whether the message was deferred or forwarded, so the handler's end is not its reply."""
        self._call: Message | Stream | None = call
        self._subject = call.subject
        self._is_grpc = call.peer.protocol == "grpc"
        self._is_by_prefix = is_by_prefix
        self._awaited = ["return"]
        _running[call] = self

    def note_return(self, error: BaseException | None) -> None:
        """Note that the handler has ended. After an error, the span waits for no reply."""
        call, self._call, self.awaitable = self._call, None, None
        if call is None:
            return
        _running.pop(call, None)
        if self.span.is_recording():
            outcome = _conventions.handler_outcome(call, error, is_grpc=self._is_grpc)
            self._record(Outcome(outcome.error, None) if self.has_passed_on_reply else outcome)
        if error is not None:
            _end(self.span)
            self.span = trace.INVALID_SPAN  # The program may keep the reply that it has deferred.
        self._note("return")

    def note_deferral(self) -> None:
        """Keep the span open until `note_reply`."""
        self.has_passed_on_reply = True
        self._awaited.append("reply")

    def note_reply(self, error: BaseException | None) -> None:
        """Note that the deferred reply was sent or dropped."""
        if self.span.is_recording():
            self._record(_conventions.reply_outcome(error, is_grpc=self._is_grpc))
        self._note("reply")

    def _record(self, outcome: Outcome) -> None:
        _conventions.record(self.span, outcome, is_grpc=self._is_grpc)
        if self._is_grpc and self._is_by_prefix and outcome.status in _conventions.UNRECOGNIZED:
            _conventions.hide_method(self.span, self._subject)

    def _note(self, event: str) -> None:
        self._awaited.remove(event)
        if not self._awaited:
            _end(self.span)

    def __del__(self) -> None:
        # The call has ended while its awaitable waited for a task, so nothing will await that.
        if self.awaitable is None or self._call is None:
            return
        if inspect.iscoroutine(self.awaitable):
            self.awaitable.close()  # Python would warn that it was never awaited.
        error = CancelledError("the call has ended before its handler's coroutine began")
        end = functools.partial(CallSpan(self.span, is_grpc=False).end, error)
        _call_from_finalizer(self._call.peer._engine, end)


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
        self._note_sent(reason if isinstance(reason, Exception) else error_reply(reason, text))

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


def forwarding(forward: Callable[..., None]) -> Callable[..., None]:
    """Wrap a method that forwards a `Message`, so that the handler's span claims no gRPC status."""

    @functools.wraps(forward)
    def traced(message: Message, *arguments: Any, **named: Any) -> None:
        forward(message, *arguments, **named)
        if (served := _running.get(message)) is not None:
            served.has_passed_on_reply = True

    return traced
