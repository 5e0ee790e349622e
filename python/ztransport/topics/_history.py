"""The consumed messages that a new broker keeps for subscribers of its predecessor."""

from __future__ import annotations

from collections import deque

from ztransport.topics._budget import Budget
from ztransport.topics._memory import MESSAGE_OVERHEAD


class History:
    """The messages that directly precede a partition's queue, oldest first.

    They are no part of the queue: they only use the space that it leaves free. They stay charged
    to the budget until they are dropped here.
    """

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self.messages: deque[bytes] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self.messages)

    @property
    def cost(self) -> int:
        """The bytes that the messages take from the budget."""
        return self._bytes + MESSAGE_OVERHEAD * len(self)

    def extend(self, messages: list[bytes], size: int) -> None:
        """Add messages that were removed from the queue, and have ``size`` bytes in all."""
        self.messages += messages
        self._bytes += size

    def trim(self, count_max: float, bytes_max: float) -> None:
        """Drop the oldest messages until the rest is within these bounds."""
        messages = self.messages
        while messages and (self._bytes > bytes_max or len(messages) > count_max):
            size = len(messages.popleft())
            self._bytes -= size
            self._budget.free += size + MESSAGE_OVERHEAD

    def clear(self) -> None:
        """Drop all messages."""
        self._budget.free += self.cost
        self.messages.clear()
        self._bytes = 0

    def take_newest(self, count: int) -> list[bytes]:
        """Remove up to ``count`` of the newest messages, and return them oldest first."""
        taken = [self.messages.pop() for _ in range(min(count, len(self)))]
        self._bytes -= sum(map(len, taken))
        return taken[::-1]
