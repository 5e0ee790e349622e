"""Subscriptions, which buffer the one-way messages of a subject for a reader."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from types import NoneType, TracebackType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from ztransport._base.public import public
from ztransport._core.readers import Reader, Readers, ReadingLoop
from ztransport._ztransport import Inbox, Message

if TYPE_CHECKING:
    from ztransport._backends.base import Driver

Item = TypeVar("Item")

Take = Callable[[Reader], Item | None]


class _Loop(Generic[Item]):
    """The iterator of one ``async for`` loop, for which a drain waits."""

    __slots__ = ("_creator", "_method", "_subscription", "_take", "_token")

    def __init__(self, subscription: Subscription, method: Take[Item]) -> None:
        self._subscription, self._method = subscription, method
        self._creator = subscription._caller()
        self._token: ReadingLoop | None = None
        # `NoneType()` returns `None`, so the first read reaches `_begin` without a test in the
        # path of every later read.
        self._take: Callable[[], Item | None] = NoneType

    def __aiter__(self) -> Self:
        """Iterate over the items."""
        return self

    async def __anext__(self) -> Item:
        """Return the next item. A cancelled call consumes none."""
        while True:
            take = self._take  # Python 3.11 is slow to call a slot's value as a method.
            if (item := take()) is not None:
                return item
            if self._token is None:
                self._begin()
            else:
                await self._subscription._readable()

    def _begin(self) -> None:
        """Register the loop for the current task, which may not be the iterator's creator."""
        reader = self._subscription._task_reader()
        self._take = self._method.__get__(reader)
        self._token = reader.begin_loop(self._creator)


class _Lists(Generic[Item]):
    """An asynchronous iterator over lists of a subscription's messages or payloads."""

    __slots__ = ("_method", "_subscription")

    def __init__(self, subscription: Subscription, method: Take[list[Item]]) -> None:
        self._subscription, self._method = subscription, method

    def __aiter__(self) -> AsyncIterator[list[Item]]:
        """Iterate over the lists."""
        return _Loop(self._subscription, self._method)

    def __anext__(self) -> Coroutine[Any, Any, list[Item]]:
        """Return the next nonempty list. A cancelled call consumes nothing."""
        reader = self._subscription._task_reader()
        reader.is_bare = True
        return reader.read(self._method)


@public("ztransport")
class Subscription(Inbox):
    """The one-way messages of one subject, from all peers.

    Iterating yields the messages one by one. Consuming a message returns credit to its sender, so a
    slow reader slows only the senders of this subject. Use it as ``async with node.subscribe(…) as
    subscription``, or close it explicitly: it keeps its subject even if nothing refers to it.
    """

    __slots__ = (
        "__weakref__",
        "_current_task",
        "_has_ended",
        "_node_readers",
        "_readers",
        "_sweep_at",
    )

    def _attach(self, driver: Driver, node_readers: Readers) -> None:
        """Make the node's drains wait for this subscription's readers."""
        self._current_task, self._has_ended = driver.task_getter(), driver.has_ended
        self._readers: dict[object, Reader] = {}
        self._sweep_at = 0
        """The number of readers at which the ended ones are removed: twice what the last sweep has
        left, so that a new reader has a constant cost.
        """
        self._node_readers = node_readers
        node_readers.subscriptions.add(self)

    def _caller(self) -> object:
        try:
            return self._current_task()
        except RuntimeError:  # Outside the event loop, the read itself raises `WrongThread`.
            return None

    def _task_reader(self) -> Reader:
        return self._reader(self._caller(), self._has_ended)

    def _reader(self, caller: object, has_ended: Callable[[Any], bool]) -> Reader:
        """Return the reader of a task or a thread. Any thread may call this."""
        if (reader := self._readers.get(caller)) is None:
            if len(self._readers) >= self._sweep_at:
                self._sweep()
            reader = Reader(self, caller, has_ended)
            self._node_readers.add(reader)
            self._readers[caller] = reader
        return reader

    def _sweep(self) -> None:
        for caller, reader in self._readers.copy().items():
            if reader.caller() is None:
                self._readers.pop(caller, None)
        self._sweep_at = 2 * len(self._readers)

    def _end_loops_of(self, caller: object) -> None:
        """Stop drains from waiting for the loops of a caller that has closed the subscription.

        Those loops may be suspended in generators, and so never end. Other callers may still work
        on a last message. Any thread may call this.
        """
        if caller is not None:
            for reader in self._readers.copy().values():
                reader.end_loop_of(caller)

    async def __aenter__(self) -> Self:
        """Return the subscription, which is already active."""
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """End the subscription."""
        self.close()

    def __aiter__(self) -> AsyncIterator[Message]:
        """Iterate over the messages."""
        return _Loop(self, Reader.take_message)

    def __anext__(self) -> Coroutine[Any, Any, Message]:
        """Return the next message. A cancelled call consumes none."""
        # The reader is found now, because `asyncio.wait_for` may await the result in another task.
        try:
            reader = self._readers[self._current_task()]
        except (KeyError, RuntimeError):
            reader = self._task_reader()
        reader.is_bare = True
        return reader.read(Reader.take_message)

    def batches(self) -> AsyncIterator[list[Message]]:
        """Iterate over lists of all messages that have arrived, which is cheaper.

        Example::

            async for batch in subscription.batches():
                print([message.payload for message in batch])
        """
        return _Lists(self, Reader.take_messages)

    def payloads(self) -> AsyncIterator[list[bytes]]:
        """Iterate over lists of payloads, which is the fastest way to receive.

        From the first list on, the subscription keeps only payloads.

        Example::

            async for payloads in subscription.payloads():
                print(b"".join(payloads))
        """
        return _Lists(self, Reader.take_payloads)

    def close(self) -> None:
        """End the subscription, and all iteration over it.

        Unread messages are dropped and counted as ``unroutable``.
        """
        super().close()
        self._end_loops_of(self._caller())

    async def aclose(self) -> None:
        """End the subscription; iterating over it ends."""
        self.close()
