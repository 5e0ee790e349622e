"""The threads that run the handlers of the blocking API."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import logging
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar
from weakref import WeakSet

from ztransport._backends.threads import result_in, start_thread
from ztransport._ztransport import CallQueue, InThread, Notifier

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from ztransport._core.node import Node
    from ztransport._core.stream import Stream
    from ztransport._ztransport import Message
    from ztransport.sync._concurrency import Concurrency, Queue

LONG_WAIT_SECONDS: Final = 1.0
"""A handler that waits longer for a thread, or for its turn, is logged."""

_logger = logging.getLogger("ztransport")

Result = TypeVar("Result")

_Job: TypeAlias = "tuple[Callable[[], Any], asyncio.Future[Future[Any]]]"
"""A call for a thread, and the future that receives its outcome."""


class _TurnLog:
    """Logs once for each handler that its messages wait for their turn, which may be intended."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._logged: WeakSet[Callable[[Message], Any]] = WeakSet()

    def note(self, handler: Callable[[Message], Any], subject: str) -> None:
        if handler not in self._logged:
            self._logged.add(handler)
            self._node._log.turn_awaited(self._node.node_id, subject)


class CallThreads:
    """At most ``count_max`` daemon threads that take calls straight from the engine.

    An idle thread reads the sockets itself, so a call usually runs in the thread that received it.
    """

    def __init__(self, node: Node, count_max: int, on_long_wait: Callable[[], None]) -> None:
        self._shortage, self._contention = Notifier(node.engine), Notifier(node.engine)
        self.queue = CallQueue(node, self._shortage, self._contention)
        self.count_max = count_max
        self._context = contextvars.copy_context()
        self._spare = count_max
        self._on_long_wait = on_long_wait
        self._tasks = [
            asyncio.create_task(self._supervise()),
            asyncio.create_task(self._watch_turns(_TurnLog(node))),
        ]

    def wrap(self, function: Callable[[Message], Any], *, is_ordered: bool) -> InThread:
        """Return a handler for the node that has ``function`` called in a thread."""
        return InThread(self.queue, function, is_ordered)

    def end_turn(self, message: Message) -> None:
        """Let the next message of this one's sender and subject start."""
        self.queue.end_turn(message)

    def close(self) -> None:
        """Refuse the waiting calls, and end the threads once their calls have ended."""
        for task in self._tasks:
            task.cancel()
        self.queue.close()

    async def _watch_turns(self, log: _TurnLog) -> None:
        """Log the messages that wait long for their turn although a thread is free."""
        while True:
            if not self.queue.turn_waits():
                await self._contention.wait()
            await asyncio.sleep(LONG_WAIT_SECONDS)
            if self._spare or self.queue.idle_count:
                self._log_long_waits(log)

    def _log_long_waits(self, log: _TurnLog) -> None:
        for handler, subject, waited in self.queue.turn_waits():
            if waited >= LONG_WAIT_SECONDS:
                log.note(handler, subject)

    async def _supervise(self) -> None:
        """Start a thread for each call that finds no idle one; at the limit, log long waits."""
        while True:
            count, waited = self.queue.backlog()
            if self._start(count):
                await self._shortage.wait()
            elif waited < LONG_WAIT_SECONDS:
                await asyncio.sleep(LONG_WAIT_SECONDS - waited)
            else:
                self._on_long_wait()
                await asyncio.sleep(LONG_WAIT_SECONDS)

    def _start(self, count: int) -> bool:
        """Start ``count`` threads, and return whether that was possible."""
        for _ in range(count):
            if self._spare == 0:
                return False
            try:
                start_thread(self._work, "ztransport-handler")
            except RuntimeError:
                _logger.exception("a handler thread could not be started")
                return False
            self._spare -= 1
        return True

    def _work(self) -> None:
        while self._serve(self.queue.next()):
            pass

    def _serve(self, call: tuple[Callable[[Message], Any], Message] | None) -> bool:
        if call is None:
            return False
        self._context.copy().run(self._call, *call)
        return True

    def _call(self, handler: Callable[[Message], Any], message: Message) -> None:
        """Run a handler. Its failure is logged in this thread, with its context variables."""
        try:
            result = handler(message)
        except BaseException as error:
            self.queue.fail(message, _contained(error))
        else:
            self.queue.finish(message, result)


def _contained(error: BaseException) -> Exception:
    """Convert `SystemExit` and the like to an ordinary error, or they would end the shared loop."""
    if isinstance(error, Exception):
        return error
    return RuntimeError(
        f"{type(error).__name__} in a handler ends neither its thread nor the program"
    )


