"""The blocking subscriber, which reads ahead because a visit to the background loop is costly.

A signal handler may raise anywhere in the program's thread. So the loop stores what it has read
before the thread learns of it, and an interrupted read puts its messages back.
`ztransport.sync._reading` lists the points at which Python runs such handlers.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import islice
from time import monotonic
from typing import Final, Self

import ztransport as zt
from ztransport._broker.wire import DROPPED, MISROUTED
from ztransport._public import public
from ztransport.pubsub._deliveries import (
    Delivery,
    Outstanding,
    Receipt,
    check_count,
    unacknowledged,
)
from ztransport.pubsub._merge import Merge
from ztransport.pubsub._reader import OnGap
from ztransport.sync._concurrency import Queue
from ztransport.sync._loop import BackgroundLoop, acquire, expired, time_left, wait_slice
from ztransport.sync._proxy import SharedExitStack

_AHEAD_MIN: Final = 2
"""Only an attempt to take a second message shows that the first one has emptied its stream."""

_AHEAD_MAX: Final = 1_000

_AHEAD_SECONDS: Final = 0.02
"""The time for which the messages of one visit should last. A partition whose messages arrive
meanwhile must wait that long for its turn.
"""

_FLUSH_SECONDS: Final = 0.02
"""How long acknowledgements wait for the next visit, before the loop collects them by itself."""

_ALIVE_SECONDS: Final = 1.0
"""How often a waiting thread checks that the loop has not died."""


class ReadAhead:
    """A subscription in the background loop, and the queues through which threads use it.

    The coroutines run in the loop, and the other public methods in the program's threads.
    """

    _merge: Merge

    def __init__(
        self, loop: BackgroundLoop, on_gap: OnGap | None, *, must_acknowledge: bool
    ) -> None:
        if inspect.iscoroutinefunction(on_gap):
            raise zt.ConfigurationError("a blocking subscriber's on_gap must not be an `async def`")
        self._loop, self._on_gap, self._must_acknowledge = loop, on_gap, must_acknowledge
        self._stack = SharedExitStack()
        self.unread: deque[Receipt] = deque()
        self._gaps: deque[int | zt.Rejected | None] = deque()
        """The arguments for ``on_gap``, and the errors for losses. They precede `unread`."""
        self._processed: deque[Receipt] = deque()
        self._ahead, self._fetched_at, self._flush_at = 1, -math.inf, -math.inf
        self._watcher: asyncio.Task[None] | None = None
        self._wanted = 0
        """The most messages that a thread takes, while it waits for `_watcher`."""
        self._wakeups: Queue[None] = loop.concurrency.new_queue()

    @property
    def is_closed(self) -> bool:
        """Whether the subscription has ended."""
        return self._merge.is_closed

    async def open(self, opening: Callable[..., AbstractAsyncContextManager[Merge]]) -> None:
        """Subscribe until `close`."""
        on_gap = None if self._on_gap is None else self._gaps.append
        self._merge = await self._stack.enter_async_context(opening(on_gap=on_gap))
        self._stack.callback(self._flush)
        # At the interpreter's exit, the node's drain would wait for a daemon thread's subscription.
        self._loop.open_things.add(self._stack)
        self._stack.callback(self._loop.open_things.discard, self._stack)

    async def close(self) -> None:
        """Send the last acknowledgements, and end the subscription if it has begun."""
        await self._stack.aclose()

    def fill(self, count_max: int) -> bool:
        """Report the gaps, and wait until a message is `unread`. Return `False` at the end."""
        while True:
            if self._gaps:
                self.report_gaps()
            if self.unread or self._merge.is_closed:
                return not self._merge.is_closed
            growth = _AHEAD_SECONDS / max(monotonic() - self._fetched_at, _AHEAD_SECONDS / 2)
            self._ahead = min(max(math.ceil(self._ahead * growth), _AHEAD_MIN), _AHEAD_MAX)
            if self._watcher is None:
                self._loop.run(self._fetch, max(count_max, self._ahead))
            else:
                self._wait_for_watcher(max(count_max, self._ahead))

    def _wait_for_watcher(self, count_max: int) -> None:
        self._loop._check_caller()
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
            self._gaps.append(error)  # It is raised only once, and the thread may be interrupted.
            return
        if first is not None:
            self._store(first, count_max)
            if self._watcher is None and self._merge.is_idle:
                self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Deliver messages to a thread that keeps up with them, which saves it a visit for each.

        The task ends as soon as the thread is busy. The next visit handles gaps and errors.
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
        # The count grows only while it is reached, so a burst after a calm time starts slowly.
        self._ahead, self._fetched_at = min(self._ahead, len(receipts)), monotonic()

    def _has_gaps(self) -> bool:
        return bool(self._gaps)

    def acknowledge(self, receipts: Iterable[Receipt]) -> None:
        """Have the loop acknowledge messages soon."""
        self._processed += receipts
        if (now := monotonic()) >= self._flush_at:
            self._loop.soon_if_running(self._flush_later)
            self._flush_at = now + _FLUSH_SECONDS

    def _flush_later(self) -> None:
        asyncio.get_running_loop().call_later(_FLUSH_SECONDS, self._flush)

    def _flush(self) -> None:
        if count := len(self._processed):
            self._merge.acknowledge([self._processed.popleft() for _ in range(count)])

    def unsubscribe(self) -> None:
        """Give up the place at the broker."""
        self._loop.run(self._unsubscribe)

    async def _unsubscribe(self) -> None:
        self._flush()
        await self._merge.unsubscribe()


@public("ztransport.pubsub.sync")
class Subscriber:
    """A blocking iterator of `Delivery`. Create one with `subscribe`."""

    def __init__(self, ahead: ReadAhead, *, durable: bool, hold: bool) -> None:
        self._ahead, self._hold, self._is_exclusive = ahead, hold, durable and not hold
        self._outstanding = Outstanding(hold=hold)
        self._taking = iter(ahead.unread.popleft, None)
        self._turn = threading.RLock()

    def __iter__(self) -> Self:
        """Iterate over the messages."""
        return self

    def __next__(self) -> Delivery:
        """Return the next message. An interrupted call consumes none."""
        # This repeats `_read_batch` for one message, because the lists would double its cost.
        ahead, outstanding, receipt = self._ahead, self._outstanding, None
        try:
            try:
                if not self._turn.acquire(blocking=False):
                    acquire(self._turn)
                if self._is_exclusive and outstanding.receipts and not ahead.is_closed:
                    raise unacknowledged()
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

        It waits only for a list's first message. `acknowledge` acknowledges the whole list.

        Args:
            count_max: The most messages in one list. Default: 1,000.

        Raises:
            ConfigurationError: ``count_max`` is less than 1.

        Example::

            for batch in orders.batches(100):
                print([order.payload for order in batch])
                orders.acknowledge()
        """
        check_count(count_max)
        return iter(partial(self._read_batch, count_max), [])

    def _read_batch(self, count_max: int) -> list[Delivery]:
        """Return up to ``count_max`` messages, or none at the end."""
        ahead, taken = self._ahead, list[Receipt]()
        try:
            try:
                acquire(self._turn)
                if self._is_exclusive and self._outstanding.receipts and not ahead.is_closed:
                    raise unacknowledged()
                if ahead.fill(count_max):
                    taken += islice(self._taking, min(count_max, len(ahead.unread)))
                if self._is_exclusive or self._hold:
                    self._outstanding.add_batch(taken)
            finally:
                try:  # noqa: SIM105 - only the lock knows whether a signal came before it was taken
                    self._turn.release()
                except RuntimeError:
                    pass
            return [receipt[0] for receipt in taken]
        except BaseException:
            self._put_back(taken)
            raise

    def _put_back(self, receipts: list[Receipt]) -> None:
        self._ahead.unread.extendleft(reversed(receipts))
        self._outstanding.remove(receipts)

    def acknowledge(self, *deliveries: Delivery) -> None:
        """Acknowledge processed messages, as `ztransport.pubsub.Subscriber.acknowledge` does.

        Any thread may call it, and it never waits.

        Args:
            deliveries: The messages, in any order. Default: the last message or batch that was
                read. With ``hold=True``, there is no default.

        Raises:
            ConfigurationError: No message is given although the subscriber holds some, the messages
                of a batch are given without ``hold=True``, or an argument is no `Delivery`.

        Example::

            for order in orders:
                print(order.payload)
                orders.acknowledge()
        """
        outstanding = self._outstanding.receipts
        if self._is_exclusive and not deliveries and outstanding:
            self._ahead.acknowledge(outstanding.values())
            outstanding.clear()
        elif receipts := self._outstanding.select(deliveries):
            self._ahead.acknowledge(receipts)
            self._outstanding.remove(receipts)

    def unsubscribe(self) -> None:
        """Give up the place at the broker, and end the iteration. Waits while it is unreachable.

        Any thread may call it. It acknowledges nothing.
        """
        if not self._ahead.is_closed:
            self._ahead.unsubscribe()

    def _warn_of_unacknowledged(self, topic: str) -> None:
        self._outstanding.warn(topic)
