"""Reads a log's stored messages, and looks up their times and sizes."""

import logging
import math
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable

from ztransport.topics._log.log import Log
from ztransport.topics._records import Head
from ztransport.topics._stores.protocol import Damaged, Store

_logger = logging.getLogger("ztransport.broker")


class History:
    """All reads of messages go through here. A log itself never reads."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.seconds = 0.0
        """How long all reads have taken."""

    def heads(self, log: Log, offset: int, count: int) -> list[Head]:
        """Describe up to ``count`` batches, from the one that has the stored ``offset``."""
        began = time.monotonic()
        heads = self._store.heads(log.id, offset, count)
        self.seconds += time.monotonic() - began
        return heads

    def read(self, log: Log, offset: int, end: int | None = None) -> list[bytes]:
        """Return some messages from ``offset`` on; none if that one is deleted or damaged."""
        if not log.messages.is_readable(offset):
            return []
        began = time.monotonic()
        try:
            return self._store.read(log.id, offset, log.messages.end if end is None else end)
        except Damaged as damage:
            _note_damage(log, offset, damage.end)
            return []
        finally:
            self.seconds += time.monotonic() - began

    async def read_in_thread(
        self, log: Log, offset: int, run: Callable[[Callable[[], None]], Awaitable[None]]
    ) -> list[bytes]:
        """Like `read`, but ``run`` calls the store in a thread."""
        messages: list[bytes] = []
        if not log.messages.is_readable(offset):
            return messages
        read = self._store.prepare_read(log.id, offset, log.messages.end)
        try:
            await run(lambda: messages.extend(read()))
        except Damaged as damage:
            if log.messages.is_readable(offset):  # Otherwise it has just been deleted.
                _note_damage(log, offset, damage.end)
        return messages

    def time_at(self, log: Log, offset: int) -> float:
        """Return when the message at a stored ``offset`` was stored."""
        return self.heads(log, offset, 1)[0].time

    def time_before(self, log: Log, offset: int) -> float | None:
        """Return an upper bound for the time of the message before ``offset``, if there was one."""
        messages = log.messages
        if offset <= messages.origin:
            return None
        if offset >= messages.end:
            return messages.stored_at
        return self.time_at(log, max(messages.begin, offset - 1))

    def total_at(self, log: Log, offset: int) -> int:
        """Return the payload bytes before ``offset``, or before the oldest message."""
        messages = log.messages
        if offset <= messages.begin:
            return messages.begin_total
        if offset >= messages.end:
            return messages.end_total
        (head,) = self.heads(log, offset, 1)
        return head.total - sum(map(len, self.read(log, offset, head.end)))

    def bytes_from(self, log: Log, offset: int) -> int:
        """Return the payload bytes of the stored messages from ``offset`` on."""
        return log.messages.end_total - self.total_at(log, offset)

    def offset_at(self, log: Log, moment: float, end: int | None = None) -> int:
        """Return the first offset that was stored at ``moment`` or later, but at most ``end``."""
        messages = log.messages
        if end is None:
            end = messages.end
        if moment <= max(0.0, messages.oldest_time):
            return messages.begin
        if moment > (messages.stored_at or -math.inf):
            return end
        offsets = range(messages.begin, end)
        return messages.begin + bisect_left(offsets, moment, key=lambda at: self.time_at(log, at))

    def backlog(self, log: Log) -> tuple[int, int]:
        """Return the number and the payload bytes of the messages that are unacknowledged."""
        subscribers = log.subscribers
        offset = subscribers.committed()
        if offset != subscribers.counted[0]:
            subscribers.note_count(offset, self.total_at(log, offset))
        _, total = subscribers.counted
        return log.messages.next - offset, log.messages.next_total - total


def _note_damage(log: Log, begin: int, end: int) -> None:
    _logger.error("%s is damaged: offsets %d to %d are lost", log.label, begin, end - 1)
    log.messages.note_damage(begin, end)
