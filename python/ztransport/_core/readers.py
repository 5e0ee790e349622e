"""Tracks the tasks and threads that read a node's subscriptions, so that a drain waits for them.

A reader is working from when it takes a message until it requests the next. A ``for`` loop shows
its end by dropping its iterator. A *bare* read, with ``anext`` or ``next``, does not show whether
another will follow. So its caller counts as a reader until it ends, or has long stopped reading.

The caller of the drain is never a reader, nor is a task that waits for it or exits the node's
block.
"""

from __future__ import annotations

import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar
from weakref import WeakSet, ref

from ztransport._ztransport import Inbox, InboxReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

Item = TypeVar("Item")

BARE_READ_SECONDS: Final = 30
"""A drain does not wait for a task or thread that reads with ``anext`` or ``next`` if its last read
was this long before the drain began.
"""


class ReadingLoop:
    """A token that only a loop's iterator keeps alive, so that its death shows the loop's end."""

    __slots__ = ("__weakref__", "creator")

    def __init__(self, creator: object) -> None:
        self.creator = creator
        """The task that made the iterator. A drain waits for it too, because with
        `asyncio.wait_for` each read runs in another, short-lived task.
        """


class Reader(InboxReader):
    """The reads of one caller, which is a task or a thread, from one subscription."""

    __slots__ = ("__weakref__", "_caller", "_has_ended", "_loop")

    _caller: object
    _has_ended: Callable[[Any], bool]
    _loop: ref[ReadingLoop] | None

    def __new__(cls, inbox: Inbox, caller: object, has_ended: Callable[[Any], bool]) -> Self:
        """Create the reader of ``caller``, for which ``has_ended`` tells whether it has ended."""
        reader = super().__new__(cls, inbox)
        reader._caller, reader._has_ended, reader._loop = caller, has_ended, None
        return reader

    def begin_loop(self, creator: object) -> ReadingLoop:
        """Record that a ``for`` loop begins, and return a token for its iterator to keep alive."""
        loop = self._running_loop() or ReadingLoop(creator)
        self._loop, self.is_bare = ref(loop), False
        return loop

    def end_loop_of(self, caller: object) -> None:
        """Stop drains from waiting for an unfinished loop that ``caller`` runs or has made."""
        if (loop := self._running_loop()) is not None and caller in (self._caller, loop.creator):
            self._loop = None

    async def read(self, take: Callable[[Reader], Item | None]) -> Item:
        """Return the next item of ``take``. A cancelled call consumes none."""
        while (item := take(self)) is None:
            await self.inbox._readable()
        return item

    def caller(self) -> object:
        """Return the task or thread that may read again; `None` if it has ended."""
        loop = self._running_loop()
        callers = [self._caller] if loop is None else [self._caller, loop.creator]
        return next((each for each in callers if not (each is None or self._has_ended(each))), None)

    def is_working(self, idle_seconds_max: float) -> bool:
        """Whether a drain must wait, as the reader still reads and has messages to process."""
        is_recent = self.is_bare and self.seconds_since_read <= idle_seconds_max
        return (is_recent or self._running_loop() is not None) and self.is_busy

    def _running_loop(self) -> ReadingLoop | None:
        return None if self._loop is None else self._loop()


class Readers:
    """The tasks and threads that read one node's subscriptions. Any thread may add one."""

    def __init__(self) -> None:
        self.subscriptions: WeakSet[Inbox] = WeakSet()
        self.broker_subscriptions: set[Callable[[list[object]], bool]] = set()
        """For each open `pubsub.subscribe` block, a function that a drain calls with the excused
        tasks and threads. It ends the subscriber's loop, and returns whether the drain must wait.
        """
        self._readers: set[ref[Reader]] = set()
        """This is no `WeakSet`, which cannot be iterated while another thread adds to it."""
        self._excused: list[object] = []
        self._drain_began: float | None = None

    def add(self, reader: Reader) -> None:
        """Make drains wait for a reader, for as long as something else refers to it."""
        self._readers.add(ref(reader, self._readers.discard))

    @contextmanager
    def excusing(self, callers: Iterable[object]) -> Iterator[None]:
        """Ignore these tasks or threads during the block: they await the drain, so cannot read."""
        callers = list(callers)
        self._excused += callers
        try:
            yield
        finally:
            for caller in callers:
                self._excused.remove(caller)

    def is_any_working(self) -> bool:
        """Whether a drain must keep the node's peers usable, because a reader may make calls."""
        working = [drain(self._excused) for drain in self.broker_subscriptions.copy()]
        return self.count_working() > 0 or any(working)

    def count_working(self) -> int:
        """Return the number of readers that a drain must wait for now."""
        now = time.monotonic()
        if self._drain_began is None:
            self._drain_began = now
        idle_seconds_max = BARE_READ_SECONDS + now - self._drain_began
        readers = filter(None, (reader() for reader in self._readers.copy()))
        callers = [each.caller() for each in readers if each.is_working(idle_seconds_max)]
        return sum(caller is not None and caller not in self._excused for caller in callers)
