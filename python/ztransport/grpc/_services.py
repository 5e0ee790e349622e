"""Runs the methods of grpcio's servicers as handlers of nodes."""

from __future__ import annotations

import contextvars
import functools
import inspect
import sys
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

import grpc
import sniffio

from ztransport._core.node import Node
from ztransport._core.stream import Stream
from ztransport._errors import ConfigurationError, Rejected, calls_handlers, error_reply
from ztransport._ztransport import Message, sole_error
from ztransport.config import COUNT_MAX, check_range
from ztransport.grpc import _interceptors, _sync_call
from ztransport.grpc._context import (
    Context,
    Requests,
    ServicerFailure,
    Shared,
    encoding_of,
    is_status,
    unexpected,
)
from ztransport.grpc._metadata import CallDetails, Metadatum, received
from ztransport.grpc._method import Method
from ztransport.grpc._shutdown import Orphans, Unstarted
from ztransport.grpc._status import Status
from ztransport.grpc._sync_context import SyncContext
from ztransport.grpc._threads import Dispatcher, Job, Portal, Queued, shared_pool

_TABLE: Final = type(grpc.method_handlers_generic_handler("", {}))
"""The class of the generic handlers that protoc-generated code creates. Their methods are a fixed
table, so they can be registered one by one.
"""

ONE_MESSAGE: Final = "a unary call needs exactly one message"


# The functions that mypy-protobuf generates accept only grpcio's servers.
if TYPE_CHECKING:
    from grpc.aio import Server as _Base
else:
    _Base = object


