"""The backend for asyncio and uvloop: one reader, one callback and a pool of handler tasks."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import socket
import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakKeyDictionary

from ztransport._backends import resolver as _names
from ztransport._backends.reuse import NO_REUSE, AsyncioWatch, tried
from ztransport._backends.safe_mode import is_safe_mode
from ztransport._errors import ConfigurationError
from ztransport._log import INTERVAL_SECONDS, Log
from ztransport._ztransport import Engine, Host, Waiter
from ztransport.config import SPINS

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine, Iterator
    from contextvars import Context
    from typing import Self

    from ztransport._ztransport import Seed, Worker
    from ztransport.config import IdleStrategy

Loaded = TypeVar("Loaded")

sleep = asyncio.sleep


def is_real_time() -> bool:
    """Return `False` if a test has replaced the clock of the standard library's loop."""
    loop = asyncio.get_running_loop()
    clock = getattr(loop.time, "__func__", None)
    return not isinstance(loop, asyncio.BaseEventLoop) or clock is asyncio.BaseEventLoop.time


async def run_copies(task: Callable[[], Coroutine[Any, Any, None]], count: int) -> None:
    """Run ``count`` copies of a task side by side until all have ended."""
    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            group.create_task(task())


def now() -> float:
    """Return the loop's time in seconds."""
    return asyncio.get_running_loop().time()


async def wait_bounded(waiter: Waiter, seconds: float, *, shield: bool) -> bool:
    """Wait for at most ``seconds``; return whether the waiter was resumed."""
    if not shield:
        try:
            async with asyncio.timeout(seconds):
                await waiter
        except TimeoutError:
            return False
        return True
    assert waiter.future is not None
    cancelled = await outlast([waiter.future], seconds)
    if not (is_over := waiter.future.done()):
        waiter.cancel()
    if cancelled is not None:
        raise cancelled
    return is_over


async def _pause(engine: Engine) -> None:
    await asyncio.sleep(0)
    engine.renew_slice()


async def raise_if_cancelled() -> None:
    """Do nothing: asyncio cancels a task also when its wait has just ended."""


def deferring_cancellation() -> contextlib.AbstractContextManager[None]:
    """Defer nothing: asyncio raises a cancellation only once, so it must not be dropped."""
    return contextlib.nullcontext()


async def look_up(host: str, port: int) -> list[Any]:
    """Return the addresses of a name."""
    return await _getaddrinfo(host, port, type=socket.SOCK_STREAM)


async def _getaddrinfo(host: str, port: int, **hints: int) -> list[Any]:
    try:
        return await asyncio.get_running_loop().getaddrinfo(host, port, **hints)
    except RuntimeError:
        # Executors refuse work once the main thread has ended, although other threads go on.
        look_up = functools.partial(socket.getaddrinfo, host, port, **hints)
        return await Loader("ztransport-resolver").run(look_up)


async def outlast(
    futures: Collection[asyncio.Future[Any]], seconds: float = math.inf
) -> asyncio.CancelledError | None:
    """Wait until all have ended, for at most ``seconds``, however often this task is cancelled.

    Returns the last cancellation, for the caller to raise when it has done its part.
    """
    loop, cancelled = asyncio.get_running_loop(), None
    end = loop.time() + seconds
    while not all(future.done() for future in futures) and (left := end - loop.time()) > 0:
        try:
            await asyncio.wait(futures, timeout=None if left == math.inf else left)
        except asyncio.CancelledError as error:
            cancelled = error
    return cancelled


class Loader:
    """Runs blocking calls in a thread, one at a time. A hung call does not block exit."""

    def __init__(self, name: str = "ztransport-tls") -> None:
        self._name = name
        self._loop = asyncio.get_running_loop()
        self._free = asyncio.Semaphore()

    async def run(self, load: Callable[[], Loaded]) -> Loaded:
        """Return what ``load`` returns. Cancelled, it goes on, and the next call waits for it."""
        await self._free.acquire()
        ended: asyncio.Future[Future[Loaded]] = self._loop.create_future()
        # A daemon, which a pool's threads are not: the interpreter waits for those.
        threading.Thread(
            target=self._load, args=(load, ended), name=self._name, daemon=True
        ).start()
        return (await ended).result()

    def _load(self, load: Callable[[], Loaded], ended: asyncio.Future[Future[Loaded]]) -> None:
        outcome: Future[Loaded] = Future()
        try:
            outcome.set_result(load())
        except BaseException as error:
            outcome.set_exception(error)
        # The loop may have been closed meanwhile: then nobody waits.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._settle, ended, outcome)

    def _settle(self, ended: asyncio.Future[Future[Loaded]], outcome: Future[Loaded]) -> None:
        self._free.release()
        if not ended.done():
            ended.set_result(outcome)


