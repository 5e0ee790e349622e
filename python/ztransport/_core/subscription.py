"""Subscriptions, which buffer the one-way messages of a subject for a reader."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from ztransport._core.stream import Batches
from ztransport._types import public
from ztransport._ztransport import Inbox, Message


@public("ztransport")
class Subscription(Inbox):
    """The one-way messages of one subject, from all peers.

    Iterating yields the messages one by one. Consuming a message returns credit to its sender, so a
    slow reader slows only the senders of this subject. Use it as ``async with node.subscribe(…) as
    subscription``, or close it explicitly: it keeps its subject even if nothing refers to it.
    """

    __slots__ = ()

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

    def __aiter__(self) -> Self:
        """Iterate over the messages."""
        return self

    async def __anext__(self) -> Message:
        """Return the next message. A cancelled call consumes none."""
        while (message := self._next()) is None:
            await self._readable()
        return message

    def batches(self) -> Batches[Message]:
        """Iterate over lists of all messages that have arrived, which is cheaper.

        Example::

            async for batch in subscription.batches():
                print([message.payload for message in batch])
        """
        return Batches(self._messages, self._readable)

    def payloads(self) -> Batches[bytes]:
        """Iterate over lists of payloads, which is the fastest way to receive.

        From the first list on, the subscription keeps only payloads.

        Example::

            async for payloads in subscription.payloads():
                print(b"".join(payloads))
        """
        return Batches(self._payloads, self._readable)

    def messages(self) -> Self:
        """Iterate over the messages one by one, as the subscription itself does."""
        return self

    async def aclose(self) -> None:
        """End the subscription; iterating over it ends."""
        self.close()
