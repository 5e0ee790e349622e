"""Records which messages a subscriber has been given, and which it has acknowledged."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from typing import TypeAlias

import ztransport as zt
from ztransport.pubsub._cursor import Cursor
from ztransport.pubsub._delivery import Delivery
from ztransport.pubsub._reader import Reader

_logger = logging.getLogger("ztransport.pubsub")

Receipt: TypeAlias = tuple[Delivery, Reader, Cursor]
"""What is needed to acknowledge a delivery: the delivery, its partition's reader, and the cursor of
its offset. The reader replaces its own cursor when the epoch changes.
"""


class Outstanding:
    """The messages that a program has been given and has not acknowledged. Threads may share it."""

    def __init__(self, *, hold: bool) -> None:
        self.hold = hold
        self.receipts: dict[int, Receipt] = {}
        """The receipts by the `id` of their deliveries, because hashing a large payload is slow."""
        self.batch: tuple[Delivery, ...] = ()
        """The last batch; empty after a single message. Without ``hold``, the call of
        `acknowledge` that has exactly these arguments covers all receipts, and needs no lookup.
        """
        self._by_position: dict[tuple[int, int], Receipt] = {}
        """Finds the copies that return from another process, by `_key`. It is kept only from the
        first copy on, because the position of many partitions is slow to hash.
        """
        self._expects_copies = self._is_indexed = False

    def add_single(self, receipt: Receipt) -> None:
        """Record a message that the program has read singly, and has yet to acknowledge."""
        self.receipts[id(receipt[0])], self.batch = receipt, ()
        if self._expects_copies:
            self._index([receipt])

    def add_batch(self, batch: list[Delivery], receipts: list[Receipt]) -> None:
        """Record messages that the program has read as a batch, and has yet to acknowledge."""
        self.batch = tuple(batch)
        self.receipts.update(zip(map(id, batch), receipts, strict=True))
        if self._expects_copies:
            self._index(receipts)

    def remove(self, receipts: Sequence[Receipt]) -> None:
        """Stop tracking messages that are acknowledged, or that an interrupted read puts back."""
        for receipt in receipts:
            self.receipts.pop(id(receipt[0]), None)
        if self._expects_copies:
            for receipt in receipts:
                self._by_position.pop(_key(receipt[0]), None)

    def clear(self) -> None:
        """Stop tracking all messages, which are acknowledged."""
        self.batch = ()
        self._by_position.clear()
        self.receipts.clear()  # This comes last, because it lets another thread read.

    def select(self, deliveries: Sequence[Delivery]) -> list[Receipt]:
        """Return the receipts of ``deliveries``, or that of the last message if none are given.

        Raises `ConfigurationError` where that could acknowledge an unprocessed message.
        """
        if deliveries:
            return [
                receipt
                for delivery in deliveries
                if (receipt := self.receipts.get(id(delivery)) or self._find_copy(delivery))
            ]
        if self.receipts and self.batch:
            raise zt.ConfigurationError(
                "after batches(), pass the processed messages: call acknowledge(*batch) for the"
                " whole batch or acknowledge(delivery) for one, and skip the call if there are none"
            )
        if self.receipts and self.hold:
            raise zt.ConfigurationError(
                "with hold=True, pass the processed messages: call acknowledge(*deliveries), and"
                " skip that call if there are none"
            )
        return list(self.receipts.values())

    def _find_copy(self, delivery: object) -> Receipt | None:
        if not isinstance(delivery, Delivery):
            raise zt.ConfigurationError(
                f"acknowledge takes each Delivery as an argument, not a {type(delivery).__name__}:"
                " write acknowledge(delivery) or acknowledge(*batch)"
            )
        if not self._is_indexed:
            # In this order, no receipt is missed if another thread adds one or a signal interrupts.
            self._expects_copies = True
            self._index(list(self.receipts.values()))
            self._is_indexed = True
        receipt = self._by_position.get(_key(delivery))
        return receipt if receipt is not None and receipt[0] == delivery else None

    def _index(self, receipts: Iterable[Receipt]) -> None:
        for receipt in receipts:
            self._by_position[_key(receipt[0])] = receipt

    def refusal(self) -> zt.ConfigurationError:
        """Return the error for a read while the previous message or batch is unacknowledged."""
        if not self.batch:
            cause = "the last message is not acknowledged: call acknowledge() once it is processed"
        else:
            cause = (
                f"the last batch is not acknowledged in full ({len(self.receipts)} of"
                f" {len(self.batch)} left): call acknowledge(*batch) once it is processed"
            )
        return zt.ConfigurationError(
            f"{cause}, or pass hold=True to subscribe if you work on several at a time"
        )

    def warn(self, topic: str) -> None:
        """Warn of the oldest message that is unacknowledged when the `subscribe` block ends."""
        if receipts := list(self.receipts.values()):
            _logger.warning(
                "the message at offset %d of %r is not acknowledged, and will come again:"
                " if it is processed, call acknowledge(%s) before you leave the block",
                receipts[0][0].offset,
                topic,
                "*batch" if self.batch else "delivery" * self.hold,
            )


def _key(delivery: Delivery) -> tuple[int, int]:
    """Identify a delivery and its copies, without keeping a long position in memory."""
    return delivery.offset, hash(delivery.position)


def check_count(count_max: object) -> None:
    """Raise `ConfigurationError` unless ``count_max`` can be the size of a batch."""
    if not isinstance(count_max, int) or count_max < 1:
        raise zt.ConfigurationError(f"count_max must be a number of 1 or more, not {count_max!r}")
