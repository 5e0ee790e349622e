"""Runs the methods of grpcio's servicers as handlers of nodes."""

from __future__ import annotations

import functools
import inspect
import sys
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import grpc

from ztransport._core.node import Node
from ztransport._core.stream import Stream
from ztransport._errors import ConfigurationError, LimitExceeded, NotSupported, Rejected
from ztransport._ztransport import sole_error
from ztransport.config import COUNT_MAX, check_range
from ztransport.grpc import Status
from ztransport.grpc._context import Context, Requests, SyncContext, SyncRequests, encoding_of
from ztransport.grpc._method import Method
from ztransport.grpc._threads import portal

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from concurrent.futures import Executor

    from ztransport._ztransport import Message
    from ztransport.grpc._context import Metadatum

_TABLE: Final = type(grpc.method_handlers_generic_handler("", {}))
"""The generic handler of generated code, whose methods are known in advance."""


class CallDetails(NamedTuple):
    """``grpc.HandlerCallDetails``."""

    method: str
    invocation_metadata: tuple[Metadatum, ...]


class ServicerFailure(Rejected):
    """A servicer raised an unexpected exception, which is this one's cause."""

    def _is_regular(self) -> bool:
        return False


class Services:
    """The servicers of a server or node: what ``add_XServicer_to_server`` takes."""

    def __init__(
        self,
        *,
        thread_pool: Executor | None,
        interceptors: Sequence[Any],
        maximum_concurrent_rpcs: int | None,
        compression: grpc.Compression | None,
        expose_errors: bool,
        request_bytes_max: int | None = None,
    ) -> None:
        if maximum_concurrent_rpcs is not None:
            check_range("maximum_concurrent_rpcs", maximum_concurrent_rpcs, 1, COUNT_MAX)
        self._pool = thread_pool
        self._intercept = _chain(interceptors, self._look_up) if interceptors else None
        self._free = maximum_concurrent_rpcs or sys.maxsize
        self._encoding = encoding_of(compression)
        self._expose_errors = expose_errors
        self._request_bytes_max = request_bytes_max
        self._methods: dict[str, Method] = {}
        self._generic: list[grpc.GenericRpcHandler] = []
        self._nodes: list[Node] = []

    def add_registered_method_handlers(
        self, service_name: str, method_handlers: Mapping[str, Any]
    ) -> None:
        """Serve these methods of a service."""
        for name, handler in method_handlers.items():
            self._add(f"/{service_name}/{name}", handler)

    def add_generic_rpc_handlers(
        self, generic_rpc_handlers: Iterable[grpc.GenericRpcHandler]
    ) -> None:
        """Serve the methods that these handlers find. The first to find a method has it."""
        for generic in generic_rpc_handlers:
            table = getattr(generic, "_method_handlers", None)
            if type(generic) is _TABLE and table is not None and not self._generic:
                for path in table.keys() - self._methods.keys():
                    self._add(path, table[path])
            elif callable(getattr(generic, "service", None)):
                self._generic.append(generic)
                for node in self._nodes:
                    self._route_others(node)
            else:
                raise ConfigurationError(f"{generic!r} is not a grpc.GenericRpcHandler")

    def _attach(self, node: Node) -> None:
        if not isinstance(node, Node):
            raise ConfigurationError("servicers are mounted on a node of ztransport.open_node")
        node._check_grpc("a servicer")
        self._nodes.append(node)
        for path in self._methods:
            self._route(node, path)

    def _add(self, path: str, handler: Any) -> None:
        self._methods[path] = Method(handler, self._request_bytes_max)
        for node in self._nodes:
            self._route(node, path)

    def _route(self, node: Node, path: str) -> None:
        method = self._methods[path]
        register = node.handle if method.is_unary else node.handle_stream
        register(path[1:], functools.partial(self._serve, method))

    def _route_others(self, node: Node) -> None:
        node.handle_stream_prefix("", functools.partial(self._serve, None))

    def _look_up(self, details: Any) -> Any:
        if (method := self._methods.get(details.method)) is not None:
            return method.handler
        found = (generic.service(details) for generic in self._generic)
        return next((handler for handler in found if handler is not None), None)

    async def _find(self, known: Method | None, context: Context) -> Method:
        details = CallDetails(f"/{context._call.subject}", context.invocation_metadata())
        handler = await self._intercept(details) if self._intercept else self._look_up(details)
        if handler is None:
            raise Rejected(Status.UNIMPLEMENTED, "Method not found!")
        if known is not None and handler is known.handler:
            return known
        return Method(handler, self._request_bytes_max)

    async def _serve(self, method: Method | None, call: Message | Stream) -> bytes | None:
        """Run one call. An async unary one without interceptors awaits nothing but its servicer."""
        if not self._free:
            raise Rejected(Status.RESOURCE_EXHAUSTED, "Concurrent RPC limit exceeded!")
        self._free -= 1
        context = Context(call, self._encoding)
        try:
            if method is None or self._intercept:
                method = await self._find(method, context)
            context._method = method
            if method.is_async_unary and not isinstance(call, Stream):
                response = await method.behavior(method.deserialize(call.payload), context)
            else:
                response = await self._run(method, context)
            if context._has_status:
                context._conclude()
            if context._encoding is not None:
                context._prepare_message()
            return None if method.response_streaming else method.serialize(response)
        except Exception as error:
            self._fail(context, sole_error(error))
            return None
        except BaseException:
            context._is_cancelled = True
            raise
        finally:
            self._free += 1
            context._is_done = True
            if context._callbacks:
                context._run_callbacks()

    def _fail(self, context: Context, error: Exception) -> None:
        """Raise what the client gets for an exception, unless it is gone."""
        if context._is_cancelled:
            return
        if context._abort is not None:
            context._conclude()
        with suppress(Rejected, NotSupported):  # Only the trailers count here, if they are valid.
            context._conclude()
        if isinstance(error, Rejected | LimitExceeded):
            raise error
        text = f"Unexpected {type(error)}: {error}" if self._expose_errors else "the handler failed"
        raise ServicerFailure(context._number() or Status.UNKNOWN, text) from error

    async def _run(self, method: Method, context: Context) -> Any:
        """Call a servicer of any kind, and return its only response if it has one."""
        if method.request_streaming:
            request = None
        elif isinstance(context._call, Stream):
            request = await _only_request(context)
        else:
            request = method.deserialize(context._call.payload)
        if method.is_async:
            return await _run_async(request, context)
        loop = portal()
        return await loop.in_thread(self._pool, _run_sync, request, SyncContext(context, loop))


