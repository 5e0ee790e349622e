"""Blocking iterators, whose interrupted reads consume nothing.

A signal handler or a `gevent.Timeout` may raise after an item has left its buffer, but before the
program has it. The read then puts the item back.

Python runs signal handlers when a function begins, when a loop repeats, and when a built-in
function returns, whose result is then lost. So the engine is called through `map`, whose result is
stored first, and callers use ``iterator.__next__()`` instead of ``next(iterator)``.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from itertools import repeat
from typing import Any, Generic, Self, TypeVar

from ztransport._ztransport import Engine, Inbox, StreamCore
from ztransport.sync._loop import BackgroundLoop, acquire, expired, time_left

Item = TypeVar("Item")


def take_in_loop(
    loop: BackgroundLoop,
    take: Callable[[], Awaitable[Item]],
    put_back: Callable[[Item], object],
    turn: asyncio.Lock | None = None,
) -> Item:
    """Return the result of ``take()``, or pass it to ``put_back`` if the caller is interrupted.

    Both run in the loop. The lock ``turn`` lets one caller at a time wait.
    """
    taken: list[Item] = []

    async def keep() -> None:
        async with turn or nullcontext():
            taken.append(await take())

    def undo() -> None:
        if taken:
            put_back(taken[0])

    try:
        loop.run(keep)
        return taken[0]
    except BaseException:
        # The loop runs this after it has cancelled the task, and before the caller's next call.
        loop.soon_if_running(undo)
        raise


class Iterating(Generic[Item]):
    """A blocking iterator that takes items in the background loop. Several threads may share it."""

    def __init__(
        self,
        loop: BackgroundLoop,
        take: Callable[[], Awaitable[Item]],
        put_back: Callable[[Item], object],
    ) -> None:
        self._loop = loop
        self._take = take
        self._put_back = put_back
        self.turn = asyncio.Lock()
        """The lock that lets one thread at a time wait for an item."""

    def __iter__(self) -> Self:
        """Iterate over the items."""
        return self

    def __next__(self) -> Item:
        """Return the next item. An interrupted call consumes none."""
        return self._next(self._take)

    def _next(self, take: Callable[[], Awaitable[Item]]) -> Item:
        try:
            return take_in_loop(self._loop, take, self._put_back, self.turn)
        except StopAsyncIteration:
            raise StopIteration from None


class Source:
    """A stream or subscription, as its blocking iterators use it.

    If it ``is_shared``, its readers take turns to wait, because the engine admits only one.
    """

    __slots__ = ("_inner", "_loop_turn", "_turn", "engine", "loop")

    def __init__(
        self, inner: StreamCore | Inbox, engine: Engine, loop: BackgroundLoop, *, is_shared: bool
    ) -> None:
        self._inner = inner
        self.engine = engine
        self.loop = loop
        self._turn = threading.RLock() if is_shared else None
        self._loop_turn = asyncio.Lock() if is_shared else None

    def wait_in_engine(self, take: Callable[[], object], taken: list[Any]) -> None:
        """Block until ``take`` returns an item, and make that the only element of ``taken``."""
        turn = self._turn
        try:
            if turn is not None:
                acquire(turn)
            taken[:] = map(self.engine.read, (take,), (self._inner._readable,), (time_left(),))
        finally:
            if turn is not None:
                # A signal handler may raise just before or after the lock is taken: only the lock
                # knows whether this thread owns it. One could also raise inside `suppress`.
                try:  # noqa: SIM105
                    turn.release()
                except RuntimeError:
                    pass
        if taken[0] is None:
            raise expired()

    def wait_in_loop(self, take: Callable[[], object]) -> object:
        """Return the next item of ``take``, for a caller that cannot use the engine itself."""

        async def wait() -> object:
            while (item := take()) is None:
                await self._inner._readable()
            return item

        return take_in_loop(self.loop, wait, self._put_back_in_loop, self._loop_turn)

    def put_back(self, item: object) -> None:
        """Make the item that the caller took last unread again."""
        if self.engine.call(self.engine.put_back, self._inner, item) is NotImplemented:
            self.loop.soon_if_running(self._put_back_in_loop, item)

    def _put_back_in_loop(self, item: object) -> None:
        self.engine.put_back(self._inner, item)


def _unchanged(item: Any, _loop: BackgroundLoop) -> Any:
    return item


class Reading(Generic[Item]):
    """A blocking iterator that takes items from the engine, if possible in the calling thread.

    ``take`` returns the next item or `None`. ``wrap`` turns an item into its blocking counterpart.
    ``on_failure`` is called when a read raises, or finds the end.
    """

    __slots__ = ("_attempts", "_on_failure", "_source", "_take", "_wrap")

    def __init__(
        self,
        source: Source,
        take: Callable[[], object],
        wrap: Callable[[Any, BackgroundLoop], Item] = _unchanged,
        on_failure: Callable[[], object] = object,
    ) -> None:
        self._on_failure = on_failure
        self._source = source
        self._take = take
        self._wrap = wrap
        self._attempts = map(source.engine.call, repeat(take))

    def __iter__(self) -> Self:
        """Iterate over the items."""
        return self

    def __next__(self) -> Item:
        """Return the next item. An interrupted call consumes none."""
        source, wrap = self._source, self._wrap
        taken: list[Any] = [None]
        try:
            for attempt in self._attempts:
                taken[0] = attempt
                break
            if taken[0] is None:
                source.wait_in_engine(self._take, taken)
            if taken[0] is NotImplemented:
                taken[0] = source.wait_in_loop(self._take)
            # This call also runs the handlers of signals that arrived during the read, while the
            # item can still be put back.
            item = wrap(taken[0], source.loop)
        except StopAsyncIteration:
            self._on_failure()
            source.loop.check_alive()
            raise StopIteration from None
        except BaseException:
            if taken[0] is not None and taken[0] is not NotImplemented:
                source.put_back(taken[0])
            self._on_failure()
            raise
        return item
