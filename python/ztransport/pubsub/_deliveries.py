"""Records which messages a subscriber has been given, and which it has acknowledged."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

import ztransport as zt
from ztransport._public import public
from ztransport.pubsub._cursor import Cursor
from ztransport.pubsub._reader import Reader

_logger = logging.getLogger("ztransport.pubsub")

_UNACKNOWLEDGED: Final = (
    "the last message is not acknowledged: call acknowledge() once it is processed, or pass"
    " hold=True to subscribe if you work on several at a time"
)


@public("ztransport.pubsub")
class Delivery(NamedTuple):
    """A message of a topic."""

    payload: bytes
    """What was published."""

    offset: int
    """Its number in its partition. Offsets restart with the broker."""

    position: bytes
    """The point after this message and all that came before it, at which `subscribe` can resume."""


Receipt: TypeAlias = tuple[Delivery, Reader, Cursor]
"""What is needed to acknowledge a delivery: the delivery, its partition's reader, and the cursor of
its offset. The reader replaces its own cursor when the broker restarts.
"""


class Outstanding:
    """The messages that a program has been given and has not acknowledged. Threads may share it."""

    def __init__(self, *, hold: bool) -> None:
        self._hold, self._is_batch = hold, False
        self.receipts: dict[int, Receipt] = {}
        """The receipts by the `id` of their deliveries, because hashing a large payload is slow."""

    def add_single(self, receipt: Receipt) -> None:
        """Record a message that the program has read singly, and has yet to acknowledge."""
        self.receipts[id(receipt[0])], self._is_batch = receipt, False

    def add_batch(self, receipts: Iterable[Receipt]) -> None:
        """Record messages that the program has read as a batch, and has yet to acknowledge."""
        self._is_batch = True
        for receipt in receipts:
            self.receipts[id(receipt[0])] = receipt

    def remove(self, receipts: Iterable[Receipt]) -> None:
        """Stop tracking messages that are acknowledged, or that an interrupted read puts back."""
        for receipt in receipts:
            self.receipts.pop(id(receipt[0]), None)

    def select(self, deliveries: Sequence[Delivery]) -> list[Receipt]:
        """Return the receipts of ``deliveries``, or all outstanding ones if none are given.

        Raises `ConfigurationError` where that could acknowledge an unprocessed message.
        """
        if deliveries and self._is_batch and self.receipts and not self._hold:
            # A batch is acknowledged only as a whole. If all messages failed,
            # `acknowledge(*successes)` would have no arguments, and so would acknowledge them all.
            raise zt.ConfigurationError(
                "a batch is acknowledged as a whole: call acknowledge() without arguments, or pass"
                " hold=True to subscribe if you acknowledge single messages"
            )
        if deliveries:
            return [
                receipt
                for delivery in deliveries
                if (receipt := self.receipts.get(id(delivery)) or self._find_copy(delivery))
            ]
        if self._hold and self.receipts:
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
        # A delivery that has returned from another process is a copy, so it is found by equality.
        receipts = list(self.receipts.values())
        return next((receipt for receipt in receipts if receipt[0] == delivery), None)

    def warn(self, topic: str) -> None:
        """Warn of the oldest message that is unacknowledged when the `subscribe` block ends."""
        if receipts := list(self.receipts.values()):
            _logger.warning(
                "the message at offset %d of %r is not acknowledged, and will come again:"
                " if it is processed, call acknowledge() before you leave the block",
                receipts[0][0].offset,
                topic,
            )


def unacknowledged() -> zt.ConfigurationError:
    """Return the error for a read while the previous message or batch is unacknowledged."""
    return zt.ConfigurationError(_UNACKNOWLEDGED)


def check_count(count_max: object) -> None:
    """Raise `ConfigurationError` unless ``count_max`` can be the size of a batch."""
    if not isinstance(count_max, int) or count_max < 1:
        raise zt.ConfigurationError(f"count_max must be a number of 1 or more, not {count_max!r}")
