"""Reads ahead for a blocking subscriber, because a visit to the background loop is costly.

A *visit* is a call of `BackgroundLoop.run`: the thread wakes the loop, and waits for a task there.
A signal handler may raise anywhere in the program's thread, so the loop stores what it has read
before the thread learns of it.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import queue
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from time import monotonic
from typing import Final

import ztransport as zt
from ztransport._broker.wire import DROPPED, MISROUTED
from ztransport.pubsub._deliveries import Outstanding, Receipt
from ztransport.pubsub._delivery import Delivery
from ztransport.pubsub._draining import end_in_drain
from ztransport.pubsub._forgotten import watching_for_forgotten
from ztransport.pubsub._merge import Merge
from ztransport.pubsub._reader import OnGap
from ztransport.pubsub._replica_merge import ReplicaMerge
from ztransport.sync._concurrency import Queue
from ztransport.sync._loop import BackgroundLoop, expired, time_left, wait_slice
from ztransport.sync._proxy import SharedExitStack

_AHEAD_MIN: Final = 2
"""The fewest messages that one fetch asks for. Only the read of a second message shows that the
first has emptied its stream, which lets `_watch` start.
"""

_AHEAD_MAX: Final = 1_000

_AHEAD_SECONDS: Final = 0.02
"""The read-ahead is sized to keep the program busy for this long. More would delay the messages
that arrive meanwhile in other partitions.
"""

_FLUSH_SECONDS: Final = 0.02
"""How long a thread's acknowledgements may wait for its next fetch, before a timer in the
background loop sends them.
"""

_ALIVE_SECONDS: Final = 1.0
"""How often a waiting thread checks that the loop has not died."""


class ReadAhead:
    """A subscription in the background loop, and the queues through which threads use it.

    The coroutines run in the loop, and the other public methods in the program's threads.
    """

    _merge: Merge

    def __init__(
        self, loop: BackgroundLoop, on_gap: OnGap | None, *, durable: bool, hold: bool
    ) -> None:
        if inspect.iscoroutinefunction(on_gap):
            raise zt.ConfigurationError("a blocking subscriber's on_gap must not be an `async def`")
        self.loop, self._on_gap, self._must_acknowledge = loop, on_gap, durable or hold
        self.outstanding = Outstanding(hold=hold)
        self._thread = loop.threads.current()
        self._stack = SharedExitStack()
        self.unread: deque[Receipt] = deque()
        self._gaps: deque[int | zt.Rejected | None] = deque()
        """The gaps to report before any message in `unread`: each is an argument for ``on_gap``, or
        an error to raise.
        """
        self._processed: deque[Receipt] = deque()
        self._ahead, self._fetched_at, self._flush_at = 1, -math.inf, -math.inf
        self._watcher: asyncio.Task[None] | None = None
        self._wanted = 0
        """How many messages a thread wants while it waits for `_watcher`; 0 if none waits."""
        self._wakeups: Queue[None] = loop.concurrency.new_queue()

    @property
    def is_closed(self) -> bool:
        """Whether the subscription has ended."""
        return self._merge.is_closed

    async def open(self, opening: Callable[..., AbstractAsyncContextManager[Merge]]) -> None:
        """Open the subscription in the background loop, where it lasts until `close`."""
        on_gap = None if self._on_gap is None else self._gaps.append
        self._merge = await self._stack.enter_async_context(opening(on_gap=on_gap))
        self._stack.callback(self._flush)
        self._stack.enter_context(watching_for_forgotten(self._merge, self.outstanding))
        end_in_drain(self._merge, self._thread, self._has_unacknowledged, self._give_back_unread)
        # The loop closes its `open_things` at the interpreter's exit. A daemon thread's
        # subscription would otherwise stay open, and hold up the node's drain.
        self.loop.open_things.add(self._stack)
        self._stack.callback(self.loop.open_things.discard, self._stack)

    def _has_unacknowledged(self) -> bool:
        # A thread queues an acknowledgement before it removes the receipt, so this order sees both.
        has_receipts = bool(self.outstanding.receipts)
        self._flush()
        return has_receipts

    def _give_back_unread(self) -> None:
        """Let a draining replica give up the partitions of which it has only read ahead."""
        # A thread that has yet to notice the drain may still take from `unread`. Without `hold`,
        # an unacknowledged message shows that none is about to.
        is_safe = not self.outstanding.hold and self.outstanding.receipts
        if isinstance(self._merge, ReplicaMerge) and is_safe and self.unread:
            self._merge.give_back(list(self.unread))
            self.unread.clear()

    async def close(self) -> None:
        """Send the last acknowledgements, and end the subscription if it has begun."""
        await self._stack.aclose()

    def fill(self, count_max: int) -> bool:
        """Report pending gaps, and wait until `unread` has a message. Return `False` if ended."""
        merge = self._merge
        while True:
            if self._gaps:
                self.report_gaps()
            if merge.is_stopped or merge.is_closed:
                return False
            if self.unread:
                return True
            growth = _AHEAD_SECONDS / max(monotonic() - self._fetched_at, _AHEAD_SECONDS / 2)
            self._ahead = min(max(math.ceil(self._ahead * growth), _AHEAD_MIN), _AHEAD_MAX)
            if self._watcher is None:
                self.loop.run(self._fetch, max(count_max, self._ahead))
            else:
                self._wait_for_watcher(max(count_max, self._ahead))

    def _wait_for_watcher(self, count_max: int) -> None:
        self.loop._check_caller()
        try:
            self._wanted = count_max
            if self._watcher is not None and not self.unread:
                if (seconds := time_left(wait_slice() or _ALIVE_SECONDS)) == 0:
                    raise expired()
                self._wakeups.get(timeout=seconds)
        except queue.Empty:
            pass
        finally:
            self._wanted = 0

    def report_gaps(self) -> None:
        """Call ``on_gap`` for each gap, or raise its error. A failed call is repeated next time."""
        while self._gaps:
            if isinstance(gap := self._gaps[0], zt.Rejected):
                del self._gaps[0]
                raise gap
            assert self._on_gap is not None
            self._on_gap(gap)
            del self._gaps[0]

    async def _fetch(self, count_max: int) -> None:
        self._flush()
        if self.unread or self._gaps:  # The visit of an interrupted read has brought these.
            return
        if (first := self._merge.take()) is not None:
            self._store(first, count_max)
            return
        try:
            first = await self._merge.wait_for_message(until=self._has_gaps)
        except zt.Rejected as error:
            if error.code not in {DROPPED, MISROUTED}:
                raise
            # The error is queued, because the merge raises it only once, and the thread may be
            # interrupted.
            self._gaps.append(error)
            return
        if first is not None:
            self._store(first, count_max)
            if self._watcher is None and self._merge.is_idle:
                self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Hand new messages to a thread that is waiting for them, so that it need not fetch each.

        The task ends once a message finds the thread busy. Gaps and errors are left to `_fetch`.
        """
        merge = self._merge
        try:
            while merge.is_idle:
                await merge.changed.wait()
                if not (count_max := self._wanted) or self.unread:
                    break
                if (first := merge.take()) is not None:
                    self._store(first, count_max)
                    self._wakeups.put(None)
        except zt.Closed:
            pass
        finally:
            self._watcher = None
            if self._wanted:
                self._wakeups.put(None)

    def _store(self, first: Delivery, count_max: int) -> None:
        receipts = self._merge.complete_batch(first, count_max)
        if not self._must_acknowledge:
            self._merge.acknowledge(receipts)
        self.unread += receipts
        # The read-ahead shrinks to what has arrived, so a burst after an idle time starts slowly.
        self._ahead, self._fetched_at = min(self._ahead, len(receipts)), monotonic()

    def _has_gaps(self) -> bool:
        return bool(self._gaps)

    def acknowledge(self, receipts: Iterable[Receipt]) -> None:
        """Queue acknowledgements for the background loop, which applies them in batches."""
        self._processed += receipts
        if (now := monotonic()) >= self._flush_at:
            self.loop.soon_if_running(self._flush_later)
            self._flush_at = now + _FLUSH_SECONDS

    def _flush_later(self) -> None:
        asyncio.get_running_loop().call_later(_FLUSH_SECONDS, self._flush)

    def _flush(self) -> None:
        if count := len(self._processed):
            self._merge.acknowledge([self._processed.popleft() for _ in range(count)])

    def unsubscribe(self) -> None:
        """Delete the committed offset at the broker."""
        if self.is_closed:
            self._merge.check_not_drained()
        else:
            self.loop.run(self._unsubscribe)

    async def _unsubscribe(self) -> None:
        self._flush()
        await self._merge.unsubscribe()
