"""The background asyncio loop and the thread pools of the blocking API."""

from __future__ import annotations

import asyncio
import atexit
import contextvars
import functools
import logging
import os
import queue
import threading
import time
from concurrent.futures import Future
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, cast

from ztransport._errors import (
    Closed,
    ConfigurationError,
    DeadlineExceeded,
    UsedAfterFork,
    WrongThread,
)
from ztransport.config import check_seconds
from ztransport.sync._log_thread import LogThread

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator
    from typing import TypeAlias

    Ended: TypeAlias = queue.SimpleQueue[asyncio.Task[Any]]
    """Where a thread waits for the end of its call."""

STOP_TIMEOUT_SECONDS: Final = 1.0
"""How long the end of the interpreter waits for a loop that a callback blocks."""

LONG_WAIT_SECONDS: Final = 1.0
"""A handler that waits longer for a thread is logged."""

_logger = logging.getLogger("ztransport")

Result = TypeVar("Result")
Parameters = ParamSpec("Parameters")


class _Limit(threading.local):
    """This thread's deadline, on the monotonic clock."""

    ends_at: float | None = None


_limit = _Limit()


@contextmanager
def timeout(seconds: float) -> Iterator[None]:
    """Make blocking calls in the block raise `DeadlineExceeded` once ``seconds`` have passed.

    It applies to this thread's calls. An inner block cannot extend an outer one::

        with zt.timeout(5.0):
            message = next(subscription)
    """
    if check_seconds("a timeout", seconds) < 0:
        raise ConfigurationError(f"a timeout is a number of seconds from 0, not {seconds!r}")
    outer, ends_at = _limit.ends_at, time.monotonic() + seconds
    _limit.ends_at = ends_at if outer is None else min(outer, ends_at)
    try:
        yield
    finally:
        _limit.ends_at = outer


@contextmanager
def own_timeout(seconds: float | None) -> Iterator[float | None]:
    """Give ``seconds``, or less if the block around ends earlier, to a call that ends by itself.

    The block does not cancel that call, so its error names the subject and the peer.
    """
    ends_at, _limit.ends_at = _limit.ends_at, None
    try:
        if ends_at is not None:
            left = max(0.0, ends_at - time.monotonic())
            seconds = left if seconds is None else min(seconds, left)
        yield seconds
    finally:
        _limit.ends_at = ends_at


class BackgroundLoop:
    """An asyncio loop in a daemon thread, which any other thread may call.

    It runs until the interpreter ends. What was entered in ``open_things`` is closed first.
    """

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._running: dict[Ended, asyncio.Task[Any]] = {}
        self._is_forked = False
        self.open_things: set[AsyncExitStack] = set()
        self._thread = threading.Thread(target=self._serve, name="ztransport", daemon=True)
        self.log = LogThread(self._thread)
        self._thread.start()

    def run(
        self,
        function: Callable[Parameters, Awaitable[Result]],
        *arguments: Parameters.args,
        **named: Parameters.kwargs,
    ) -> Result:
        """Run a coroutine function in the loop and return or raise its outcome.

        An exception that interrupts the wait, such as `KeyboardInterrupt`, cancels it.
        """
        self._check_caller()
        ended: Ended = queue.SimpleQueue()
        started = functools.partial(function, *arguments, **named)
        self._loop.call_soon_threadsafe(self._start, ended, started, _limit.ends_at)
        try:
            task = ended.get()
        except BaseException:
            self._loop.call_soon_threadsafe(self._cancel, ended)
            raise
        try:
            return cast("Result", task.result())
        except asyncio.CancelledError:
            text = "the enclosing `timeout` block has expired"
            raise DeadlineExceeded(text) from None
        finally:
            # An error holds this frame, and the task holds the error.
            del task

    def call(
        self,
        function: Callable[Parameters, Result],
        *arguments: Parameters.args,
        **named: Parameters.kwargs,
    ) -> Result:
        """Call a plain function in the loop's thread and return or raise its outcome."""

        async def called() -> Result:
            return function(*arguments, **named)

        return self.run(called)

    def do(
        self,
        function: Callable[Parameters, object],
        *arguments: Parameters.args,
        **named: Parameters.kwargs,
    ) -> None:
        """Like `run` or `call`, for a function without a result.

        The garbage collector may run a finalizer in the loop's thread, which cannot wait. There
        the function is queued, and its failure is logged.
        """
        if threading.current_thread() is not self._thread:
            self.run(_do, functools.partial(function, *arguments, **named))
            return
        called = functools.partial(function, *map(_copy, arguments), **_copy(named))
        started = functools.partial(_do_or_log, called)
        self._loop.call_soon_threadsafe(self._start, queue.SimpleQueue(), started, _limit.ends_at)

    def soon(self, function: Callable[[], None]) -> None:
        """Have the loop call a function, and do not wait for that."""
        self._check_caller()
        self._loop.call_soon_threadsafe(function)

    def forked(self) -> None:
        """Refuse every later call: this is the child of a fork, and the thread is not here."""
        self._is_forked = True

    def stop(self) -> None:
        """Close what is open and end the thread."""
        try:
            self.run(self._close_all)
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(STOP_TIMEOUT_SECONDS)
            self.log.flush()

    def _serve(self) -> None:
        try:
            self._loop.run_forever()
        finally:
            self._loop.close()

    def _start(
        self, ended: Ended, started: Callable[[], Awaitable[Any]], ends_at: float | None
    ) -> None:
        task = self._running[ended] = self._loop.create_task(_await(started))
        task.add_done_callback(functools.partial(self._end, ended))
        if ends_at is not None:
            timer = self._loop.call_at(ends_at, task.cancel)
            task.add_done_callback(lambda _: timer.cancel())

    def _end(self, ended: Ended, task: asyncio.Task[Any]) -> None:
        del self._running[ended]
        ended.put(task)

    def _cancel(self, ended: Ended) -> None:
        if (task := self._running.get(ended)) is not None:
            task.cancel()

    async def _close_all(self) -> None:
        await asyncio.gather(*(stack.aclose() for stack in self.open_things))

    def _check_caller(self) -> None:
        if self._is_forked:
            text = (
                "this was opened before os.fork() and works only in the parent: open a node in the "
                "child, for example in gunicorn's post_fork or Celery's worker_process_init"
            )
            raise UsedAfterFork(text)
        if self._loop.is_closed():
            raise Closed("the interpreter is exiting, and all nodes are closed")
        if threading.current_thread() is self._thread:
            text = (
                "a call in the loop's own thread would wait for itself: a finalizer can send and "
                "close, but must leave calls with a result to another thread"
            )
            raise WrongThread(text)