# grpcio-reflection chooses its async servicer by this.
grpc.aio.Server.register(Services)


async def _only_request(context: Context) -> Any:
    async for request in Requests(context):
        return request
    raise Rejected(Status.INTERNAL, "a unary call needs exactly one message")


async def _run_async(request: Any, context: Context) -> Any:
    method = context._method
    result = method.behavior(Requests(context) if method.request_streaming else request, context)
    if not inspect.isasyncgen(result):
        return await result
    async with aclosing(result):
        async for response in result:
            await context.write(response)
    return None


def _run_sync(request: Any, context: SyncContext) -> Any:
    method = context._context._method
    requests = SyncRequests(context) if method.request_streaming else request
    result = method.behavior(requests, context)
    if not method.response_streaming:
        return result
    try:
        for response in result:
            context._run(context._context.write, response)
    finally:
        if inspect.isgenerator(result):
            result.close()
    return None


def _chain(interceptors: Sequence[Any], look_up: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return an async function that finds a call's handler through the interceptors."""
    rest = list(interceptors)
    for interceptor in rest:
        if not callable(getattr(interceptor, "intercept_service", None)):
            raise ConfigurationError(f"{interceptor!r} is not a grpc.aio.ServerInterceptor")
    while rest and _is_sync(rest[-1]):
        look_up = functools.partial(rest.pop().intercept_service, look_up)

    async def last(details: Any) -> Any:
        return look_up(details)

    find: Callable[[Any], Any] = last
    for interceptor in reversed(rest):
        if _is_sync(interceptor):
            text = f"the synchronous interceptor {interceptor!r} cannot wait for an async one"
            raise ConfigurationError(f"{text}: put it after them")
        find = functools.partial(interceptor.intercept_service, find)
    return find


def _is_sync(interceptor: Any) -> bool:
    return not (
        isinstance(interceptor, grpc.aio.ServerInterceptor)
        or inspect.iscoroutinefunction(interceptor.intercept_service)
    )
