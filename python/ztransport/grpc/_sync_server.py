"""The stand-in for ``grpc.Server``: the asyncio server in a thread, with blocking methods.

As in grpcio, one further thread runs interceptors' ``intercept_service``, generic handlers and
callbacks. They may block or run an event loop of their own, and connections are served meanwhile.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from enum import Enum
from typing import Any, Final, NamedTuple, NoReturn, cast

import grpc

from ztransport._core.node import Node
from ztransport._core.stream import Stream
from ztransport._errors import ConfigurationError, Error, UsedAfterFork, calls_handlers, error_reply
from ztransport._tls.settings import TLSConfig
from ztransport._ztransport import Message, Notifier
from ztransport.config import check_seconds
from ztransport.grpc import _context, _interceptors
from ztransport.grpc._context import INTERNAL, UNKNOWN, ServicerFailure
from ztransport.grpc._metadata import CallDetails, Pairs, pairs, received
from ztransport.grpc._method import Method
from ztransport.grpc._options import Options
from ztransport.grpc._server import CLEANUP_SECONDS, Server
from ztransport.grpc._services import copy_variables
from ztransport.grpc._sync_context import SyncContext
from ztransport.grpc._threads import Queued, SerialThread, check_pool

NO_DEADLINE_SECONDS: Final = float(2**63)
"""The wall-clock deadline that ``grpc.server`` reports for a call without a deadline."""

SIGNAL_INTERVAL_SECONDS: Final = 0.1


class State(NamedTuple):
    """The fields of grpcio's private ``context._state`` that metrics libraries read."""

    client: str
    code: grpc.StatusCode | None
    details: bytes | None
    trailing_metadata: Any
    aborted: bool


class ServerContext(SyncContext):
    """The servicer context of `SyncServer`, with ``grpc.server``'s differences from grpc.aio."""

    _details = None
    _trailers: Any = None
    _is_aborted = False

    @property
    def _state(self) -> State:
        client = "cancelled" if self._is_cancelled else "open"
        return State(client, self._code, self.details(), self._trailers, self._is_aborted)

    def details(self) -> bytes | None:
        """Return the status message that was set, as bytes."""
        return self._details.encode() if isinstance(self._details, str) else self._details

    def set_trailing_metadata(self, trailing_metadata: Pairs) -> None:
        """Set the metadata that is sent with the status. A list is kept, and may still grow."""
        super().set_trailing_metadata(trailing_metadata)
        if self._abort is None and isinstance(trailing_metadata, list):
            self._trailers = trailing_metadata

    def time_remaining(self) -> float:
        """Return the seconds until the client's deadline, or a very large number."""
        left = super().time_remaining()
        return NO_DEADLINE_SECONDS - time.time() if left is None else left

    def set_compression(self, compression: grpc.Compression) -> None:
        """Compress the responses. It has no effect once the headers have been sent."""
        if not self._has_sent_headers:
            super().set_compression(compression)

    def send_initial_metadata(self, initial_metadata: Pairs) -> None:
        """Send the response headers now."""
        if self._has_sent_headers and self._is_active:
            raise ValueError("the initial metadata was sent already")
        super().send_initial_metadata(initial_metadata)

    def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: Pairs = ()
    ) -> NoReturn:
        """End the call with this status, and raise.

        In the servicer's own thread the status is sent once the exception has passed the
        interceptors, which may change it. From any other thread it is sent at once.
        """
        if self._abort is None:
            # grpc.server knows no code by its number, and drops the text only with OK.
            is_valid = _context.CODES.get(code) and isinstance(cast("object", code), Enum)
            self.set_code(code if is_valid else grpc.StatusCode.UNKNOWN)
            self._details, self._is_aborted = "" if code is grpc.StatusCode.OK else details, True
            self._trailers = pairs(trailing_metadata) or self._trailers
        if self._abort is None and threading.get_ident() != self._thread:
            self._abort = Exception()
            self._end(None, self._status())
        # Raise a bare `Exception`, as grpc.server does: tracing libraries recognise an abort by
        # this exact type.
        raise Exception  # noqa: TRY002

    def _serialize(self, response: Any) -> bytes:
        try:
            if response is None and self._method.handler.response_serializer is None:
                raise TypeError("the servicer has returned None")  # noqa: TRY301
            return super()._serialize(response)
        except Exception as error:
            raise self._failure_with(INTERNAL, "Failed to serialize response!", error) from None

    def _failure(self, error: BaseException) -> Error | None:
        if self._is_aborted:
            return self._status() or error_reply(UNKNOWN, self._text())
        doing = "iterating responses" if self._is_iterating else "calling application"
        text = f"Exception {doing}: {_context.text_of(error)}"
        return self._failure_with(
            UNKNOWN, text if self._shared.expose_errors else _context.WITHHELD, error
        )

    def _failure_with(self, code: int, text: str, error: BaseException) -> ServicerFailure:
        """Return a failure with this code and text, unless the servicer has set its own."""
        text = text if self._details is None else self._text()
        return ServicerFailure(self._number() or code, text, error)


