"""One call of a synchronous servicer: a thread runs it, and a task sends what it produces."""

from __future__ import annotations

import functools
import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, cast

from ztransport._backends.threads import adopt
from ztransport._errors import Error, calls_handlers
from ztransport.grpc._context import ServicerFailure
from ztransport.grpc._sync_context import SyncRequests

if TYPE_CHECKING:
    import contextvars

    from ztransport._core.stream import Stream
    from ztransport.grpc._shutdown import Unstarted
    from ztransport.grpc._sync_context import SyncContext
    from ztransport.grpc._threads import Job


def run(context: SyncContext, payload: bytes | None, unstarted: Unstarted, release: Job) -> None:
    """In a thread: run the servicer, unless its call has ended while it was queued.

    ``release`` frees the call's slot of ``maximum_concurrent_rpcs`` before its status is sent.
    """
    context._thread, response, has_ended = threading.get_ident(), None, False
    try:
        if unstarted.claim(context._call) and context._is_active:
            response, has_ended = _call(context, payload), not context._method.is_non_blocking
        status = context._status() if context._has_status else None
    except BaseException as error:
        status, has_ended = context._status_after(error), True
    context._thread = None
    context._shared.portal.soon(release)
    if has_ended:
        context._end(response, status)
    del status  # breaks the reference cycle through the error's traceback


@calls_handlers
def _call(context: SyncContext, payload: bytes | None) -> bytes | None:
    method = context._method
    request: Any
    if payload is None:
        request = SyncRequests(context, cast("Stream", context._call))
    elif method.request_streaming:
        request = iter([context._parse(payload)])
    else:
        request = context._parse(payload)
    if method.is_non_blocking:
        method.behavior(request, context, functools.partial(_send_response, context))
        return None
    result = method.behavior(request, context)
    if not method.response_streaming:
        return None if context._number() else context._serialize(result)
    context._is_iterating = True
    try:
        if isinstance(result, Iterable) or not hasattr(result, "__next__"):
            result = iter(result)
        while (response := next(result, None)) is not None:
            context._write(response)
            if not context._is_active:
                break
    finally:
        # Release the iterator instead of closing it, because several calls may share a generator.
        # If this was the last reference, its cleanup runs now, in this thread.
        del result
    return None


def _send_response(context: SyncContext, response: Any) -> None:
    """The send callback of an ``experimental_non_blocking`` method. `None` ends the call."""
    try:
        if response is None:
            context._end(None, context._status())
        else:
            context._write(response)
    except Exception as error:
        context._end(None, context._status_after(error))


async def respond(context: SyncContext, variables: contextvars.Context) -> bytes | None:
    """In the call's task: send the thread's output, then return a response or raise a status."""
    try:
        try:
            response, status = await context._outbox.send_all()
        except Exception as error:
            response, status = None, _status_after_sending(context, error)
        if isinstance(status, ServicerFailure):
            adopt(variables)
        return context._conclude(response, status)
    except BaseException as error:
        context._is_cancelled = context._is_cancelled or not isinstance(error, Exception)
        raise
    finally:
        status = None  # breaks the reference cycle through the error's traceback
        context._close()


def _status_after_sending(context: SyncContext, error: Exception) -> Error | None:
    if isinstance(error, Error) and context._call._is_broken_off:
        context._is_cancelled = True
        return None
    return context._status_after(error)