async def _await(started: Callable[[], Awaitable[Result]]) -> Result:
    return await started()


async def _do(called: Callable[[], Any]) -> None:
    if (awaitable := called()) is not None:
        await awaitable


async def _do_or_log(called: Callable[[], Any]) -> None:
    try:
        await _do(called)
    except (Exception, asyncio.CancelledError):
        _logger.exception("a call from a finalizer failed")


def _copy(argument: Any) -> Any:
    """Copy what the caller may change once its call has returned."""
    if isinstance(argument, list):
        return [_copy(item) for item in argument]
    if isinstance(argument, dict):
        return {key: _copy(value) for key, value in argument.items()}
    return bytes(argument) if isinstance(argument, bytearray | memoryview) else argument


class Threads:
    """A pool of at most ``count_max`` daemon threads for blocking calls.

    Unlike an executor's threads, they do not keep the interpreter from exiting.
    """

    def __init__(self, count_max: int, on_long_wait: Callable[[], None]) -> None:
        self._on_long_wait = on_long_wait
        self._loop = asyncio.get_running_loop()
        self._free = asyncio.Semaphore(count_max)
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._count = self._idle = 0

    async def run(self, function: Callable[[Any], Result], argument: object) -> Result:
        """Call a function in a thread, in the caller's context.

        Cancelled before a thread was free it is not called; cancelled later it goes on.
        """
        await self._acquire()
        ended: asyncio.Future[Future[Result]] = self._loop.create_future()
        if self._idle == 0:
            self._begin()
        self._idle -= 1
        called = functools.partial(contextvars.copy_context().run, function, argument)
        self._calls.put(functools.partial(self._call, called, ended))
        try:
            return (await ended).result()
        finally:
            # An error holds this frame, and the future holds the error.
            del ended

    def close(self) -> None:
        """End the threads once their calls have ended."""
        for _ in range(self._count):
            self._calls.put(None)

    async def _acquire(self) -> None:
        if not self._free.locked():
            await self._free.acquire()
            return
        timer = self._loop.call_later(LONG_WAIT_SECONDS, self._on_long_wait)
        try:
            await self._free.acquire()
        finally:
            timer.cancel()

    def _begin(self) -> None:
        try:
            threading.Thread(target=self._work, name="ztransport-handler", daemon=True).start()
        except RuntimeError:
            self._free.release()
            raise
        self._count += 1
        self._idle += 1

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
            # Not until the next call comes: what it holds would stay as long.
            del call

    def _call(self, called: Callable[[], Result], ended: asyncio.Future[Future[Result]]) -> None:
        outcome: Future[Result] = Future()
        try:
            outcome.set_result(called())
        except Exception as error:
            outcome.set_exception(error)
        except BaseException as error:
            # It would end the loop, where the program's other calls are.
            text = f"{type(error).__name__} ends neither a thread of handlers nor the program"
            outcome.set_exception(RuntimeError(text))
        # The loop may have been closed meanwhile: then nobody waits.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._settle, ended, outcome)
        # An error holds this frame.
        del ended, outcome

    def _settle(self, ended: asyncio.Future[Future[Result]], outcome: Future[Result]) -> None:
        self._idle += 1
        self._free.release()
        if not ended.done():
            ended.set_result(outcome)


_begins = threading.Lock()
_loops: list[BackgroundLoop] = []


def shared_loop() -> BackgroundLoop:
    """Return the one loop of this process; the first caller starts it."""
    with _begins:
        if not _loops:
            _loops.append(BackgroundLoop())
        return _loops[0]


def _begin_anew() -> None:
    while _loops:
        _loops.pop().forked()
    _begins.release()


def _stop() -> None:
    while _loops:
        _loops.pop().stop()


os.register_at_fork(
    before=_begins.acquire, after_in_parent=_begins.release, after_in_child=_begin_anew
)
atexit.register(_stop)
