"""The blocking API in a program that gevent has patched.

Python runs a signal handler in whichever greenlet of the main thread is running, between any two
instructions. asyncio does not survive an exception there: it loses callbacks, and their tasks hang.
So the background loop gets an OS thread, in which no signal handler runs.

The program's own code still runs in greenlets of the program's thread, because gevent's sockets
work only in the thread that created them. These workers pass a signal's exception on to the main
greenlet, and continue.

Handlers, logging handlers and the functions of a `TLSConfig` run in such workers. The callbacks
`where` and `allocate`, and the span processor of streams, run in the loop's thread. Each greenlet
has its own `timeout`. A node that was opened before the patches blocks all greenlets during each
call, and logs a warning.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import queue
import signal
import threading
import traceback
from collections import deque
from contextlib import suppress
from types import FrameType
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import gevent
import gevent.hub
import gevent.monkey
import gevent.socket

from ztransport._tls.settings import TLSConfig
from ztransport.sync._concurrency import Concurrency

if TYPE_CHECKING:
    import selectors
    from collections.abc import Callable, Iterable

Item = TypeVar("Item")

_LOST = object()

_start_os_thread, _os_thread_id = gevent.monkey.get_original(
    "_thread", ["start_new_thread", "get_ident"]
)


class Queue(Generic[Item]):
    """A queue from any OS thread to the greenlets of one. gevent's own do not cross threads.

    It has no lock, which a signal handler could keep from the loop while it waits for the loop.
    """

    def __init__(self) -> None:
        self._items: deque[Item] = deque()
        self._is_new = True
        self._watchers: dict[Any, bool] = {}
        """For each waiting greenlet, the watcher through which another thread wakes it."""

    def put(self, item: Item) -> None:
        """Add an item, from any thread."""
        self._items.append(item)
        with suppress(KeyError):
            self._watchers.popitem()[0].send()

    def get(self, *, timeout: float | None = None) -> Item:
        """Remove the oldest item. Raises `queue.Empty` if none arrives in time."""
        # Each blocking call has a new queue, and must let other greenlets run even if the loop has
        # already finished it.
        while self._is_new or not self._items:
            self._is_new = False
            if not self._wait(timeout):
                raise queue.Empty
        # A signal handler may raise as `popleft` returns, but not between these statements.
        item = self._items[0]
        del self._items[0]
        return item

    def qsize(self) -> int:
        """Return the number of items."""
        return len(self._items)

    def _wait(self, timeout: float | None) -> bool:
        """Let other greenlets run until an item is added; return whether that was in time."""
        loop, waiter = gevent.get_hub().loop, gevent.hub.Waiter()
        # Unlike `gevent.Timeout`, this timer cannot disturb a signal handler that waits meanwhile.
        timer, watcher, is_woken = loop.timer(timeout or 0), loop.async_(), False
        try:
            watcher.start(waiter.switch, True)
            if timeout is not None:
                timer.start(waiter.switch, False, update=True)
            self._watchers[watcher] = True
            if self._items and self._watchers.pop(watcher, False):
                watcher.send()
            is_woken = waiter.get()
        finally:
            is_unused = self._watchers.pop(watcher, is_woken)
            watcher.stop()
            timer.close()
            if is_unused:  # Otherwise `put` may be using it right now.
                watcher.close()
        return is_woken or bool(self._items)


class _Selector(gevent.monkey.get_original("selectors", "DefaultSelector")):  # type: ignore[misc]
    """Waits in the hub of the loop's thread, whose other greenlets resolve names and watch files.

    gevent's own selector belongs to the thread that creates it.
    """

    def select(self, timeout: float | None = None) -> Any:
        with suppress(TimeoutError):
            gevent.socket.wait_read(self.fileno(), timeout)
        return super().select(0)


class Greenlets(Concurrency):
    """A loop in an OS thread, with callers and workers that are greenlets."""

    is_cooperative = True

    def __init__(self, serve: Callable[[], None]) -> None:
        self._serve = serve
        self._loop_id: int | None = None
        self._ended: Queue[None] = Queue()
        self._local = threading.local()
        self._calls: Queue[Callable[[], object]] = Queue()
        """Non-blocking calls that the loop defers to the program's thread."""
        gevent.spawn(self._work, self._run_calls, "ztransport-calls")

    def selector_class(self) -> type[selectors.DefaultSelector]:
        """Return the class of the loop's selector."""
        return _Selector

    def start_loop(self) -> None:
        """Start the loop's OS thread."""
        _start_os_thread(self._run_loop, ())

    def join_loop(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the loop's thread to end."""
        with suppress(queue.Empty):
            self._ended.get(timeout=seconds)

    def is_loop(self) -> bool:
        """Whether the caller runs in the loop's OS thread."""
        return bool(_os_thread_id() == self._loop_id)

    def may_block(self) -> bool:
        """Whether the caller may wait. The hub cannot, and runs an idle program's signals."""
        return not self.is_loop() and not isinstance(gevent.getcurrent(), gevent.hub.Hub)

    def new_queue(self) -> Queue[Any]:
        """Return a queue from the loop to callers or workers."""
        return Queue()

    def start_worker(self, work: Callable[[], object], name: str) -> None:
        """Start a greenlet in the program's thread. A signal's exception restarts ``work``."""
        self._calls.put(functools.partial(gevent.spawn, self._work, work, name))

    def is_signalled_worker(self) -> bool:
        """Whether the caller is a signal handler that has interrupted a worker."""
        stack = traceback.walk_stack(inspect.currentframe())
        return hasattr(self._local, "is_worker") and _has_signal_handler(stack, is_exit=True)

    def is_from_signal(self, error: BaseException, /) -> bool:
        """Whether a signal handler has raised this. The default one for Ctrl-C has no frame."""
        frames = traceback.walk_tb(error.__traceback__)
        next(frames, None)  # A snapshot of the catching frame's variables would keep the error.
        is_exit = not isinstance(error, Exception)
        return isinstance(error, KeyboardInterrupt) or _has_signal_handler(frames, is_exit=is_exit)

    def set_event(self, event: threading.Event) -> None:
        """Set one of gevent's events in the thread that it belongs to."""
        self._calls.put(event.set)

    def adapt(self, tls: TLSConfig | None) -> TLSConfig | None:
        """Have workers call the functions that fetch certificates and passwords."""
        if not isinstance(tls, TLSConfig):
            return tls
        return tls._with_functions(lambda fetch, _: functools.partial(self._call_in_worker, fetch))

    def _call_in_worker(self, function: Callable[[], Item]) -> Item:
        outcomes: Queue[Item | BaseException] = Queue()

        def call() -> None:
            try:
                outcomes.put(function())
            except BaseException as error:
                if self.is_from_signal(error):
                    raise
                outcomes.put(error)

        self.start_worker(call, "ztransport-tls")
        if isinstance(outcome := outcomes.get(), BaseException):
            raise outcome
        return outcome

    def _run_loop(self) -> None:
        self._loop_id = _os_thread_id()
        threading.current_thread().name = "ztransport"
        try:
            self._serve()
        finally:
            self._loop_id = None  # Another thread may get the same id.
            self._ended.put(None)

    def _run_calls(self) -> None:
        while True:
            self._calls.get()()

    def _work(self, work: Callable[[], object], name: str) -> None:
        while True:
            try:
                self._local.is_worker = True
                threading.current_thread().name = name
                work()
            except BaseException as error:
                if not self.is_from_signal(error):
                    raise
                hub = gevent.get_hub()
                hub.loop.run_callback(hub.parent.throw, error)
            else:
                return


def _has_signal_handler(frames: Iterable[tuple[FrameType, int]], *, is_exit: bool) -> bool:
    """Whether Python has called one of these frames with a signal and the interrupted frame.

    An installed handler's code alone proves nothing: request handlers may share its decorator, or
    call it. Since a handler may rebind its arguments, that code counts if it has a frame or has
    discarded an argument, or if it ends the program or a node and still has the signal's number.
    """
    installed = {each: getattr(signal.getsignal(each), "__code__", None) for each in signal.Signals}
    for frame, _ in frames:
        arguments = _arguments(frame)
        for number, caller in itertools.pairwise(arguments):
            if frame.f_back and caller is frame.f_back and (number is _LOST or _is_signal(number)):
                return True
        numbers = [number for number, code in installed.items() if code is frame.f_code]
        if numbers and any(
            each is _LOST
            or type(each) is FrameType
            or (is_exit and _is_signal(each) and each in numbers)
            for each in arguments
        ):
            return True
    return False


def _is_signal(value: object) -> bool:
    """Whether this can be a signal's number, its member of `signal.Signals` or its name."""
    if type(value) is str:
        return value in signal.Signals.__members__
    return type(value) in (int, signal.Signals)


def _arguments(frame: FrameType) -> list[object]:
    """Return a frame's positional arguments, with `_LOST` for those that it has discarded."""
    names, rest, _, variables = inspect.getargvalues(frame)
    named = [variables.get(name, _LOST) for name in names[: frame.f_code.co_argcount]]
    others = variables.get(rest) if rest else ()
    return [*named, *(others if isinstance(others, tuple | list) else [_LOST])]
