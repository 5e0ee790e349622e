"""The background loop's wait for I/O, during which other threads or greenlets run."""

from __future__ import annotations

import asyncio
import selectors
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import TypeAlias

    from ztransport._ztransport import LoopLock

    Ready: TypeAlias = list[tuple[selectors.SelectorKey, int]]


class Waiting:
    """Gives up the engine's lock while the loop waits, and under eventlet also its OS thread."""

    def __init__(self, lock: LoopLock) -> None:
        self._lock = lock
        self._creator = threading.get_native_id()
        self._is_green = False
        self._outer: asyncio.AbstractEventLoop | None = None
        """The loop that the other greenlets of this OS thread are running, if any."""
        self.is_forked = False

    def selector(self, base: type[selectors.DefaultSelector]) -> selectors.BaseSelector:
        """Create the loop's selector."""
        waiting, lock = self, self._lock

        class Selector(base):  # type: ignore[misc, valid-type]
            def select(self, timeout: float | None = None) -> Ready:
                lock.release()
                try:
                    if waiting._is_green:
                        return waiting._among_greenlets(super().select, timeout)
                    ready: Ready = super().select(timeout)
                    return ready
                finally:
                    lock.acquire()

        return Selector()

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Wrap the loop's run. It is a greenlet if it shares the OS thread of its creator."""
        self._is_green = threading.get_native_id() == self._creator
        self._outer = _swap_running_loop(None)
        try:
            yield
        finally:
            _swap_running_loop(self._outer)

    def _among_greenlets(
        self, select: Callable[[float | None], Ready], timeout: float | None
    ) -> Ready:
        # asyncio records the running loop by OS thread. Other greenlets must not see this one:
        # Django, for example, refuses queries in a running loop.
        own = _swap_running_loop(self._outer)
        try:
            ready = select(timeout)
            if self.is_forked:  # Greenlets survive a fork, but the descriptors are the parent's.
                threading.Event().wait()
            return ready
        finally:
            self._outer = _swap_running_loop(own)


def _swap_running_loop(loop: asyncio.AbstractEventLoop | None) -> asyncio.AbstractEventLoop | None:
    former = asyncio._get_running_loop()
    asyncio._set_running_loop(loop)
    return former
