"""Reads the store for the streams that are behind, without holding up any other client."""

import time
from contextlib import ExitStack
from typing import Final, NamedTuple

import trio

from ztransport._backends.trio_waiting import WaitedThread
from ztransport.topics._log.log import Log
from ztransport.topics._table import Table

_SLICE_SECONDS: Final = 0.002  # After reads of this long, the loop serves others.
_SLOW_SECONDS: Final = 0.02  # A read that takes longer has waited for the disk.
_KEPT_BYTES_MAX: Final = 16 << 20
_MESSAGE_OVERHEAD: Final = 48  # What Python needs for a message besides its payload.


class _Unsent(NamedTuple):
    messages: list[bytes]
    size: int


class Backlogs:
    """The streams take turns at the store, and share one bounded memory for what they have read.

    Reads run on the event loop, which is cheapest while the files are cached. Once a read has been
    slow, the next ones run in a thread, until one is quick again.
    """

    def __init__(self, table: Table) -> None:
        self._history = table.history
        self._may_be_slow = table.store.is_durable
        self._queue = trio.Lock()
        self._slice_end = 0.0
        """The value of `History.seconds` from which a reader must wait for its turn."""
        self._is_slow = False
        self._resources = ExitStack()
        self._thread = self._resources.enter_context(WaitedThread("backlog"))
        self._kept: dict[object, _Unsent] = {}
        self._kept_bytes = 0

    def close(self) -> None:
        self._resources.close()

    async def wait_turn(self) -> None:
        """Wait until the caller may read the store on the event loop."""
        if self._history.seconds >= self._slice_end:
            async with self._queue:  # Each holder runs in another iteration of the loop.
                self._slice_end = self._history.seconds + _SLICE_SECONDS

    async def read(self, log: Log, offset: int) -> list[bytes]:
        """Return some messages from ``offset`` on; none if that one is deleted or damaged."""
        if not self._is_slow:
            await self.wait_turn()
        if not self._is_slow:
            began = time.monotonic()
            messages = self._history.read(log, offset)
            self._note_duration(began)
            return messages
        async with self._queue:
            began = time.monotonic()
            messages = await self._history.read_in_thread(log, offset, self._thread.run)
            self._note_duration(began)
            return messages

    def _note_duration(self, began: float) -> None:
        self._is_slow = self._may_be_slow and time.monotonic() - began > _SLOW_SECONDS

    def keep(self, owner: object, messages: list[bytes]) -> None:
        """Keep the messages for which a stream lacks credit, unless newer ones displace them."""
        size = sum(map(len, messages)) + _MESSAGE_OVERHEAD * len(messages)
        self._kept[owner] = _Unsent(messages, size)
        self._kept_bytes += size
        while self._kept_bytes > _KEPT_BYTES_MAX:
            self.take(next(iter(self._kept)))

    def take(self, owner: object) -> list[bytes]:
        """Remove and return what `keep` has kept. The owner must read the rest again."""
        unsent = self._kept.pop(owner, None)
        if unsent is None:
            return []
        self._kept_bytes -= unsent.size
        return unsent.messages
