"""Composes server interceptors into one function that finds the handler of a call."""

from __future__ import annotations

import functools
import inspect
from typing import TYPE_CHECKING, Any

import grpc

from ztransport._errors import ConfigurationError, calls_handlers

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import TypeAlias

    Find: TypeAlias = Callable[[Any], Any]


def chain(interceptors: Iterable[Any], look_up: Find) -> Find:
    """Chain interceptors into an async handler lookup. Synchronous ones must come last."""
    rest = list(interceptors)
    while rest and _is_sync(rest[-1]):
        look_up = functools.partial(rest.pop().intercept_service, look_up)

    @calls_handlers
    async def last(details: Any) -> Any:
        return look_up(details)

    find: Find = last
    for interceptor in reversed(rest):
        if _is_sync(interceptor):
            text = f"the synchronous interceptor {interceptor!r} cannot wait for an async one"
            raise ConfigurationError(f"{text}: put it after them")
        find = functools.partial(interceptor.intercept_service, find)
    return find


def chain_sync(interceptors: Iterable[Any], look_up: Find) -> Find:
    """Chain synchronous interceptors into a synchronous handler lookup."""
    for interceptor in reversed(list(interceptors)):
        if not _is_sync(interceptor):
            text = f"the interceptor {interceptor!r} is async"
            raise ConfigurationError(f"{text}: use a synchronous one, or ztransport.grpc.server()")
        look_up = functools.partial(interceptor.intercept_service, look_up)
    return look_up


def _is_sync(interceptor: Any) -> bool:
    if not callable(getattr(interceptor, "intercept_service", None)):
        raise ConfigurationError(f"{interceptor!r} is not a ServerInterceptor of grpc or grpc.aio")
    return not (
        isinstance(interceptor, grpc.aio.ServerInterceptor)
        or inspect.iscoroutinefunction(interceptor.intercept_service)
    )
