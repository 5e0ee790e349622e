"""The life of the user's servicer in a server process: its start-up, its tasks and its end."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, NoReturn

import ztransport as zt
from ztransport_bench.host.errors import BenchError
from ztransport_bench.servers import mistakes, user_code
from ztransport_bench.servers.start_up import Watchdog

END_S = 1.0
"""How long a servicer's teardown, the code after `yield`, may run before it is cancelled."""
_PEER_IS_GONE = ("ShuttingDown", "DeadlineExceeded", "QuorumMissed")
"""The errors besides `ConnectionError` that a call to a stopped peer can raise. They are matched by
name, because `--before` may run an earlier release that lacks one.
"""

Function = Callable[..., Any]


class WrongServer(Exception):
    """The servicer was written for a node and got a gRPC server, or the reverse."""


async def host(
    setup: Function,
    server: object,
    watchdog: Watchdog,
    ready: Callable[[], Awaitable[None]],
    reply: Callable[[object], None],
) -> None:
    """Set up the server, call `ready`, and serve until SIGTERM, which ends the process.

    An error of the servicer's teardown goes to `reply`. Before SIGTERM, it raises WrongServer, or
    the error of the servicer, of one of its tasks, or of `ready`.
    """

    def on_exit_error(error: BaseException) -> None:
        # The run stops a servicer's clients before it, and its peers with it.
        if not any(map(_is_due_to_stopped_peer, mistakes.with_causes(error))):
            reply({"event": "failed", "error": user_code.described(error).rstrip()})

    try:
        await host_with(setup, (server,), watchdog, lambda _: ready(), on_exit_error)
    except Exception as error:
        failure = error
    raise _cause(failure, server)


def _is_due_to_stopped_peer(error: BaseException) -> bool:
    is_of_connection = isinstance(error, ConnectionError) or type(error).__name__ in _PEER_IS_GONE
    return isinstance(error, zt.Error) and is_of_connection


async def host_with(
    setup: Function,
    arguments: tuple[object, ...],
    watchdog: Watchdog,
    ready: Callable[[Any], Awaitable[None]],
    on_exit_error: Callable[[BaseException], None],
) -> NoReturn:
    """Like `host`, for a function of any arguments. `ready` gets what that returns or yields.

    `on_exit_error` gets each error after SIGTERM, except the cancellation that ends the teardown.
    """
    loop = _Asyncio() if asyncio._get_running_loop() else _Trio()
    failure = None
    is_terminated = False
    try:
        async with contextlib.AsyncExitStack() as stack:
            await loop.open_scope(stack)
            with watchdog:
                value = await _enter(stack, setup, arguments, watchdog)
            stack.callback(loop.cancel_soon)
            await_sigterm = loop.on_sigterm()
            try:
                await ready(value)
            except Exception as error:  # It is not the servicer's, which must not swallow it.
                failure = error
            else:
                await await_sigterm()
                is_terminated = True
                # Handlers now fail because their callers are gone, which must not end the run.
                logging.getLogger("ztransport").handlers.clear()
    except BaseException as error:  # `pytest.fail` and `sys.exit` raise no `Exception`.
        if is_terminated:
            for leaf in flatten(error):
                if not (loop.is_cancellation(leaf) or _is_clean_exit(leaf)):
                    on_exit_error(leaf)
        elif isinstance(error, Exception):
            failure = failure or error
        else:
            raise
    if is_terminated:
        os._exit(0)  # A normal exit would wait for the servicer's threads.
    raise failure or RuntimeError("it cancelled itself while it served")


def _is_clean_exit(error: BaseException) -> bool:
    return isinstance(error, SystemExit) and not error.code


async def _enter(
    stack: contextlib.AsyncExitStack,
    setup: Function,
    arguments: tuple[object, ...],
    watchdog: Watchdog,
) -> object:
    """Run a servicer's start-up in any of its forms, and leave its teardown on the stack."""
    if inspect.isasyncgenfunction(setup):
        setup = contextlib.asynccontextmanager(setup)
    elif inspect.isgeneratorfunction(setup):
        setup = contextlib.contextmanager(setup)
    result = setup(*arguments)
    if inspect.isawaitable(result):
        watchdog.awaited = result
        return await result
    if isinstance(result, contextlib.AbstractAsyncContextManager):
        entering = stack.enter_async_context(result)
        watchdog.awaited = getattr(result, "gen", entering)
        return await entering
    if isinstance(result, contextlib.AbstractContextManager):
        return stack.enter_context(result)
    return result