class Services(_Base):
    """The servicers of a server or node. ``add_XServicer_to_server`` registers them here."""

    _shared: Shared
    """The state that all calls share; set when the first node is attached."""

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
        self._dispatchers: dict[Executor | None, Dispatcher] = {}
        self._intercept = _interceptors.chain(interceptors, self._look_up) if interceptors else None
        self._free_slots = maximum_concurrent_rpcs or sys.maxsize
        self._encoding = encoding_of(compression)
        self._expose_errors = expose_errors
        self._request_bytes_max = request_bytes_max
        self._methods: dict[str, Method] = {}
        self._generic: list[grpc.GenericRpcHandler] = []
        self._nodes: list[Node] = []
        self._unstarted, self._orphans = Unstarted(), Orphans()

    def add_registered_method_handlers(
        self, service_name: str, method_handlers: Mapping[str, Any]
    ) -> None:
        """Serve these methods of a service."""
        for name, handler in method_handlers.items():
            self._add(f"/{service_name}/{name}", handler)

    def add_generic_rpc_handlers(
        self, generic_rpc_handlers: Iterable[grpc.GenericRpcHandler]
    ) -> None:
        """Serve the methods of these generic handlers. If several have a method, the first wins."""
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
            raise ConfigurationError("servicers must be mounted on a node of ztransport.open_node")
        node._check_grpc("a servicer")
        if not self._nodes:
            self._shared = Shared(Portal(node), self._encoding, self._expose_errors)
        self._nodes.append(node)
        limits = [node._limits for node in self._nodes]
        largest = max(each.grpc_response_bytes_max or each.message_bytes_max for each in limits)
        self._shared = self._shared._replace(response_bytes_max=largest)
        node._on_stop_handlers(self._unstarted.refuse_all)
        for path in self._methods:
            self._route(node, path)

    def _add(self, path: str, handler: Any) -> None:
        self._methods[path] = Method(handler, self._request_bytes_max)
        for node in self._nodes:
            self._route(node, path)

    def _route(self, node: Node, path: str) -> None:
        method = self._methods[path]
        register = node.handle if method.is_unary else node.handle_stream
        register(path[1:], functools.partial(self._serve, node, method))

    def _route_others(self, node: Node) -> None:
        node.handle_stream_prefix("", functools.partial(self._serve, node, None))

    @calls_handlers
    def _look_up(self, details: Any) -> Any:
        if (method := self._methods.get(details.method)) is not None:
            return method.handler
        for generic in self._generic:
            if (handler := generic.service(details)) is not None:
                return handler
        return None

    def _method_of(self, handler: Any, known: Method | None) -> Method:
        if handler is None:
            raise error_reply(Status.UNIMPLEMENTED, "Method not found!")
        if known is not None and handler is known.handler:
            return known
        return Method(handler, self._request_bytes_max)

    @calls_handlers
    async def _find(self, known: Method | None, details: CallDetails) -> Method:
        try:
            handler = await self._intercept(details) if self._intercept else self._look_up(details)
            return self._method_of(handler, known)
        except Exception as error:
            if is_status(sole_error(error)):
                raise
            raise unexpected(error, self._shared) from None

    @calls_handlers
    async def _serve(
        self, node: Node, method: Method | None, call: Message | Stream
    ) -> bytes | None:
        """Handle one call. An async unary call without interceptors awaits only its servicer."""
        metadata = None
        if method is None or self._intercept:
            metadata = received(call)
            details = CallDetails(f"/{call.subject}", metadata)
            method = await self._unstarted.wait(call, self._find(method, details))
        if not method.is_async:
            return await self._serve_sync(
                node, self._sync_context(method, call, metadata), copy_variables()
            )
        if not self._free_slots:
            raise _exhausted()
        self._free_slots -= 1
        context = Context(call, method, self._shared)
        context._metadata = metadata
        try:
            if method.is_unary and not isinstance(call, Stream):
                response = await method.behavior(context._parse(call.payload), context)
            else:
                response = await _run_async(context, self._unstarted)
            if context._encoding is not None:
                context._prepare_message()
            status = context._status() if context._has_status else None
            payload = None if status or method.response_streaming else method.serialize(response)
        except Exception as error:
            if context._is_cancelled:
                return None
            payload, status = None, context._status_after(error)
        except BaseException:
            context._is_cancelled = True
            raise
        finally:
            self._free_slots += 1
            context._is_done = True
            if context._callbacks:
                context._schedule_callbacks()
        try:
            return context._conclude(payload, status)
        finally:
            del status  # breaks the reference cycle through the error's traceback

    def _sync_context(
        self, method: Method, call: Message | Stream, metadata: tuple[Metadatum, ...] | None
    ) -> SyncContext:
        context = SyncContext(call, method, self._shared)
        context._metadata = metadata
        # Run this call's callbacks in a thread: they may block on a writer, which would stall the
        # loop.
        if method.is_non_blocking:
            context._callback_runner = self._dispatcher(method).submit
        return context

    async def _serve_sync(
        self, node: Node, context: SyncContext, variables: contextvars.Context
    ) -> bytes | None:
        """Run a synchronous servicer in a thread.

        Even if the call is cancelled, it counts towards ``maximum_concurrent_rpcs``, and holds a
        drain, until the thread is done.
        """
        call, method = context._call, context._method
        payload: bytes | None
        if not isinstance(call, Stream):
            payload = call.payload
        elif method.request_streaming:
            payload = None
        elif (payload := await self._unstarted.wait(call, anext(call, None))) is None:
            raise error_reply(Status.INTERNAL, ONE_MESSAGE)
        if not self._free_slots:
            raise _exhausted()
        arguments = context, payload, self._unstarted, functools.partial(self._release, context)
        queued = Queued(functools.partial(variables.run, _sync_call.run, *arguments))
        self._unstarted.add(call)
        try:
            self._submit(method, queued.run)
            return await _sync_call.respond(context, variables)
        finally:
            if self._unstarted.claim(call):
                release = functools.partial(self._release, None)
                queued.job = functools.partial(self._shared.portal.soon, release)
            elif (thread := context._thread) is not None:
                self._orphans.add(context, node, thread)

    def _submit(self, method: Method, job: Job) -> None:
        try:
            self._dispatcher(method).submit(job)
        except RuntimeError as error:
            raise ServicerFailure(Status.UNAVAILABLE, "no thread can run the call", error) from None
        self._free_slots -= 1

    def _release(self, context: SyncContext | None) -> None:
        self._free_slots += 1
        self._orphans.discard(context)

    def _dispatcher(self, method: Method) -> Dispatcher:
        if (known := self._dispatchers.get(method.pool)) is None:
            known = Dispatcher(method.pool or self._pool or shared_pool())
            self._dispatchers[method.pool] = known
        return known


# grpcio-reflection chooses its async servicer only for instances of `grpc.aio.Server`.
grpc.aio.Server.register(Services)  # type: ignore[type-abstract]


def _exhausted() -> Rejected:
    return error_reply(Status.RESOURCE_EXHAUSTED, "Concurrent RPC limit exceeded!")


def copy_variables() -> contextvars.Context:
    """Return the task's context variables, such as its span, for a servicer's thread."""
    variables = contextvars.copy_context()
    if sniffio.current_async_library_cvar.get() is not None:
        variables.run(sniffio.current_async_library_cvar.set, None)
    return variables


@calls_handlers
async def _run_async(context: Context, unstarted: Unstarted) -> Any:
    """Call a servicer of any kind, and return its only response if it has one."""
    method, requests = context._method, Requests(context)
    if not isinstance(context._call, Stream):
        context._unread = context._call.payload
    request: Any = requests
    if not method.request_streaming:
        request = await unstarted.wait(context._call, anext(requests, requests))
        if request is requests:
            raise error_reply(Status.INTERNAL, ONE_MESSAGE)
    result = method.behavior(request, context)
    if not inspect.isasyncgen(result):
        return await result
    async with aclosing(result):
        async for response in result:
            await context.write(response)
    return None
