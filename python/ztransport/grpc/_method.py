"""Inspects a ``grpc.RpcMethodHandler`` once, so that each call need not."""

from __future__ import annotations

import functools
import inspect
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final

from ztransport._errors import calls_handlers, error_reply

if TYPE_CHECKING:
    from collections.abc import Callable

RESOURCE_EXHAUSTED: Final = 8


class Method:
    """A servicer's method with its serializers, its streaming kind and how it must be run."""

    __slots__ = (
        "behavior",
        "deserialize",
        "handler",
        "is_async",
        "is_non_blocking",
        "is_unary",
        "pool",
        "request_streaming",
        "response_streaming",
        "serialize",
    )

    def __init__(self, handler: Any, request_bytes_max: int | None) -> None:
        self.handler = handler
        self.request_streaming: bool = handler.request_streaming
        self.response_streaming: bool = handler.response_streaming
        kinds = (
            "stream" if is_streaming else "unary"
            for is_streaming in (self.request_streaming, self.response_streaming)
        )
        self.behavior: Callable[..., Any] = getattr(handler, "_".join(kinds))
        self.is_async = _is_async(self.behavior)
        self.is_unary = not (self.request_streaming or self.response_streaming)
        # Honour grpcio's two experimental attributes of a method. Its health servicer sets them, so
        # that open Watch calls hold no thread.
        self.is_non_blocking = self.response_streaming and bool(
            getattr(self.behavior, "experimental_non_blocking", False)
        )
        pool = getattr(self.behavior, "experimental_thread_pool", None)
        self.pool = pool if isinstance(pool, ThreadPoolExecutor) else None
        default = _encoded if self.is_async else _unchanged
        self.serialize: Callable[[Any], bytes] = handler.response_serializer or default
        self.deserialize: Callable[[bytes], Any] = handler.request_deserializer or bytes
        if request_bytes_max is not None:
            self.deserialize = functools.partial(_bounded, request_bytes_max, self.deserialize)


def _unchanged(response: bytes | None) -> bytes:
    return b"" if response is None else response


def _encoded(response: bytes | str | None) -> bytes:
    """Without a serializer, grpc.aio sends text as UTF-8, whereas ``grpc.server`` refuses it."""
    return response.encode() if isinstance(response, str) else _unchanged(response)


@calls_handlers
def _bounded(limit: int, deserialize: Callable[[bytes], Any], payload: bytes) -> Any:
    if len(payload) > limit:
        text = f"a message of {len(payload)} bytes exceeds grpc.max_receive_message_length"
        raise error_reply(RESOURCE_EXHAUSTED, f"{text}, which is {limit}")
    return deserialize(payload)


def _is_async(behavior: Any) -> bool:
    return any(
        inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
        for function in (behavior, type(behavior).__call__)
    )
