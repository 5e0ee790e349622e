"""The attributes and status of a span, by OpenTelemetry's semantic conventions for RPC.

The keys are those of version 1.37. Later versions rename some, and ask an existing instrumentation
to keep the old ones by default.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Final, NamedTuple

from opentelemetry.trace import Span, StatusCode

from ztransport._backends.base import running
from ztransport._core.stream import Stream
from ztransport._errors import (
    Closed,
    ConnectionLost,
    DeadlineExceeded,
    Error,
    HandlerFailure,
    NotSupported,
    Rejected,
    ShuttingDown,
    WrongThread,
)
from ztransport._formats import addresses
from ztransport._ztransport import Message, sole_error
from ztransport.grpc._status import Status

GRPC: Final = "grpc"

OK: Final = 0
"""The gRPC status code of a success."""

_SERVER_ERRORS: Final = {
    Status.UNKNOWN,
    Status.DEADLINE_EXCEEDED,
    Status.UNIMPLEMENTED,
    Status.INTERNAL,
    Status.UNAVAILABLE,
    Status.DATA_LOSS,
}
"""The statuses that fail a gRPC server's span. The others blame the caller."""

UNRECOGNIZED: Final = {Status.UNIMPLEMENTED, Status.PERMISSION_DENIED, Status.UNAUTHENTICATED}
"""The statuses with which a prefix handler may refuse a method name that a client has made up."""

_DEADLINE_SLACK_SECONDS: Final = 0.02
"""A client's timer starts before the server's, so its timeout arrives as a slightly early
cancellation. The metrics allow the same, in rust/grpc/src/limits.rs.
"""


class Outcome(NamedTuple):
    """How a call has ended."""

    error: BaseException | None
    """The error that fails the span."""
    status: int | None
    """The gRPC status code; `None` if it is unknown."""


@functools.lru_cache(maxsize=1_024)
def endpoint(side: str, address: str | None) -> Mapping[str, str | int]:
    """Return the attributes for the address of a ``"server"`` or ``"client"``."""
    text = address or ""
    if text.startswith("unix:"):
        text = text.removeprefix("unix:")
    elif (parsed := addresses.parse(text)) is not None:
        return {f"{side}.address": parsed.host, f"{side}.port": parsed.port}
    return {f"{side}.address": text} if text else {}


def record(span: Span, outcome: Outcome, *, is_grpc: bool) -> None:
    """Set the status of a span. A cancellation fails it, because timeouts are built on it."""
    error = outcome.error
    status = outcome.status if is_grpc else None
    if not span.is_recording() or isinstance(error, GeneratorExit):
        return
    if status is not None:
        span.set_attribute("rpc.grpc.status_code", int(status))
    if error is not None:
        span.set_attribute("error.type", Status(status).name if status else _class_name(error))
        span.record_exception(error)
        span.set_status(StatusCode.ERROR, f"{type(error).__name__}: {error}")


def _class_name(error: BaseException) -> str:
    kind = type(_unwrapped(error))
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")


def _unwrapped(error: BaseException) -> BaseException:
    return sole_error(error) if isinstance(error, Exception) else error


def hide_method(span: Span, subject: str) -> None:
    """Rename the span of an unrecognized gRPC method, so that clients cannot add span names."""
    span.update_name(GRPC)
    span.set_attributes({"rpc.method": "_OTHER", "rpc.method_original": subject})


def client_status(error: BaseException | None) -> int | None:
    """Return the status that a gRPC server has sent, or that gRPC defines for a local failure."""
    if error is None:
        return OK
    if isinstance(error, Rejected | DeadlineExceeded):
        return Status.of(error)
    if isinstance(error, Closed) or not isinstance(error, Exception):
        return Status.CANCELLED
    return Status.UNAVAILABLE if isinstance(error, ConnectionError) else None


def reply_outcome(error: BaseException | None, *, is_grpc: bool) -> Outcome:
    """Return the outcome of a handler that replies with ``error``, or successfully."""
    if error is None:
        return Outcome(None, OK)
    status = Status.of(reason := _unwrapped(error))
    is_intended = isinstance(reason, Error) and reason._is_regular()
    # Work that a shutdown or a lost connection cuts off has the status ABORTED, but has failed.
    is_cut_off = isinstance(reason, ConnectionLost | ShuttingDown)
    blames_caller = is_grpc and is_intended and not is_cut_off and status not in _SERVER_ERRORS
    return Outcome(None if blames_caller else error, status)


def handler_outcome(
    call: Message | Stream, error: BaseException | None, *, is_grpc: bool
) -> Outcome:
    """Return the outcome of a handler that has raised ``error``, or has returned."""
    failure = stream_failure(call) if isinstance(call, Stream) else None
    if not _is_interrupted(call, error, failure):
        outcome = reply_outcome(error, is_grpc=is_grpc)
        return Outcome(error, Status.UNKNOWN) if _is_nested(call, error) else outcome
    if (error or failure) is not None and _is_past_deadline(call):
        return Outcome(error or failure, Status.DEADLINE_EXCEEDED)
    if isinstance(call, Stream) and _is_ended_by_caller(call, error, failure, is_grpc=is_grpc):
        return Outcome(None, Status.CANCELLED)
    return Outcome(error, None)


def _is_nested(call: Message | Stream, error: BaseException | None) -> bool:
    """Whether a handler's error has escaped from another call than the one that it serves."""
    reason = None if error is None else _unwrapped(error)
    if not (isinstance(reason, Error) and reason._has_escaped()):
        return False
    return reason._call != ("stream", call.subject, repr(call.peer))


def _is_ended_by_caller(
    stream: Stream, error: BaseException | None, failure: Error | None, *, is_grpc: bool
) -> bool:
    """Whether a handler was interrupted because its caller has closed or reset the stream.

    `Stream.is_closed_by_peer` cannot tell: it also holds if the caller has only finished sending,
    as the gRPC client of any watch does.
    """
    if not isinstance(error, Exception):
        node = stream._server() if hasattr(stream, "_server") else None
        is_drained = node is not None and node._has_drain_timed_out
        # Over ZT/1, a caller that leaves does not cancel the handler of a complete upload.
        is_upload = not is_grpc and stream.is_peer_finished and stream._taken_count > 0
        if is_drained or is_upload:
            return False
    return isinstance(failure, HandlerFailure) or (isinstance(failure, Rejected) and not is_grpc)


def _is_interrupted(
    call: Message | Stream, error: BaseException | None, failure: Error | None
) -> bool:
    """Whether the end of the call has ended its handler, rather than the reverse."""
    if error is None:
        return call._is_broken_off
    if not isinstance(error, Exception):
        return True
    reason = sole_error(error)
    return type(reason) is type(failure) and str(reason) == str(failure)


def _is_past_deadline(call: Message | Stream) -> bool:
    deadline = call.deadline
    try:
        return deadline is not None and deadline <= running().now() + _DEADLINE_SLACK_SECONDS
    except NotSupported:  # A handler's thread has no event loop.
        return False


def stream_failure(stream: Stream) -> Error | None:
    """Return the error with which the peer or the connection has ended a stream."""
    try:
        if stream._is_broken_off:
            stream._check_open()
    except (Closed, WrongThread):
        pass
    except Error as error:
        return error.with_traceback(None)
    return None
