"""Pushes a partition's messages to its subscribers, and cuts off those that have stalled."""

from __future__ import annotations

import contextvars
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final, NamedTuple

import trio

import ztransport as zt
from ztransport import serving
from ztransport._broker.wire import READER_KEY
from ztransport._core.progress import Watch
from ztransport._ztransport import Notifier
from ztransport.broker._gaps import Acknowledge
from ztransport.topics._cursors import Cursor
from ztransport.topics._queue import Queue

STOPPING: Final = "the broker is stopping: publish and subscribe elsewhere"

_PUSH_MESSAGES_MAX: Final = 4_096
"""The maximum batch of messages for one subscriber."""

_BURST_GAP_SECONDS: Final = 25e-6
"""Messages that follow each other this closely have arrived together, and are sent as a batch."""

_LONE_FOLLOWERS_MAX: Final = 8
"""Up to this many subscribers, the publish handler delivers inline. More would delay its reply."""


class StallRule(NamedTuple):
    """When a subscriber with a backlog is cut off: after ``seconds`` without any progress."""

    seconds: float
    applies_with_space: bool
    """Whether a stalled subscriber is cut off even while the queue is not full."""
    cut_off: Callable[[zt.Stream, Queue, str], zt.Error]
    """Returns the error for a stalled stream, given the reason's label in the metrics."""


class Feed:
    """Sends new messages to all subscribers of a partition that are up to date, from one task.

    Waking a task for each subscriber would cost more than the message. Waking even one is much of
    the cost of a lone message, so the publish handler delivers inline unless there is a burst.
    """

    def __init__(self, queue: Queue, node: zt.Node) -> None:
        self.queue = queue
        self._offset = queue.end
        self._followers: dict[zt.Stream, Sender] = {}
        self._has_task = False
        self._due = Notifier(node.engine)  # It wakes a task without Trio's Python code.
        self._lone_from = -math.inf
        """The time from which the publish handler may deliver a new message inline. It is infinite
        while messages come in bursts, which a task sends in batches.
        """

    def add(self, stream: zt.Stream, sender: Sender) -> None:
        """Push new messages to an up-to-date subscriber, until it lacks credit for one."""
        self._push()
        self._followers[stream] = sender
        self.queue.watch(self._appended)

    def remove(self, stream: zt.Stream) -> None:
        """Stop pushing to a subscriber."""
        if self._followers.pop(stream, None) and not self._followers:
            self.queue.unwatch(self._appended)

    def _appended(self, messages: list[bytes]) -> None:
        """Send new messages inline, or leave them to `_push_bursts` if they are part of a burst.

        The queue calls this only while the feed has sent all earlier messages.
        """
        if len(self._followers) <= _LONE_FOLLOWERS_MAX and time.monotonic() >= self._lone_from:
            self._send(messages)
            self._lone_from = time.monotonic() + _BURST_GAP_SECONDS
            return
        self.queue.unwatch(self._appended)
        if self._has_task:
            self._due.notify()
        else:
            self._has_task = True
            next(iter(self._followers.values())).start(self._push_bursts)

    async def _push_bursts(self) -> None:
        """Send what has been queued at each wake-up, until the task's own subscription ends."""
        try:
            while True:
                # Inline delivery resumes only when a wake-up during a burst finds a single message.
                # A single message that closely follows an inline one begins a burst.
                is_lone = self.queue.end == self._offset + 1 and self._lone_from == math.inf
                self._lone_from = -math.inf if is_lone else math.inf
                self._push()
                await self._due.wait()
        finally:
            self._has_task = False
            self._push()

    def _push(self) -> None:
        queue = self.queue
        while self._followers and (messages := queue.read(self._offset, _PUSH_MESSAGES_MAX)):
            self._send(messages)
        self._offset = queue.end
        if self._followers:
            queue.watch(self._appended)

    def _send(self, messages: list[bytes]) -> None:
        self._offset += (count := len(messages))
        for stream in [*self._followers]:
            try:
                if stream.send_many_nowait(messages) == count:
                    continue
            except zt.Error:
                pass  # The sender will try again, and raise the error.
            sender = self._followers[stream]
            sender.start(sender.catch_up)
            self.remove(stream)