class ThreadedServer(Server):
    """The asyncio server behind `SyncServer`. It runs all user code outside its event loop."""

    _idle = "sleep"  # Busy polling would take CPU time from the servicers' threads.

    def __init__(self, options: Options, *, interceptors: Sequence[Any], **others: Any) -> None:
        super().__init__(options, interceptors=(), **others)
        check_pool(self._pool)
        self._find_handler = _interceptors.chain_sync(interceptors, self._look_up)
        self._has_interceptors = bool(interceptors)
        self.serial = SerialThread("ztransport-grpc-interceptors")

    async def _serve(
        self, node: Node, method: Method | None, call: Message | Stream
    ) -> bytes | None:
        variables, metadata = copy_variables(), None
        if method is None or self._has_interceptors:
            metadata = received(call)
            details = CallDetails(f"/{call.subject}", metadata)
            found = self._find_in_thread(call, details, variables)
            method = self._method_of(await self._unstarted.wait(call, found), method)
        context = ServerContext(call, method, self._shared)
        context._metadata, context._callback_runner = metadata, self.serial.submit
        return await self._serve_sync(node, context, variables)

    async def _find_in_thread(
        self, call: Message | Stream, details: CallDetails, variables: contextvars.Context
    ) -> Any:
        notifier = Notifier(call.peer._engine)
        found: list[Any] = []

        @calls_handlers
        def find() -> None:
            try:
                is_wanted = call in self._unstarted
                found.append(variables.run(self._find_handler, details) if is_wanted else None)
            except BaseException as error:
                failure = ServicerFailure(UNKNOWN, "Error in service handler!", error)
                found.append(error if _context.is_status(error) else failure)
            self._shared.portal.soon(notifier.notify)

        queued = Queued(find)
        self.serial.submit(queued.run)
        try:
            await notifier.wait()
        finally:
            queued.job = lambda: None
        if isinstance(found[0], Error):
            raise found.pop()
        return found[0]


