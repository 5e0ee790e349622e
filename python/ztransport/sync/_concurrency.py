"""How the background loop and the program's threads start, wait for and wake each other."""

from __future__ import annotations

import queue
import selectors
import threading
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from ztransport._backends.threads import start_thread

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport._tls.settings import TLSConfig

Item = TypeVar("Item")


class Queue(Protocol[Item]):
    """The methods of `queue.SimpleQueue` that this package uses."""

    def put(self, item: Item) -> None:
        """Add an item, from any thread."""

    def get(self, *, timeout: float | None = None) -> Item:
        """Remove the oldest item. Raises `queue.Empty` if none arrives in time."""

    def qsize(self) -> int:
        """Return the number of items."""


class Concurrency:
    """The standard library's threads. `_gevent.Greenlets` is the counterpart for gevent."""

    is_cooperative = False
    """Whether the program's callers share an OS thread, and so must not block in the engine."""

    def __init__(self, serve: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=serve, name="ztransport", daemon=True)

    def selector_class(self) -> type[selectors.DefaultSelector]:
        """Return the class of the loop's selector."""
        return selectors.DefaultSelector

    def start_loop(self) -> None:
        """Start the loop's thread, which calls ``serve``."""
        self._thread.start()

    def join_loop(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the loop's thread to end."""
        self._thread.join(seconds)

    def is_loop(self) -> bool:
        """Whether the caller runs in the loop's thread."""
        return threading.current_thread() is self._thread

    def may_block(self) -> bool:
        """Whether the caller may wait for the loop or a worker."""
        return not self.is_loop()

    def new_queue(self) -> Queue[Any]:
        """Return a queue from the loop to callers or workers."""
        return queue.SimpleQueue()

    def start_worker(self, work: Callable[[], object], name: str) -> None:
        """Start a worker, which runs the program's handlers."""
        start_thread(work, name)

    def is_signalled_worker(self) -> bool:
        """Whether the caller is a signal handler that has interrupted a worker."""
        return False

    def is_from_signal(self, _error: BaseException, /) -> bool:
        """Whether a signal handler has raised this in a worker, which must then propagate it."""
        return False

    def set_event(self, event: threading.Event) -> None:
        """Set an event for which the program waits, from the loop."""
        event.set()

    def adapt(self, tls: TLSConfig | None) -> TLSConfig | None:
        """Return a configuration whose functions the loop may call from its own threads."""
        return tls
