"""Adapts the functions that a program registers as handlers to what the extension calls."""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias, TypeVar

from ztransport._base.buffers import is_buffer
from ztransport._base.types import Buffer, Payload
from ztransport._core.stream import Stream
from ztransport._errors import ConfigurationError, calls_handlers
from ztransport._ztransport import Message

Handler: TypeAlias = Callable[[Message], Buffer | Awaitable[Buffer | None] | None]
"""A function that takes a `Message` and returns the reply, or an ``async def`` one."""
AnyHandler: TypeAlias = Callable[[Message], Payload | Awaitable[Payload | None] | None]
"""A `Handler`, or one that returns an array which type checkers do not know as a buffer."""
StreamHandler: TypeAlias = Callable[[Stream], Payload | Awaitable[Payload | None] | None]

_Function = TypeVar("_Function")


def _check_callable(handler: _Function) -> _Function:
    if not callable(handler):
        raise ConfigurationError(
            f"a handler must be a function that takes the message, not {handler!r}"
        )
    return handler


def wrap_stream_handler(handler: StreamHandler, node: Any) -> Callable[[Stream], Awaitable[None]]:
    """Wrap a stream handler, so that bytes which it returns are the stream's last message."""
    _check_callable(handler)
    server = weakref.ref(node)

    @calls_handlers
    async def serve(stream: Stream) -> None:
        stream._outer_error = sys.exception()
        stream._server = server
        result: Any = handler(stream)
        if result is not None and (inspect.isawaitable(result) or not is_buffer(result)):
            result = await result
        if result is None or not is_buffer(result) or stream._is_finished:
            return
        if stream.peer.protocol == "grpc" or memoryview(result).nbytes:
            await stream.send(result)

    return serve


def prepare_handler(handler: AnyHandler) -> tuple[AnyHandler, bool]:
    """Return the function to call for a handler, and whether to call it in a task."""
    if _is_async(_check_callable(handler)) or not _decorates_async(handler):
        return handler, _is_async(handler)

    # A synchronous decorator is part of the call, and must run in the same task as the handler.
    @calls_handlers
    async def decorated(message: Message) -> Any:
        result = handler(message)
        return await result if inspect.isawaitable(result) else result

    return decorated, True


def _decorates_async(handler: object) -> bool:
    """Whether ``handler`` is a synchronous `functools.wraps` wrapper of an async function."""
    return inspect.isroutine(handler) and _is_async(inspect.unwrap(handler, stop=_is_async))


def _is_async(handler: object) -> bool:
    if isinstance(handler, functools.partial):
        return _is_async(handler.func)
    call = getattr(handler, "__call__", None)  # noqa: B004
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(call)
