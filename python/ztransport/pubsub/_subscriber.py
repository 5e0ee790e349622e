"""The iterator that `subscribe` yields."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, Self

import ztransport as zt
from ztransport._base.public import public
from ztransport.pubsub._deliveries import Outstanding, check_count
from ztransport.pubsub._delivery import Delivery
from ztransport.pubsub._merge import Merge

_ALL: Final = 2**62
"""A count so high that it acknowledges every message that was read from a stream."""

_SHARED: Final = (
    "a subscriber has one reader at a time: read in one task, or pass hold=True to subscribe, and"
    " each processed message to acknowledge"
)


@public("ztransport.pubsub")
class Subscriber:
    """An asynchronous iterator of `Delivery`. Create one with `subscribe`."""

    def __init__(self, merge: Merge, *, durable: bool, hold: bool) -> None:
        self._merge, self._hold = merge, hold
        self._is_exclusive = durable and not hold
        """Whether each read must be acknowledged before the next."""
        self._outstanding = Outstanding(hold=hold)
        self._receipts = self._outstanding.receipts
        self._last: Delivery | None = None
        """The one unacknowledged message of a subscriber that must acknowledge before each read. It
        is kept here because `_outstanding` would be slower.
        """

    def __aiter__(self) -> Self:
        """Iterate over the messages."""
        return self

    async def __anext__(self) -> Delivery:
        """Return the next message. A cancelled call consumes none."""
        merge = self._merge
        if self._is_exclusive and (self._last or self._receipts or merge.turns.is_taken):
            self._refuse_read()
        if (delivery := merge.take() or await merge.wait_for_message()) is None:
            raise StopAsyncIteration
        if self._is_exclusive:
            self._last = delivery
        elif self._hold:
            self._outstanding.add_single(merge.receipt(delivery))
        else:  # `Merge.acknowledge` would make a view's message a third slower.
            self._last = delivery
            self.acknowledge()
        return delivery

    def batches(self, count_max: int = 1_000) -> AsyncIterator[list[Delivery]]:
        """Iterate over lists of the messages that have arrived, to store each list at once.

        It waits only for a list's first message. Pass the processed messages to `acknowledge`.

        Args:
            count_max: The most messages in one list. Default: 1,000.

        Raises:
            ConfigurationError: ``count_max`` is less than 1.

        Example::

            async for batch in orders.batches(100):
                print([order.payload for order in batch])
                orders.acknowledge(*batch)
        """
        check_count(count_max)
        return _Batches(self._read_batch, count_max)

    async def _read_batch(self, count_max: int) -> list[Delivery]:
        merge = self._merge
        if self._is_exclusive and (self._last or self._receipts or merge.turns.is_taken):
            self._refuse_read()
        if (first := merge.take() or await merge.wait_for_message()) is None:
            raise StopAsyncIteration
        receipts = merge.complete_batch(first, count_max)
        batch = [receipt[0] for receipt in receipts]
        if self._is_exclusive or self._hold:
            self._outstanding.add_batch(batch, receipts)
        else:
            merge.acknowledge(receipts)
        return batch

    def _refuse_read(self) -> None:
        if self._merge.is_closed:
            raise StopAsyncIteration
        if self._merge.turns.is_taken:
            raise zt.ConfigurationError(_SHARED)
        self._record_last()
        raise self._outstanding.refusal()

    def acknowledge(self, *deliveries: Delivery) -> None:
        """Acknowledge processed messages, so that they do not come again. It never waits.

        The broker gets the acknowledgements in batches, within 200 ms and at the end of the block.
        The committed offset of a partition never passes a message that is unacknowledged.
        Acknowledging a message twice, or after the block, has no effect.

        Args:
            deliveries: The messages, in any order, or copies of them. Default: the last message
                that was read. After `batches`, and with ``hold=True``, there is no default.

        Raises:
            ConfigurationError: No message is given although there is no default, or an argument is
                no `Delivery`. Nothing is acknowledged then.

        Example::

            async for order in orders:
                print(order.payload)
                orders.acknowledge()
        """
        if self._last is not None:
            if not deliveries or deliveries == (self._last,):
                # This fast path moves the committed offset directly, without `Cursor.acknowledge`,
                # because all earlier messages are acknowledged already.
                reader, self._last = self._merge.last_reader, None
                cursor = reader.cursor
                cursor.committed = cursor.next_offset
                if (feed := reader.feed) is not None and not feed.stream._is_closed:
                    feed.stream._acknowledge_lazily(_ALL)
                else:
                    self._merge.commit([reader])
                return
            self._record_last()
        elif self._is_exclusive and deliveries == self._outstanding.batch:
            self._merge.acknowledge(self._receipts.values())
            self._outstanding.clear()
            return
        receipts = self._outstanding.select(deliveries)
        self._merge.acknowledge(receipts)
        self._outstanding.remove(receipts)

    def _has_unacknowledged(self) -> bool:
        return bool(self._last or self._receipts)

    def _record_last(self) -> None:
        if self._last is not None:
            self._outstanding.add_single(self._merge.receipt(self._last))
            self._last = None

    async def unsubscribe(self) -> None:
        """Delete the committed offset and end the iteration. Waits for an unreachable broker.

        Any task of the same event loop may call it. It acknowledges nothing, and raises `Closed`
        once the node has drained. With ``shared=True``, the offset goes only with the last replica.
        """
        await self._merge.unsubscribe()

    def _warn_of_unacknowledged(self, topic: str) -> None:
        self._record_last()
        self._outstanding.warn(topic)


class _Batches:
    """The iterator of `Subscriber.batches`. Unlike a generator, it survives a cancelled read."""

    def __init__(self, read: Callable[[int], Awaitable[list[Delivery]]], count_max: int) -> None:
        self._read, self._count_max = read, count_max

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[Delivery]:
        return await self._read(self._count_max)
