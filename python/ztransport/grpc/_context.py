"""The ``context`` argument of servicers: the state of a call, and its ``grpc.aio`` interface."""

from __future__ import annotations

import contextvars
import functools
import logging
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import grpc

from ztransport._backends.base import running
from ztransport._core.stream import Stream
from ztransport._errors import (
    ConfigurationError,
    Error,
    LimitExceeded,
    Rejected,
    calls_handlers,
    error_reply,
)
from ztransport._ztransport import sole_error
from ztransport.grpc import _peer
from ztransport.grpc._metadata import encoded, pairs, received

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Self, TypeGuard

    from ztransport._ztransport import Message
    from ztransport.grpc._metadata import Metadatum, Pairs
    from ztransport.grpc._method import Method
    from ztransport.grpc._threads import Job, Portal

EOF: Final[Any] = grpc.aio.EOF
CODES: Final[Mapping[Any, int]] = {
    name: code.value[0] for code in grpc.StatusCode for name in (code, code.value[0])
}
UNKNOWN: Final = CODES[grpc.StatusCode.UNKNOWN]
INTERNAL: Final = CODES[grpc.StatusCode.INTERNAL]
ENCODINGS: Final = {
    grpc.Compression.NoCompression: None,
    grpc.Compression.Deflate: "deflate",
    grpc.Compression.Gzip: "gzip",
}
UNPARSABLE: Final = "Exception deserializing request!"
ONE_REPLY: Final = "a unary method needs exactly one response"
WITHHELD: Final = "the handler failed"

_logger = logging.getLogger("ztransport")


class Shared(NamedTuple):
    """What all calls of one server share: its settings, and threads' access to the event loop."""

    portal: Portal
    encoding: str | None
    expose_errors: bool
    response_bytes_max: int = 0
    """The largest response that any of the server's nodes sends."""


class ServicerFailure(Rejected):
    """The status for a servicer's unexpected exception. The node logs the original exception."""

    def __init__(self, code: int, text: str, original: BaseException) -> None:
        super().__init__(code, text)
        self._servicer_error = original
        self.passed_on()

    def _is_regular(self) -> bool:
        return False


