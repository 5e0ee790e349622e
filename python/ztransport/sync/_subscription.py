"""Subscriptions of the blocking API."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Self

import ztransport as awaited
from ztransport._types import public
from ztransport.sync._loop import BackgroundLoop
from ztransport.sync._peer import Message
from ztransport.sync._proxy import Block
from ztransport.sync._reading import Reading, Source


def _wrap_batch(batch: list[awaited.Message], loop: BackgroundLoop) -> list[Message]:
    return [Message(message, loop) for message in batch]


@public("ztransport.sync")
class Subscription(Block[awaited.Subscription]):
    """The one-way messages of one subject, from all peers.

    Iterating yields messages one by one. Several threads may iterate over one subscription: each
    message goes to one of them. It keeps its subject until it is closed, even if nothing refers to
    it any more.
    """

    __slots__ = ("_messages", "_source")

    def __init__(self, inner: awaited.Subscription, loop: BackgroundLoop) -> None:
        super().__init__(inner, loop)
        self._source = Source(inner, inner._engine, loop, is_shared=True)
        self._messages = Reading(self._source, inner._next, Message)

    def __iter__(self) -> Self:
        """Iterate over the messages."""
        return self

    def __next__(self) -> Message:
        """Return the next message. An interrupted call consumes none."""
        return self._messages.__next__()

    def batches(self) -> Iterator[list[Message]]:
        """Iterate over lists of all messages that have arrived, which is cheaper.

        Example::

            for batch in subscription.batches():
                print([message.payload for message in batch])
        """
        return Reading(self._source, self._inner._messages, _wrap_batch)

    def payloads(self) -> Iterator[list[bytes]]:
        """Iterate over lists of payloads, which is the fastest way to receive.

        From the first list on, the subscription keeps only payloads.

        Example::

            for payloads in subscription.payloads():
                print(b"".join(payloads))
        """
        return Reading(self._source, self._inner._payloads)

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
        if self._source.engine.call(self._inner.close) is NotImplemented:
            self._loop.do_close(self._inner.aclose)