class Sender:
    """Serves one subscriber's stream.

    Tasks are most of the cost of a subscription's start and end. So a task starts only when the
    subscriber lacks credit, messages come in a burst, or the queue is full.
    """

    _tasks: trio.Nursery

    def __init__(self, stream: zt.Stream, cursor: Cursor, feed: Feed, rule: StallRule) -> None:
        self._stream, self._cursor, self._feed, self._rule = stream, cursor, feed, rule
        self._queue, self._start = feed.queue, cursor.offset
        self._context = contextvars.copy_context()
        self._watches: dict[str, Watch] = {}
        self._has_ended = False

    @property
    def _next_offset(self) -> int:
        # Subtract one: the stream's first message held the starting offset, not a queued message.
        return self._start + self._stream.sent_count - 1

    def _acknowledging(self, acknowledge: Acknowledge) -> AbstractContextManager[None]:
        """Forward the subscriber's acknowledgements as offsets, inside a ``with`` block."""
        cursor, base = self._cursor, self._start - 1
        return self._stream.on_acknowledged(lambda count: acknowledge(cursor, base + count))

    async def run(self, first: bytes, acknowledge: Acknowledge) -> None:
        """Send ``first`` and then the queue's messages, until `stop` or the subscriber's finish."""
        with self._acknowledging(acknowledge):
            async with serving.tasks() as self._tasks:
                await self._stream.send(first)
                await self._follow_queue()
                if self._tasks.child_tasks:
                    self.stop()

    async def _follow_queue(self) -> None:
        start_watching = partial(self.start, self._watch_while_full)
        self._queue.on_full.add(start_watching)
        try:
            if not self._send_backlog():
                self.start(self.catch_up)
            async for _ in self._stream.batches():  # Any message reports progress.
                for watch in self._watches.values():
                    watch.restart()
        finally:
            self._has_ended = True
            self._queue.on_full.discard(start_watching)
            self._feed.remove(self._stream)

    def stop(self) -> None:
        """Make `run` return."""
        self._tasks.cancel_scope.cancel()

    async def finish(self) -> None:
        """End the stream after `run`, and wait for the acknowledgements of messages in flight.

        A drain finishes a stream only if it has sent everything, so a clean end shows that nothing
        is lost. A `ztransport.pubsub` client closes its side only when the program next reads,
        which a shutdown must not wait for. So its stream is reset once all is acknowledged.
        """
        stream, self._cursor.sent_until = self._stream, self._next_offset
        is_complete = self._next_offset == self._queue.end
        with self._acknowledging(self._queue.acknowledge_late):
            if stream.is_peer_finished or is_complete:
                stream.finish()
            if stream.is_peer_finished or (is_complete and READER_KEY not in stream.metadata):
                await stream.acknowledged(stream.sent_count)
                return
            if stream.sent_count > 1:  # The stream's first message is only a header.
                await stream.acknowledged(stream.sent_count)
            stream.reset(zt.ShuttingDown(STOPPING).passed_on())

    def start(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start a task that ends with the subscription, and runs in the subscription's context.

        The caller may be a publish handler, whose context variables the task must not inherit.
        """
        self._context.run(self._tasks.start_soon, task)

    def _send_backlog(self) -> bool:
        """Send what the subscriber's credit allows, and return whether it is up to date."""
        while messages := self._queue.read(self._next_offset, _PUSH_MESSAGES_MAX):
            if self._stream.send_many_nowait(messages) < len(messages):
                return False
        if not self._has_ended:
            self._feed.add(self._stream, self)
        return True

    async def catch_up(self) -> None:
        """Send the backlog as the subscriber grants credit."""
        while not self._send_backlog():
            if not self._rule.applies_with_space:
                await self._stream.wait_room()
            elif await self._stalls_before(self._stream.wait_room, "credit_timeout"):
                raise self._rule.cut_off(self._stream, self._queue, "credit_timeout")

    async def _watch_while_full(self) -> None:
        """Cut off the subscriber if it makes no progress after the queue has refused a message.

        The timeout runs for every lagging subscriber, not only the slowest. Those that stall
        together would otherwise keep the queue full for one timeout each.
        """
        stream, queue = self._stream, self._queue
        while True:
            acknowledged = partial(stream.acknowledged, max(stream.acknowledged_count, 1) + 1)
            is_behind = self._cursor.offset < queue.end
            if is_behind and await self._stalls_before(acknowledged, "queue_full"):
                if not (queue.is_full or self._rule.applies_with_space):
                    await queue.refused.park()  # The stall delays no publisher yet.
                if not self._watches["queue_full"].pause():
                    raise self._rule.cut_off(stream, queue, "queue_full")
            await queue.refused.park()

    async def _stalls_before(self, event: Callable[[], Awaitable[None]], reason: str) -> bool:
        """Wait for ``event``, and return `True` if the subscriber's stall timeout passes first."""
        watch = self._watches[reason] = Watch(self._stream, self._rule.seconds)
        while seconds := watch.pause():
            with trio.move_on_after(seconds):
                await event()
                return False
        return True