class BaseContext:
    """The call state of both async and synchronous servicers. Any thread may use its methods.

    Defaults are class attributes, so that a call that changes none does not pay to set them.
    """

    _metadata: tuple[Metadatum, ...] | None = None
    _deadline: float | None = None
    """The client's deadline on the monotonic clock, which any thread can read."""
    _code: Any = None
    _details: Any = ""
    _trailers: Any = ()
    _has_status = False
    """Whether the servicer has set a status code, details or trailers."""
    _abort: Exception | None = None
    """The exception of `abort` or `cancel`. Once it is set, the status cannot change."""
    _unparsable: Exception | None = None
    _reply: bytes | None = None
    """The response of a streaming handler that an interceptor has chosen for a unary method."""
    _has_sent_headers = False
    _skips_compression = False
    _is_done = False
    _is_cancelled = False

    def __init__(self, call: Message | Stream, method: Method, shared: Shared) -> None:
        self._call, self._method, self._shared = call, method, shared
        self._encoding = shared.encoding
        self._callbacks: list[Job] = []
        if (deadline := call.deadline) is not None:
            self._deadline = deadline - shared.portal.clock() + time.monotonic()

    def invocation_metadata(self) -> tuple[Metadatum, ...]:
        """Return the client's metadata; values are bytes where the key ends in ``-bin``."""
        if self._metadata is None:
            self._metadata = received(self._call)
        return self._metadata

    def set_trailing_metadata(self, trailing_metadata: Pairs) -> None:
        """Set the metadata that is sent with the status."""
        if self._abort is None:
            self._trailers, self._has_status = pairs(trailing_metadata), True

    def set_code(self, code: grpc.StatusCode) -> None:
        """Set the status code."""
        if self._abort is None:
            self._code, self._has_status = code, True

    def set_details(self, details: str) -> None:
        """Set the status message."""
        if self._abort is None:
            self._details, self._has_status = details, True

    def trailing_metadata(self) -> Any:
        """Return the trailing metadata that was set."""
        return self._trailers

    def code(self) -> Any:
        """Return the status code that was set, or `None`."""
        return self._code

    def details(self) -> Any:
        """Return the status message that was set."""
        return self._details

    def set_compression(self, compression: grpc.Compression) -> None:
        """Compress the responses, if the client accepts the algorithm."""
        if self._has_sent_headers:
            raise RuntimeError("set the compression before the initial metadata is sent")
        self._encoding = encoding_of(compression)

    def disable_next_message_compression(self) -> None:
        """Send the next response uncompressed."""
        self._skips_compression = True

    def peer(self) -> str:
        """Return the client's address, as in ``ipv4:127.0.0.1:40112``."""
        return _peer.address_of(self._call.peer)

    def peer_identities(self) -> list[bytes] | None:
        """Return the names in the client's verified certificate, or `None`."""
        client = _peer.client_of(self._call.peer)
        return None if client.identity_key is None else [*client.properties[client.identity_key]]

    def peer_identity_key(self) -> str | None:
        """Return the key under which `auth_context` has the `peer_identities`, or `None`."""
        return _peer.client_of(self._call.peer).identity_key

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return the properties of the connection and of the client's verified certificate."""
        properties = _peer.client_of(self._call.peer).properties
        return {key: [*values] for key, values in properties.items()}

    def time_remaining(self) -> float | None:
        """Return the seconds until the client's deadline, or `None` if it has none."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    @calls_handlers
    def _parse(self, payload: bytes) -> Any:
        try:
            return self._method.deserialize(payload)
        except Exception as error:
            self._unparsable = error
            raise

    def _in_order(self, function: Callable[[Any], object], argument: Any) -> None:
        """Run ``function(argument)`` after the responses written so far have been sent."""
        function(argument)

    def _send_headers(self, metadata: Pairs) -> None:
        headers = encoded(metadata)
        if self._encoding is not None:
            self._in_order(self._call.set_compression, self._encoding)
        self._in_order(self._call.send_headers, headers)
        self._has_sent_headers = True

    def _prepare_message(self) -> None:
        self._has_sent_headers = True
        if self._encoding is not None:
            self._in_order(self._call.set_compression, self._encoding)
            if self._skips_compression:
                self._in_order(self._call.set_compression, None)
        self._skips_compression = False

    def _keep_reply(self, payload: bytes) -> None:
        if self._reply is not None:
            raise error_reply(INTERNAL, ONE_REPLY)
        self._reply = payload

    def _set_abort(self, code: grpc.StatusCode, details: str, trailers: Pairs | None) -> Exception:
        if self._abort is not None:
            raise grpc.aio.UsageError("the call was aborted already")
        self.set_code(code if CODES.get(code) else grpc.StatusCode.UNKNOWN)
        self._details = details or self._details
        self._trailers = pairs(trailers) or self._trailers
        self._abort = grpc.aio.AbortError("Locally aborted.")
        return self._abort

    def _number(self) -> int:
        return 0 if self._code is None else CODES.get(self._code, UNKNOWN)

    def _text(self) -> str:
        details = self._details or ""
        return details.decode(errors="replace") if isinstance(details, bytes) else str(details)

    def _status(self) -> Error | None:
        """Return the status that the servicer has set, unless it is OK."""
        return error_reply(code, self._text()) if (code := self._number()) else None

    def _status_after(self, error: BaseException) -> Error | None:
        """Return the status for a call whose servicer has raised ``error``."""
        error = sole_error(error) if isinstance(error, Exception) else error
        if self._abort is not None:
            return self._status()
        if is_status(error):
            return error
        if error is self._unparsable:
            return ServicerFailure(INTERNAL, UNPARSABLE, error)
        return self._failure(error)

    def _failure(self, error: BaseException) -> Error | None:
        return unexpected(error, self._shared, self._number(), self._text())

    def _conclude(self, response: bytes | None, status: Error | None) -> bytes | None:
        """In the loop: set the trailers, then raise the status or return any unsent response."""
        try:
            if self._trailers:
                self._call.set_trailers(encoded(self._trailers))
        except Exception as error:
            if not isinstance(status, ServicerFailure):
                status = unexpected(error, self._shared)
        if status is not None:
            try:
                raise status
            finally:
                del status  # breaks the reference cycle through the error's traceback
        call = self._call
        if not isinstance(call, Stream):
            if self._method.response_streaming and (response := self._reply) is None:
                raise error_reply(INTERNAL, ONE_REPLY)
            return response
        if response is None or call.peer.protocol != "grpc":
            return response
        # Send the response here. Returning it would send it too, but perhaps only after the call's
        # done callbacks have run.
        return None if call.send_many_nowait([response]) else response

    def _send_status(self) -> None:
        """In the loop: end the call with its status while the servicer is still running."""
        if self._is_done or (status := self._status()) is None:
            return
        self._call.set_trailers(encoded(self._trailers))
        if isinstance(self._call, Stream):
            self._call.reset(status)
        else:
            self._call.defer().fault(status)

    def _add_callback(self, callback: Job) -> bool:
        if is_open := not self._is_done:
            self._callbacks.append(callback)
        if is_open and self._is_done:  # Another thread has just ended the call.
            self._schedule_callbacks()
        return is_open

    def _schedule_callbacks(self) -> None:
        run = contextvars.copy_context().run
        self._shared.portal.soon(functools.partial(run, self._after_response))

    def _after_response(self) -> None:
        self._call.peer._engine.flush_due()
        self._run_callbacks()

    def _run_callbacks(self) -> None:
        while True:
            try:
                callback = self._callbacks.pop(0)
            except IndexError:
                return
            try:
                callback()
            except Exception:
                _logger.exception("a callback of %r failed", self._call.subject)


class Context(BaseContext):
    """The implementation of ``grpc.aio.ServicerContext`` for async servicers."""

    _unread: bytes | None = None
    """The request of a unary method, until its streaming handler reads it."""

    async def read(self) -> Any:
        """Return the next request, or ``grpc.aio.EOF``."""
        if self._is_cancelled and self._shared.portal.current_worker() is None:
            return EOF
        self._check_active()
        if not isinstance(self._call, Stream):
            unread, self._unread = self._unread, None
            return EOF if unread is None else self._parse(unread)
        try:
            payload = await self._call.__anext__()
        except StopAsyncIteration:
            return EOF
        except Error:
            await self._handle_stream_error()
            # Other tasks get EOF. The servicer's own task gets the error, so that it cannot mistake
            # a cancelled upload for a complete one.
            if self._shared.portal.current_worker() is None:
                return EOF
            raise
        return self._parse(payload)

    @calls_handlers
    async def write(self, message: Any) -> None:
        """Send a response, waiting for the client's flow-control credit."""
        self._check_active()
        if not (isinstance(self._call, Stream) or self._method.response_streaming):
            raise grpc.aio.UsageError("a unary method must return its response")
        payload = self._method.serialize(message)
        self._prepare_message()
        if not isinstance(self._call, Stream):
            self._keep_reply(payload)
            return
        try:
            await self._call.send(payload)
        except LimitExceeded:
            raise
        except Error:
            await self._handle_stream_error()
            raise

    async def send_initial_metadata(self, initial_metadata: Pairs) -> None:
        """Send the response headers now."""
        self._check_active()
        if self._has_sent_headers:
            raise grpc.aio.UsageError("the initial metadata was sent already")
        self._send_headers(initial_metadata)

    async def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: Pairs = ()
    ) -> NoReturn:
        """Send this status now, from any task or thread, and raise ``AbortError``."""
        error = self._set_abort(code, details, trailing_metadata)
        if self._shared.portal.is_inside():
            self._send_status()
        else:
            self._shared.portal.soon(self._send_status)
        raise error

    async def abort_with_status(self, status: grpc.Status) -> NoReturn:
        """End the call with a status such as ``grpc_status.rpc_status.to_status`` returns."""
        await self.abort(status.code, status.details, status.trailing_metadata)

    def add_done_callback(self, callback: Callable[[Context], object]) -> None:
        """Call ``callback(context)`` in the event loop after the call has ended in any way."""
        if not self._add_callback(functools.partial(callback, self)):
            callback(self)

    def cancelled(self) -> bool:
        """Whether the call was ended by its client, its deadline or the server's shutdown."""
        is_open = not self._is_done and self._abort is None
        return self._is_cancelled or (is_open and self._call._is_broken_off)

    def done(self) -> bool:
        """Whether the call has ended."""
        return self._is_done or self._abort is not None or self.cancelled()

    def _check_active(self) -> None:
        if self._abort is not None:
            raise self._abort
        if self._is_done:
            raise grpc.aio.UsageError("the call has ended")

    async def _handle_stream_error(self) -> None:
        """After a stream error, raise the servicer's own abort, or let a cancellation be raised.

        Yielding to the event loop delivers a pending cancellation. Servicers written for
        ``grpc.aio`` expect one of those two, not a transport error.
        """
        if self._abort is not None:
            raise self._abort from None
        self._is_cancelled = self._is_cancelled or not self._is_done
        await running().sleep(0)


