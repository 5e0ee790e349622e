"""``grpc.ServicerContext`` and the request iterator, for a servicer in a thread.

No method waits for the event loop, except for flow control or for the client's next messages.
"""

from __future__ import annotations

import functools
from collections import deque
from typing import TYPE_CHECKING, Any, NoReturn

import grpc

from ztransport._core.stream import Stream
from ztransport._errors import Error, calls_handlers
from ztransport.grpc._context import INTERNAL, UNPARSABLE, BaseContext, ServicerFailure
from ztransport.grpc._outbox import End, Outbox

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Self

    from ztransport._ztransport import Message
    from ztransport.grpc._context import Shared
    from ztransport.grpc._metadata import Pairs
    from ztransport.grpc._method import Method
    from ztransport.grpc._threads import Job


class CallEnded(grpc.RpcError):
    """Raised in a servicer that uses a call after it was cancelled or aborted."""


class SyncContext(BaseContext):
    """The context of a synchronous servicer on an asyncio server or a node."""

    _is_active = True
    _thread: int | None = None
    """The id of the thread that runs the servicer; `None` before and afterwards."""
    _is_iterating = False
    """Whether the servicer has returned its iterator of responses."""
    _callback_runner: Callable[[Job], object] | None = None
    """Submits the call's callbacks to a thread; `None` runs them in the event loop."""

    def __init__(self, call: Message | Stream, method: Method, shared: Shared) -> None:
        super().__init__(call, method, shared)
        self._outbox = Outbox(call, shared.portal, streams=not method.is_unary)

    def is_active(self) -> bool:
        """Whether the call is still in progress."""
        return self._is_active

    def add_callback(self, callback: Callable[[], object]) -> bool:
        """Call ``callback()`` after the call has ended; `False` if it has already."""
        return self._add_callback(callback)

    def cancel(self) -> None:
        """End the call with ``CANCELLED`` now."""
        if self._is_active:
            self._code, self._details = grpc.StatusCode.CANCELLED, "CANCELLED"
            self._abort, self._is_cancelled = CallEnded("the call was cancelled"), True
            self._end(None, self._status())
            if self._method.response_streaming:
                self._shared.portal.soon(self._send_cancellation)

    def send_initial_metadata(self, initial_metadata: Pairs) -> None:
        """Send the response headers now."""
        if not self._is_active:
            raise CallEnded("the call has ended")
        if self._has_sent_headers:
            raise grpc.aio.UsageError("the initial metadata was sent already")
        self._send_headers(initial_metadata)

    def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: Pairs = ()
    ) -> NoReturn:
        """Send this status after the responses so far, from any thread, and raise."""
        error = self._set_abort(code, details, trailing_metadata)
        self._end(None, self._status())
        raise error

    def abort_with_status(self, status: grpc.Status) -> NoReturn:
        """End the call with a status such as ``grpc_status.rpc_status.to_status`` returns."""
        self.abort(status.code, status.details, status.trailing_metadata)

    def _in_order(self, function: Callable[[Any], object], argument: Any) -> None:
        self._outbox.put(functools.partial(function, argument))

    @calls_handlers
    def _serialize(self, response: Any) -> bytes:
        payload = self._method.serialize(response)
        if self._encoding is not None or self._skips_compression or not self._has_sent_headers:
            self._prepare_message()
        # Copy a mutable buffer: the servicer may reuse it while the message is queued. An oversized
        # one will be refused unread.
        if type(payload) is bytes or memoryview(payload).nbytes > self._shared.response_bytes_max:
            return payload
        return bytes(memoryview(payload))

    def _write(self, response: Any) -> None:
        if self._is_active:
            write = self._outbox.write if isinstance(self._call, Stream) else self._keep_reply
            write(self._serialize(response))

    def _end(self, response: bytes | None, status: Error | None) -> None:
        """From any thread: end the call. If it has ended already, a failure is only logged."""
        if self._is_active:
            self._is_active = False
            self._outbox.put(End(response, status))
        elif isinstance(status, ServicerFailure) and not isinstance(
            status._servicer_error, CallEnded
        ):
            portal = self._shared.portal
            portal.soon(functools.partial(portal.log.failed, self._call.subject, status))

    def _send_cancellation(self) -> None:
        """In the loop: send a cancellation ahead of responses that lack flow-control credit."""
        try:
            is_stalled = not self._is_done and self._outbox.flush() is None
        except Error:  # The call's task gets the same error and handles it.
            return
        if is_stalled:
            self._send_status()

    def _lose_client(self) -> None:
        self._is_cancelled = self._is_cancelled or self._is_active
        self._end(None, None)

    def _close(self) -> None:
        """In the loop, when the call has ended: wake its threads and schedule its callbacks."""
        self._is_done, self._is_active = True, False
        self._outbox.close()
        if self._callbacks:
            self._schedule_callbacks()

    def _run_callbacks(self) -> None:
        if self._callback_runner is None:
            super()._run_callbacks()
        else:
            self._callback_runner(super()._run_callbacks)


grpc.ServicerContext.register(SyncContext)


class SyncRequests:
    """The request iterator of a synchronous servicer, fed in batches by a task in the loop.

    The task fetches the next batch only when the last is used up. Fetching acknowledges the
    previous batch, so flow control covers the requests that the servicer has not read.
    """

    def __init__(self, context: SyncContext, stream: Stream) -> None:
        self._context, self._stream, self._outbox = context, stream, context._outbox
        self._payloads: deque[bytes] = deque()
        self._has_task = self._wants_more = self._has_ended = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        context = self._context
        while context._is_active:
            try:
                payload = self._payloads.popleft()
            except IndexError:
                self._wait()
            else:
                return self._parse(payload)
        if context._is_cancelled or context._abort is not None or context._unparsable:
            raise CallEnded("the call was cancelled")
        raise StopIteration

    next = __next__

    def _parse(self, payload: bytes) -> Any:
        try:
            return self._context._parse(payload)
        except Error as error:
            self._context._end(None, error)
        except Exception as error:
            self._context._end(None, ServicerFailure(INTERNAL, UNPARSABLE, error))
        raise CallEnded("a request is invalid")

    def _wait(self) -> None:
        with self._outbox.changed:
            if self._payloads or not self._context._is_active:
                return
            if self._has_ended:
                raise StopIteration from None
            if not self._wants_more:
                self._wants_more = True
                self._context._shared.portal.soon(self._resume_task)
            self._outbox.changed.wait()

    def _resume_task(self) -> None:
        if self._has_task:
            self._outbox.notifier.notify()
        elif not self._outbox.is_closed:
            self._has_task = True
            self._context._shared.portal.start_task(self._fetch)

    async def _fetch(self) -> None:
        batches = self._stream.batches()
        while not (self._has_ended or self._outbox.is_closed):
            if not self._wants_more:
                await self._outbox.notifier.wait()
                continue
            try:
                batch = await anext(batches, None)
            except Error:
                self._context._lose_client()
                return
            with self._outbox.changed:
                self._payloads.extend(batch or ())
                self._wants_more, self._has_ended = False, batch is None
                self._outbox.changed.notify_all()
