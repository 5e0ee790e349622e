"""Objects that are opened either by ``async with``, or by ``await`` and closed later."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Generic, TypeVar

Opened = TypeVar("Opened", bound=AbstractAsyncContextManager[Any])


class Opening(Generic[Opened]):
    """Opens an object when it is awaited or entered. The end of the block closes it."""

    _opened: Opened

    def __init__(self, open_it: Callable[[], Awaitable[Opened]]) -> None:
        self._open = open_it

    def __await__(self) -> Generator[Any, Any, Opened]:
        """Open the object, which the caller must close."""
        return self._open().__await__()

    async def __aenter__(self) -> Opened:
        """Open the object."""
        self._opened = await self._open()
        return self._opened

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Close the object."""
        await self._opened.__aexit__(kind, error, traceback)