grpc.aio.ServicerContext.register(Context)


class Requests:
    """The request iterator of an async servicer."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if (request := await self._context.read()) is EOF:
            raise StopAsyncIteration
        return request


def encoding_of(compression: grpc.Compression | None) -> str | None:
    """Return the value of ``grpc-encoding``. Raises `ConfigurationError`."""
    if compression is not None and compression not in ENCODINGS:
        raise ConfigurationError(f"compression must be a grpc.Compression, not {compression!r}")
    return None if compression is None else ENCODINGS[compression]


def is_status(error: BaseException) -> TypeGuard[Error]:
    """Whether a servicer's exception decides the status, instead of being `unexpected`."""
    if isinstance(error, Rejected):
        return not error._has_escaped()
    # Any `LimitExceeded` counts as a status here. If it comes from a nested call, the node hides it
    # from the client later.
    return isinstance(error, LimitExceeded) or (isinstance(error, Error) and error._is_passed_on)


def unexpected(
    error: BaseException, shared: Shared, code: int = 0, details: str = ""
) -> ServicerFailure:
    """Return the status for an exception, with any code and details that the servicer has set."""
    if shared.expose_errors:
        details = f"Unexpected {type(error)}: {text_of(error)}"  # This is grpc.aio's wording.
    return ServicerFailure(code or UNKNOWN, details or WITHHELD, error)


def text_of(error: BaseException) -> str:
    """Return the text of an exception, even if its ``__str__`` fails."""
    try:
        return str(error)
    except Exception:
        return "<unprintable>"