class SyncServer(grpc.Server):
    """A replacement for ``grpc.Server``, created by `ztransport.grpc.sync_server`.

    Any thread or signal handler may use it. In a child that is forked after `start`, it counts as
    stopped, and the parent's server is unaffected.
    """

    def __init__(self, server: ThreadedServer) -> None:
        self._server = server
        self._is_started = False
        self._loop: asyncio.AbstractEventLoop | None = None
        # Both events are set when the server has stopped; `stop` uses one and
        # `wait_for_termination` the other. A signal handler that calls `stop` may have interrupted
        # its thread while that holds the other event's lock.
        self._stopped, self._terminated = threading.Event(), threading.Event()

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The nodes of a started server, for `metrics.Collector`."""
        return self._server.nodes

    def add_generic_rpc_handlers(
        self, generic_rpc_handlers: Iterable[grpc.GenericRpcHandler]
    ) -> None:
        """Serve the methods of these generic handlers. If several have a method, the first wins."""
        self._call(self._server.add_generic_rpc_handlers, list(generic_rpc_handlers))

    def add_registered_method_handlers(
        self, service_name: str, method_handlers: Mapping[str, Any]
    ) -> None:
        """Serve these methods of a service."""
        self._call(self._server.add_registered_method_handlers, service_name, method_handlers)

    def add_insecure_port(self, address: str) -> int:
        """Listen for plaintext, and return the port. Clients wait until the server starts."""
        return self._server.add_insecure_port(address)

    def add_secure_port(self, address: str, server_credentials: TLSConfig) -> int:  # type: ignore[override]
        """Listen for TLS, and return the port."""
        return self._server.add_secure_port(address, server_credentials)

    def start(self) -> None:
        """Begin to serve, in daemon threads."""
        if self._is_started:
            raise ConfigurationError("the server was started already: make a new one")
        self._is_started = True
        started: Future[None] = Future()
        run = functools.partial(contextvars.Context().run, self._run, started)
        threading.Thread(target=run, name="ztransport-grpc-loop", daemon=True).start()
        started.result()

    def stop(self, grace: float | None) -> threading.Event:
        """Refuse new calls, give running ones ``grace`` seconds, and abort the rest.

        Return an event that is set when the server has stopped; with `None`, wait for it. It may be
        called again; the grace period that ends first applies.
        """
        seconds = 0 if grace is None else check_seconds("grace", grace)
        if self._loop is None or self._server._is_inherited():
            (not_running := threading.Event()).set()
            return not_running
        self._call(self._begin_stop, seconds, threading.get_ident())
        if grace is None:
            _wait(self._stopped, None)
        elif not self._stopped.is_set():
            # A non-daemon thread keeps the process alive until the grace period has ended.
            with suppress(RuntimeError):  # The interpreter is exiting already.
                threading.Thread(target=self._stopped.wait, daemon=False).start()
        return self._stopped

    def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait until the server has stopped. Return `True` if ``timeout`` passed first."""
        return not (self._server._is_inherited() or _wait(self._terminated, timeout))

    def _begin_stop(self, seconds: float, caller: int) -> None:
        if not self._server._terminated.is_set():
            self._server._orphans.excuse(caller)
            self._server._begin_stop(seconds)
            for node in self._server.nodes:
                node._drain()

    def _call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function in the server's event loop, or directly before the server has started.

        Once the server has stopped, the function is not called.
        """
        if self._server._is_inherited():
            raise UsedAfterFork("this server was started before os.fork(): make one in the child")
        if self._loop is None:
            function(*arguments)
            return
        outcome: Future[object] = Future()

        def call() -> None:
            try:
                outcome.set_result(function(*arguments))
            except Exception as error:
                outcome.set_exception(error)

        with suppress(RuntimeError):  # The loop has ended.
            self._loop.call_soon_threadsafe(call)
        # Do not test whether the loop is closed: under nest_asyncio it stays open after its run.
        while not (outcome.done() or self._stopped.is_set()):
            with suppress(TimeoutError):
                outcome.exception(SIGNAL_INTERVAL_SECONDS)
        if outcome.done():
            outcome.result()

    def _run(self, started: Future[None]) -> None:
        self._server.serial.start()
        try:
            asyncio.run(self._serve(started))
        except BaseException as error:
            if started.done():
                raise
            started.set_exception(error)
        finally:
            self._server.serial.close(CLEANUP_SECONDS)
            self._terminated.set()
            self._stopped.set()

    async def _serve(self, started: Future[None]) -> None:
        await self._server.start()
        self._loop = asyncio.get_running_loop()
        for node in self.nodes:  # Lets `metrics.Collector` reach this private loop.
            vars(node)["_call_soon"] = self._loop.call_soon_threadsafe
        started.set_result(None)
        await self._server.wait_for_termination()


def _wait(event: threading.Event, timeout: float | None) -> bool:
    """Wait for an event in short steps, so that signal handlers run meanwhile.

    A signal that another thread receives does not interrupt a wait.
    """
    end = time.monotonic() + (math.inf if timeout is None else timeout)
    while not event.is_set() and (left := end - time.monotonic()) > 0:
        event.wait(min(left, SIGNAL_INTERVAL_SECONDS))
    return event.is_set()