class Background:
    """Tasks, one timer and one socket, until it is closed.

    What a task or a callback raises is handed to ``failed``.
    """

    def __init__(self, failed: Callable[[Exception], None]) -> None:
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._due: Callable[[], None] = lambda: None
        self._source: socket.socket | None = None

    async def open(
        self, due: Callable[[], None], source: socket.socket, readable: Callable[[], None]
    ) -> None:
        """Call ``due`` when the timer ends, and ``readable`` when the socket can be read."""
        self._due, self._source = due, source
        self._loop.add_reader(source.fileno(), self._call, readable)

    async def close(self) -> None:
        """Cancel the tasks and wait for their end, whatever is cancelled around."""
        if self._source is None:
            return
        self._loop.remove_reader(self._source.fileno())
        self.arm(None)
        for task in self._tasks:
            task.cancel()
        if (cancelled := await outlast(set(self._tasks))) is not None:
            raise cancelled

    def start(self, function: Callable[..., Coroutine[Any, Any, None]], *arguments: Any) -> None:
        """Start a task."""
        task = self._loop.create_task(self._guard(function, *arguments))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def arm(self, seconds: float | None) -> None:
        """Let the timer end in so many seconds; none stops it."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        if seconds is not None:
            self._timer = self._loop.call_later(seconds, self._call, self._due)

    @staticmethod
    async def resolve(host: str, port: int, family: int) -> list[Any]:
        """Look up a name's addresses of one family. Raises what the resolver raises."""
        found = await _getaddrinfo(host, port, family=family, type=socket.SOCK_DGRAM)
        return [entry[4] for entry in found]

    async def _guard(
        self, function: Callable[..., Coroutine[Any, Any, None]], *arguments: Any
    ) -> None:
        try:
            await function(*arguments)
        except Exception as error:
            self._failed(error)

    def _call(self, function: Callable[[], None]) -> None:
        try:
            function()
        except Exception as error:
            self._failed(error)