def flatten(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, or all that are in its exception groups."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from flatten(inner)
    else:
        yield error


def _cause(error: Exception, server: object) -> Exception:
    """Take an error out of its exception groups, and explain it if the server was misused."""
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    node = server._node if isinstance(server, Routes) else server  # noqa: SLF001
    if not (isinstance(error, AttributeError) and error.obj is node):
        return error
    if error.name in ("payload", "metadata", "subject"):
        return BenchError(mistakes.IS_HANDLER)
    if mistakes.is_registration(error) and node is server:
        return WrongServer(f"{error}: give --pattern grpc for gRPC, or another pattern for a node")
    return error


class _Asyncio:
    """What `host` needs of asyncio: a scope that it can cancel, and a wait for SIGTERM."""

    async def open_scope(self, stack: contextlib.AsyncExitStack) -> None:
        self._timeout = await stack.enter_async_context(asyncio.timeout(None))

    def cancel_soon(self) -> None:
        self._timeout.reschedule(asyncio.get_running_loop().time() + END_S)

    def is_cancellation(self, error: BaseException) -> bool:
        is_our_timeout = isinstance(error, TimeoutError) and self._timeout.expired()
        return is_our_timeout or isinstance(error, asyncio.CancelledError)

    def on_sigterm(self) -> Callable[[], Awaitable[object]]:
        event = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, event.set)
        return event.wait


class _Trio:
    """The counterpart of `_Asyncio` for Trio."""

    def __init__(self) -> None:
        import trio  # A gRPC server starts faster without it.

        self._scope = trio.CancelScope()
        self._event = trio.Event()
        self._token = trio.lowlevel.current_trio_token()
        self._now = trio.current_time
        self._cancelled = trio.Cancelled

    async def open_scope(self, stack: contextlib.AsyncExitStack) -> None:
        stack.enter_context(self._scope)

    def cancel_soon(self) -> None:
        self._scope.deadline = self._now() + END_S

    def is_cancellation(self, error: BaseException) -> bool:
        return isinstance(error, self._cancelled)

    def on_sigterm(self) -> Callable[[], Awaitable[object]]:
        signal.signal(signal.SIGTERM, lambda *_: self._token.run_sync_soon(self._event.set))
        return self._event.wait


class Routes:
    """Stands in for a node and keeps a servicer's handlers, for the broker to call on a publish."""

    def __init__(self, node: object) -> None:
        self._node = node
        self._subjects: dict[str, Function] = {}
        self._prefixes: dict[str, Function] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def handle(self, subject: str, handler: Function | None = None) -> Function:
        """Keep a handler, with the arguments of `Node.handle`."""
        if handler is None:
            return partial(self.handle, subject)
        self._subjects[subject] = handler
        return handler

    def handle_prefix(self, prefix: str, handler: Function | None = None) -> Function:
        """Keep a handler, with the arguments of `Node.handle_prefix`."""
        if handler is None:
            return partial(self.handle_prefix, prefix)
        self._prefixes[prefix] = handler
        return handler

    def handle_stream(self, subject: str, handler: Function | None = None) -> NoReturn:  # noqa: ARG002
        """Raise BenchError: a servicer with streams may deliver by them, which is not measured."""
        raise BenchError(mistakes.HAS_OWN_STREAM.format(subject))

    def handle_stream_prefix(self, prefix: str, handler: Function | None = None) -> NoReturn:
        """Raise BenchError, like `handle_stream`."""
        self.handle_stream(f"{prefix}*", handler)

    def handler_of(self, subject: str) -> Function | None:
        """Return the handler that a node would call."""
        if subject in self._subjects:
            return self._subjects[subject]
        matching = [prefix for prefix in self._prefixes if subject.startswith(prefix)]
        return self._prefixes[max(matching, key=len)] if matching else None