class Threads:
    """A pool of at most ``count_max`` daemon threads for blocking calls.

    Unlike an executor's threads, they do not keep the interpreter from exiting.
    """

    def __init__(
        self, node: Node, count_max: int, on_long_wait: Callable[[], None], concurrency: Concurrency
    ) -> None:
        self._node = node
        self._concurrency = concurrency
        self._on_long_wait = on_long_wait
        self._loop = asyncio.get_running_loop()
        self._free = asyncio.Semaphore(count_max)
        self._calls: Queue[_Job | None] = concurrency.new_queue()
        self._count = self._idle = 0
        self._waiting: set[Message | Stream] = set()
        self._has_task: dict[asyncio.Future[Any], bool] = {}
        """For each running call, whether its task still waits for it."""
        self.count_max = count_max
        self._turn_ends: dict[Message, asyncio.Event] = {}
        self._last_in_turn: dict[int, Message] = {}
        """For each `Message._turn`, the message that has arrived last, until its handler ends."""
        self._turn_log = _TurnLog(node)
        node._on_stop_handlers(self._refuse_waiting)

    def wrap(self, function: Callable[[Any], Any], *, is_ordered: bool) -> Callable[[Any], Any]:
        """Return a handler for the node that has ``function`` called in a thread."""
        return functools.partial(self._run_in_turn if is_ordered else self.run, function)

    def end_turn(self, message: Message) -> None:
        """Let the next message of this one's sender and subject start."""
        if (ended := self._turn_ends.get(message)) is not None:
            ended.set()

    async def _run_in_turn(self, function: Callable[[Message], Result], message: Message) -> Result:
        """Like `run`, after the handler of the sender's previous one-way message on the subject."""
        if (turn := message._turn) is None:
            return await self.run(function, message)
        previous_end = self._turn_ends.get(self._last_in_turn.get(turn, message))
        self._last_in_turn[turn], self._turn_ends[message] = message, asyncio.Event()
        try:
            if previous_end is not None:
                with self._waiting_call(message, self._note_long_turn, function, message.subject):
                    await previous_end.wait()
            return await self.run(function, message)
        finally:
            self._turn_ends.pop(message).set()
            if self._last_in_turn.get(turn) is message:
                del self._last_in_turn[turn]

    def _note_long_turn(self, function: Callable[[Message], Any], subject: str) -> None:
        if not self._free.locked():
            self._turn_log.note(function, subject)

    async def run(self, function: Callable[[Any], Result], call: Message | Stream) -> Result:
        """Call a function in a thread, in a copy of the caller's context.

        If cancelled before a thread is free, the function is not called; after that, it keeps
        running, and a drain waits for it.
        """
        await self._acquire(call)
        ended: asyncio.Future[Future[Result]] = self._loop.create_future()
        if self._idle == 0:
            self._begin()
        self._idle -= 1
        context = contextvars.copy_context()
        called = functools.partial(context.run, function, call)
        self._calls.put((called, ended))
        self._has_task[ended] = True
        try:
            return result_in(context, await ended)
        finally:
            if ended in self._has_task:
                self._has_task[ended] = False
                self._node._count_handlers(1)
            # Break a cycle: the exception's traceback holds this frame, and the future holds the
            # exception.
            del ended

    def close(self) -> None:
        """End the threads once their calls have ended."""
        for _ in range(self._count):
            self._calls.put(None)

    def _refuse_waiting(self) -> None:
        for call in self._waiting:
            self._node._refuse(call)

    async def _acquire(self, call: Message | Stream) -> None:
        if not self._free.locked():
            await self._free.acquire()
            return
        with self._waiting_call(call, self._on_long_wait):
            await self._free.acquire()

    @contextmanager
    def _waiting_call(
        self, call: Message | Stream, on_long_wait: Callable[..., None], *arguments: object
    ) -> Iterator[None]:
        timer = self._loop.call_later(LONG_WAIT_SECONDS, on_long_wait, *arguments)
        self._waiting.add(call)
        try:
            yield
        finally:
            self._waiting.remove(call)
            timer.cancel()

    def _begin(self) -> None:
        try:
            self._concurrency.start_worker(self._work, "ztransport-handler")
        except RuntimeError:
            self._free.release()
            raise
        self._count += 1
        self._idle += 1

    def _work(self) -> None:
        while True:
            # Not the loop's condition: a signal handler may run after that, and lose the job.
            if (job := self._calls.get()) is None:
                return
            try:
                self._call(*job)
            except BaseException:  # Under gevent, a signal handler may raise anywhere in a worker.
                self._report(job[1], None, RuntimeError("a signal interrupted the handler"))
                raise
            # Release the call's arguments now, instead of keeping them until the next call.
            del job

    def _call(self, called: Callable[[], Any], ended: asyncio.Future[Future[Any]]) -> None:
        try:
            self._report(ended, called(), None)
        except BaseException as error:
            if self._concurrency.is_from_signal(error):
                raise
            self._report(ended, None, _contained(error))
        # Break a cycle: an exception's traceback holds this frame.
        del ended

    def _report(
        self, ended: asyncio.Future[Future[Any]], result: object, error: Exception | None
    ) -> None:
        # If the loop was closed meanwhile, no task waits for the outcome.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._settle, ended, result, error)

    def _settle(
        self, ended: asyncio.Future[Future[Any]], result: object, error: Exception | None
    ) -> None:
        if ended not in self._has_task:  # A signal has interrupted the first report, too late.
            return
        self._idle += 1
        self._free.release()
        if not self._has_task.pop(ended):
            self._node._count_handlers(-1)
        if not ended.done():
            ended.set_result(outcome := Future[Any]())
            if error is None:
                outcome.set_result(result)
            else:
                outcome.set_exception(error)
