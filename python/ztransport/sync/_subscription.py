"""Subscriptions of the blocking API."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any, Generic, Self, TypeVar

import ztransport as awaited
from ztransport._base.public import public
from ztransport._core.readers import Reader, ReadingLoop
from ztransport._ztransport import Inbox
from ztransport.sync._callers import has_ended
from ztransport.sync._loop import BackgroundLoop
from ztransport.sync._peer import Message
from ztransport.sync._proxy import Closable
from ztransport.sync._reading import Reading, Source

Item = TypeVar("Item")

Begin = Callable[[], tuple[Reader, Reading[Item]]]
"""Returns the calling thread's reader, and an iterator that reads through it."""


def _wrap_batch(batch: list[awaited.Message], loop: BackgroundLoop) -> list[Message]:
    return [Message(message, loop) for message in batch]


class _ForLoop(Generic[Item]):
    """The iterator of one ``for`` loop, for which a drain waits."""

    __slots__ = ("_begin", "_drain_token", "_reading")

    def __init__(self, begin: Begin[Item]) -> None:
        self._begin = begin
        self._reading: Reading[Item] | None = None
        self._drain_token: ReadingLoop | None = None

    def __iter__(self) -> Self:
        """Iterate over the items."""
        return self

    def __next__(self) -> Item:
        """Return the next item. An interrupted call consumes none."""
        if (reading := self._reading) is None:
            # The reader is looked up at the first read, because the thread that reads may not be
            # the one that has made the iterator.
            reader, reading = self._begin()
            self._drain_token = reader.begin_loop(None)
            self._reading = reading
        return reading.__next__()


class _Items(Generic[Item]):
    """A blocking iterator over a subscription. Several threads may share it."""

    __slots__ = ("_begin", "_local")

    def __init__(self, begin: Begin[Item]) -> None:
        self._begin = begin
        self._local = threading.local()

    def __iter__(self) -> Iterator[Item]:
        """Iterate over the items."""
        return _ForLoop(self._begin)

    def __next__(self) -> Item:
        """Return the next item. An interrupted call consumes none."""
        reading: Reading[Item]
        try:
            reader, reading = self._local.begun
        except AttributeError:
            reader, reading = self._local.begun = self._begin()
        reader.is_bare = True
        return reading.__next__()


@public("ztransport.sync")
class Subscription(Closable[awaited.Subscription]):
    """The one-way messages of one subject, from all peers.

    Iterating yields messages one by one. Several threads may iterate over one subscription: each
    message goes to one of them. It keeps its subject until it is closed, even if nothing refers to
    it any more.
    """

    __slots__ = ("_handling", "_messages", "_source")

    def __init__(
        self, inner: awaited.Subscription, loop: BackgroundLoop, handling: threading.local
    ) -> None:
        super().__init__(inner, loop)
        self._source = Source(inner, inner._engine, loop, is_shared=True)
        self._handling = handling
        self._messages: _Items[Message] = self._items(Reader.take_message, Message)

    def _items(self, take: Callable[[Reader], object], *wrap: Any) -> _Items[Any]:
        inner, source, handling = self._inner, self._source, self._handling

        def begin() -> tuple[Reader, Reading[Any]]:
            # A drain already waits for a handler. Its thread must not count as a reader, because
            # the thread lives on after the handler has returned.
            is_handler = getattr(handling, "call", None) is not None
            reader = inner._reader(None if is_handler else source.loop.threads.current(), has_ended)
            return reader, Reading(source, take.__get__(reader), *wrap)

        return _Items(begin)

    def __iter__(self) -> Iterator[Message]:
        """Iterate over the messages."""
        return iter(self._messages)

    def __next__(self) -> Message:
        """Return the next message. An interrupted call consumes none."""
        return self._messages.__next__()

    def batches(self) -> Iterator[list[Message]]:
        """Iterate over lists of all messages that have arrived, which is cheaper.

        Example::

            for batch in subscription.batches():
                print([message.payload for message in batch])
        """
        return self._items(Reader.take_messages, _wrap_batch)

    def payloads(self) -> Iterator[list[bytes]]:
        """Iterate over lists of payloads, which is the fastest way to receive.

        From the first list on, the subscription keeps only payloads.

        Example::

            for payloads in subscription.payloads():
                print(b"".join(payloads))
        """
        return self._items(Reader.take_payloads)

    @property
    def subject(self) -> str:
        """The subject whose one-way messages arrive here."""
        return self._inner.subject

    @property
    def buffered_bytes(self) -> int:
        """The number of unread bytes."""
        return self._inner.buffered_bytes

    def close(self) -> None:
        """End the subscription, and all iteration over it.

        Unread messages are dropped and counted as ``unroutable``.
        """
        if self._source.engine.call(Inbox.close.__get__(self._inner)) is NotImplemented:
            self._loop.do_close(self._inner.aclose)
        self._inner._end_loops_of(self._loop.threads.current())