class Loop:
    """The engine of one asyncio loop and the tasks it has started, shared by all its nodes."""

    def __init__(self, idle: IdleStrategy) -> None:
        self._is_safe_mode = is_safe_mode()
        self._loop = asyncio.get_running_loop()
        self.log = Log(functools.partial(self._loop.call_later, INTERVAL_SECONDS))
        host = Host.asyncio(
            create_future=self._loop.create_future,
            wake_flusher=self._flush_soon,
            pause=_pause,
            clock=self._loop.time,
            spawn=self._spawn,
            resolve=self._resolve_soon,
            log=self.log,
            soon=self._loop.call_soon_threadsafe,
        )
        self.idle = idle
        self.is_broken = False
        self.engine = Engine(host, SPINS[idle], getattr(self._loop, "ztransport_lock", None))
        self.users = 0
        self._is_turn_scheduled = False
        self._tasks: dict[asyncio.Task[None], Worker | None] = {}
        self._loop.add_reader(self.engine.fileno(), self._turn)

    # No generator: asyncio ends all that were left open at once, and a node's needs this one.
    async def __aenter__(self) -> Self:
        """Begin to serve one more node."""
        self.users += 1
        return self

    async def __aexit__(self, *_: object) -> None:
        """End with the last node."""
        self.users -= 1
        if self.users == 0:
            del _loops[self._loop]
            # Not waited for by a task that it cancels: a handler may have opened the last node.
            await asyncio.shield(self.stop())

    async def stop(self) -> None:
        """End the tasks and drop what the engine holds of Python."""
        self._loop.remove_reader(self.engine.fileno())
        for task in self._tasks:
            task.cancel()
        await outlast(set(self._tasks))
        self.log.tell_rest()
        self.engine.flush()
        self.engine.clear()
        # Its hooks are methods of this loop: the circle would keep its descriptors open.
        del self.engine

    @contextlib.contextmanager
    def block(self, task: Callable[[], Coroutine[Any, Any, None]] | None) -> Iterator[None]:
        """Guard the block of a node, and run a task for as long as it lasts."""
        beside = None if task is None else self._start(task())
        try:
            yield
        finally:
            if beside is not None:
                beside.cancel()

    def begin(self, task: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task that ends with the last node."""
        self._start(task())

    def _turn(self) -> None:
        # One turn in each pass of the loop, so that the tasks of one run before the next.
        if self.users == 0 or self._is_turn_scheduled:
            return
        if self.engine.turn():
            self._is_turn_scheduled = True
            self._loop.call_soon(self._scheduled_turn)
        elif self.idle != "sleep" and self.engine.may_spin():
            self._loop.call_soon(self._spin)

    def _scheduled_turn(self) -> None:
        self._is_turn_scheduled = False
        self._turn()

    def _spin(self) -> None:
        """Callers that the turn has resumed have run now: look for what comes back."""
        # Where the loop tells what else is ready, it is not kept waiting.
        if self.users == 0 or getattr(self._loop, "_ready", None):
            return
        self.engine.flush()
        if self.engine.spin():
            self._turn()

    def _flush_soon(self) -> None:
        self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        if self.users:
            self.engine.flush()

    def current_worker(self) -> Worker | None:
        """Return the worker of the running task, if that belongs to the pool."""
        return self._tasks.get(_current_task())

    def _resolve_soon(self, seed: Seed, host: str, port: int) -> None:
        self._start(_names.answer(seed, functools.partial(look_up, host, port)))

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._keep(self._loop.create_task(coroutine), None)

    def _spawn(self, worker: Worker, context: Context | None) -> None:
        coroutine = self._work(worker)
        if context is None:
            task = self._loop.create_task(coroutine)
        else:
            try:
                task = self._loop.create_task(coroutine, context=context)
            except TypeError:
                # A task factory from before Python 3.11 takes no context, and copies the current.
                task = context.run(self._loop.create_task, coroutine)
        self._keep(task, worker)

    def _keep(self, task: asyncio.Task[None], worker: Worker | None) -> asyncio.Task[None]:
        self._tasks[task] = worker
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[None]) -> None:
        # A task that is cancelled before its first step never runs its `finally`.
        if (worker := self._tasks.pop(task, None)) is not None:
            worker.end()

    async def _work(self, worker: Worker) -> None:
        """One task of the pool. A cancelled request cancels it, and another takes its place."""
        task = _current_task()
        # From here on `finally` does its work, without a callback in the loop's next pass.
        task.remove_done_callback(self._forget)
        try:
            job = worker.start(task.cancel)
            watch = NO_REUSE if self._is_safe_mode else tried(AsyncioWatch(task))
            watch.begin()
            while job is not None:
                try:
                    result = await job[0](job[1])
                except asyncio.CancelledError as error:
                    if task.cancelling():
                        raise
                    # Not of this task, but of something that the handler has waited for.
                    worker.fail(error)
                except Exception as error:
                    worker.fail(error)
                else:
                    worker.finish(result)
                following = worker.next() if watch.is_untouched() else None
                if isinstance(following, Waiter):
                    job = result = None
                    await following
                    following = worker.woken() if watch.is_untouched() else None
                job = following
        finally:
            self._tasks.pop(task, None)
            worker.end()
            # A cancelled task holds its exception, which holds this frame and so the message.
            del task
            watch = NO_REUSE


def _current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task


_loops: WeakKeyDictionary[asyncio.AbstractEventLoop, Loop] = WeakKeyDictionary()


def serving(idle: IdleStrategy | None, default: IdleStrategy = "adaptive") -> Loop:
    """The engine's side of the running loop, kept as long as one node needs it."""
    running = asyncio.get_running_loop()
    loop = _loops.get(running)
    if loop is None:
        loop = _loops[running] = Loop(idle or default)
    if idle not in {None, loop.idle}:
        raise ConfigurationError(f"the nodes of one loop share the idle strategy {loop.idle!r}")
    return loop
