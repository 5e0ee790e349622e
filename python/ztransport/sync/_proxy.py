"""Base classes through which threads use the objects of the background loop."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, cast

from ztransport._errors import UsedAfterFork
from ztransport.sync._loop import BackgroundLoop

Inner = TypeVar("Inner")
Method = TypeVar("Method", bound=Callable[..., Any])


def untraced(method: Method) -> Method:
    """Return a bound async method without tracing, for a blocking call that has a span already."""
    if (original := getattr(method, "__wrapped__", None)) is None:
        return method
    return cast("Method", functools.partial(original, cast("Any", method).__self__))


class Handle(Generic[Inner]):
    """A proxy for an object of the background loop, for use from other threads."""

    __slots__ = ("__weakref__", "_inner", "_loop")

    _is_blocking = True
    """Lets async functions refuse a proxy without importing this package."""

    def __init__(self, inner: Inner, loop: BackgroundLoop) -> None:
        self._inner = inner
        self._loop = loop

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Handle) and self._inner is other._inner

    def __hash__(self) -> int:
        return hash(self._inner)

    def __repr__(self) -> str:
        return repr(self._inner)


class Closable(Handle[Inner]):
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
            self._exit(error)

    def _exit(self, _error: BaseException | None, /) -> None:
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


class Opened(Closable[Inner]):
    """An object that stays open until `close`, the end of its block, or interpreter exit."""

    __slots__ = ("_stack",)

    def __init__(self, inner: Inner, loop: BackgroundLoop, stack: SharedExitStack) -> None:
        super().__init__(inner, loop)
        self._stack = stack

    def close(self) -> None:
        """Close the object gracefully, and wait until it is closed."""
        self._loop.do_close(self._stack.aclose)
        self._loop.log.flush()
