"""Base classes through which threads use the objects and iterators of the background loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Generic, Self, TypeVar

from ztransport._errors import UsedAfterFork
from ztransport._ztransport import Engine
from ztransport.sync._loop import BackgroundLoop, acquire, expired, time_left

Inner = TypeVar("Inner")
Item = TypeVar("Item")


class Handle(Generic[Inner]):
    """A proxy for an object of the background loop, for use from other threads."""

    __slots__ = ("__weakref__", "_inner", "_loop")

    def __init__(self, inner: Inner, loop: BackgroundLoop) -> None:
        self._inner = inner
        self._loop = loop

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Handle) and self._inner is other._inner

    def __hash__(self) -> int:
        return hash(self._inner)

    def __repr__(self) -> str:
        return repr(self._inner)


class Block(Handle[Inner]):
    """An object that is closed when its ``with`` block ends."""

    __slots__ = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        # A forked child exits the ``with`` blocks that its parent entered, and must not close the
        # parent's objects.
        with suppress(UsedAfterFork):
            self._leave(error)

    def _leave(self, _error: BaseException | None, /) -> None:
        self.close()

    def close(self) -> None:
        """Close the object gracefully, and wait until it is closed."""
        raise NotImplementedError


class SharedExitStack(AsyncExitStack):
    """An exit stack that several threads may close at once.

    Concurrent calls of a plain stack's ``aclose`` would each run some of its callbacks, out of
    order. Here the later calls wait for the first.
    """

    def __init__(self) -> None:
        super().__init__()
        self._closing = asyncio.Lock()

    @property
    def is_closing(self) -> bool:
        """Whether a task is running the callbacks."""
        return self._closing.locked()

    async def aclose(self) -> None:
        """Run the callbacks, or wait until another task has run them."""
        async with self._closing:
            await super().aclose()


class Opened(Block[Inner]):
    """An object that stays open until `close`, the end of its block, or interpreter exit."""

    __slots__ = ("_stack",)

    def __init__(self, inner: Inner, loop: BackgroundLoop, stack: SharedExitStack) -> None:
        super().__init__(inner, loop)
        self._stack = stack

    def close(self) -> None:
        """Close the object gracefully, and wait until it is closed."""
        self._loop.do_close(self._stack.aclose)
        self._loop.log.flush()


class Iterating(Generic[Item]):
    """A blocking iterator over an asynchronous one. Several threads may share it.

    Iterators that read from the same source share the lock ``turn``.
    """

    def __init__(
        self, loop: BackgroundLoop, items: AsyncIterator[Item], turn: asyncio.Lock | None = None
    ) -> None:
        self._loop = loop
        self._items = items
        self.turn = turn or asyncio.Lock()
        """The lock that lets one thread at a time wait for an item."""

    def __iter__(self) -> Self:
        """Iterate over the items."""
        return self

    def __next__(self) -> Item:
        """Return the next item. An interrupted call consumes none."""
        try:
            return self._loop.run(self._next)
        except StopAsyncIteration:
            raise StopIteration from None

    async def _next(self) -> Item:
        async with self.turn:
            return await anext(self._items)


class Reading(Generic[Item]):
    """A blocking iterator that takes items from the engine in the calling thread.

    A thread that cannot use the engine itself reads ``through_loop``. If several threads may share
    the iterator, the lock ``turn`` lets only one of them wait in the engine.
    """

    __slots__ = ("_engine", "_readable", "_take", "_through_loop", "_turn")

    def __init__(
        self,
        engine: Engine,
        take: Callable[[], Item | None],
        readable: Callable[[], Awaitable[object]],
        through_loop: Iterator[Item],
        turn: threading.RLock | None = None,
    ) -> None:
        self._engine = engine
        self._take = take
        self._readable = readable
        self._through_loop = through_loop
        self._turn = turn

    def __iter__(self) -> Self:
        """Iterate over the items."""
        return self

    def __next__(self) -> Item:
        """Return the next item. An interrupted call consumes none."""
        try:
            item: Item | None = self._engine.call(self._take)
            if item is None:
                return self._wait()
        except StopAsyncIteration:
            raise StopIteration from None
        return next(self._through_loop) if item is NotImplemented else item

    def _wait(self) -> Item:
        turn = self._turn
        try:
            if turn is not None:
                acquire(turn)
            item: Item | None = self._engine.read(self._take, self._readable, time_left())
        finally:
            if turn is not None:
                # A signal handler may raise just before or after the lock is taken: only the lock
                # knows whether this thread owns it. One could also raise inside `suppress`.
                try:  # noqa: SIM105
                    turn.release()
                except RuntimeError:
                    pass
        if item is None:
            raise expired()
        return next(self._through_loop) if item is NotImplemented else item
