"""The iterator that the blocking `subscribe` yields.

A signal handler may raise anywhere in the program's thread, so an interrupted read puts its
messages back. `ztransport.sync._reading` lists the points at which Python runs such handlers.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Self

from ztransport._base.public import public
from ztransport.pubsub._deliveries import Receipt, check_count
from ztransport.pubsub._delivery import Delivery
from ztransport.pubsub._read_ahead import ReadAhead
from ztransport.sync._loop import acquire


@public("ztransport.pubsub.sync")
class Subscriber:
    """A blocking iterator of `Delivery`. Create one with `subscribe`."""

    def __init__(self, ahead: ReadAhead, *, durable: bool, hold: bool) -> None:
        self._ahead, self._hold, self._is_exclusive = ahead, hold, durable and not hold
        self._outstanding = ahead.outstanding
        self._taking = iter(ahead.unread.popleft, None)
        self._turn = threading.RLock()
        self._loop = ahead.loop

    def __iter__(self) -> Self:
        """Iterate over the messages."""
        return self

    def __next__(self) -> Delivery:
        """Return the next message. An interrupted call consumes none."""
        # This repeats `_read_batch` for one message, because the lists would double its cost.
        ahead, outstanding, receipt = self._ahead, self._outstanding, None
        if self._loop._is_forked:  # The lock may belong to a thread that only the parent has.
            self._loop._check_caller()
        try:
            try:
                if not self._turn.acquire(blocking=False):
                    acquire(self._turn)
                if self._is_exclusive and outstanding.receipts and not ahead.is_closed:
                    raise outstanding.refusal()
                if not ahead.fill(1):
                    raise StopIteration
                receipt = ahead.unread[0]
                del ahead.unread[0]
                if self._is_exclusive or self._hold:
                    outstanding.add_single(receipt)
            finally:
                try:  # noqa: SIM105 - only the lock knows whether a signal came before it was taken
                    self._turn.release()
                except RuntimeError:
                    pass
        except BaseException:
            self._put_back([] if receipt is None else [receipt])
            raise
        return receipt[0]

    def batches(self, count_max: int = 1_000) -> Iterator[list[Delivery]]:
        """Iterate over lists of the messages that have arrived, to store each list at once.

        It waits only for a list's first message. Pass the processed messages to `acknowledge`.

        Args:
            count_max: The most messages in one list. Default: 1,000.

        Raises:
            ConfigurationError: ``count_max`` is less than 1.

        Example::

            for batch in orders.batches(100):
                print([order.payload for order in batch])
                orders.acknowledge(*batch)
        """
        check_count(count_max)
        return iter(partial(self._read_batch, count_max), [])

    def _read_batch(self, count_max: int) -> list[Delivery]:
        """Return up to ``count_max`` messages, or an empty list once the subscription has ended."""
        ahead, taken = self._ahead, list[Receipt]()
        if self._loop._is_forked:
            self._loop._check_caller()
        try:
            try:
                acquire(self._turn)
                if self._is_exclusive and self._outstanding.receipts and not ahead.is_closed:
                    raise self._outstanding.refusal()
                if ahead.fill(count_max):
                    taken += islice(self._taking, min(count_max, len(ahead.unread)))
                batch = [receipt[0] for receipt in taken]
                if batch and (self._is_exclusive or self._hold):
                    self._outstanding.add_batch(batch, taken)
            finally:
                try:  # noqa: SIM105 - only the lock knows whether a signal came before it was taken
                    self._turn.release()
                except RuntimeError:
                    pass
        except BaseException:
            self._put_back(taken)
            raise
        return batch

    def _put_back(self, receipts: list[Receipt]) -> None:
        self._ahead.unread.extendleft(reversed(receipts))
        self._outstanding.remove(receipts)

    def acknowledge(self, *deliveries: Delivery) -> None:
        """Acknowledge processed messages, as `ztransport.pubsub.Subscriber.acknowledge` does.

        Any thread may call it, and it never waits.

        Args:
            deliveries: The messages, in any order, or copies of them. Default: the last message
                that was read. After `batches`, and with ``hold=True``, there is no default.

        Raises:
            ConfigurationError: No message is given although there is no default, or an argument is
                no `Delivery`. Nothing is acknowledged then.

        Example::

            for order in orders:
                print(order.payload)
                orders.acknowledge()
        """
        outstanding = self._outstanding
        if self._loop._is_forked:
            self._loop._check_caller()
        if self._is_exclusive and deliveries == outstanding.batch and outstanding.receipts:
            self._ahead.acknowledge(outstanding.receipts.values())
            outstanding.clear()
        elif receipts := outstanding.select(deliveries):
            self._ahead.acknowledge(receipts)
            outstanding.remove(receipts)

    def unsubscribe(self) -> None:
        """Delete the committed offset and end the iteration. Waits for an unreachable broker.

        Any thread may call it. It acknowledges nothing, and raises `Closed` once the node has
        drained. With ``shared=True``, the offset goes only with the last replica.
        """
        self._ahead.unsubscribe()

    def _warn_of_unacknowledged(self, topic: str) -> None:
        self._outstanding.warn(topic)
