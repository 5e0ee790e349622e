"""The broker's server: it handles the subjects of topics, and shuts down gracefully."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Final, Unpack
from weakref import WeakValueDictionary

import trio

import ztransport as zt
from ztransport import serving
from ztransport._broker import hooks, layouts, refusals, wire
from ztransport._broker.delegation import Delegation
from ztransport._broker.departures import Departures
from ztransport._public import public
from ztransport._security import TLSConfig
from ztransport.broker._delivery import STOPPING, Feed, Sender, StallRule
from ztransport.broker._gaps import Gap
from ztransport.broker._leftovers import Leftovers
from ztransport.broker._misrouting import Misrouting
from ztransport.config import DRAIN_TIMEOUT_SECONDS, NodeSettings
from ztransport.topics import Topics, partition_of
from ztransport.topics._backpressure import HoldTime
from ztransport.topics._cursors import Cursor
from ztransport.topics._partition import queue_of
from ztransport.topics._queue import Queue
from ztransport.topics._table import MEMORY_FULL, Table
from ztransport.topics._topics import table_of

CREDIT_TIMEOUT_SECONDS: Final = 5.0
"""How long a subscriber may make no progress while the queue is full, by default."""

SUBSCRIBER_GRACE_SECONDS: Final = math.inf
"""The default time for which a disconnected subscriber's offset, and its unread messages, are kept.
"""

SUBSCRIBER_HOLD_SECONDS: Final = 20.0
"""How long a full partition makes its publishers wait for an absent subscriber, by default.

A subscriber needs 15 seconds to abandon a frozen gateway. One that hangs costs this time plus
`CREDIT_TIMEOUT_SECONDS`, which is within the default timeout of `ztransport.pubsub.publish`.
"""

_TIDY_SECONDS: Final = 60.0
"""How often `Table.tidy` runs. Until its first run, a new broker keeps consumed messages for
subscribers that are still reconnecting.
"""

_LAZY_STALL_SECONDS_MIN: Final = 1.0
"""The shortest ``credit_timeout`` with which subscribers may delay their acknowledgements. With a
shorter one, such a delay could be mistaken for a stall.
"""

_PARTITION_CHOICES: Final = frozenset({"partition", "key", wire.READER_KEY})
"""The metadata keys that show that a stream means one partition, and not the whole topic."""

_DELIVERY_SHARE: Final = 0.8
"""The share of ``drain_timeout`` for delivering queued messages. The rest is for running calls, and
for closing the connections.
"""

_logger = logging.getLogger("ztransport.broker")


@public("ztransport.broker")
class Broker:
    """Serves topics on a node. Create one with `open_broker`."""

    def __init__(
        self,
        node: zt.Node,
        topics: Topics,
        credit_timeout: float | None,
        subscriber_grace: float = SUBSCRIBER_GRACE_SECONDS,
        *,
        subscriber_hold: float = SUBSCRIBER_HOLD_SECONDS,
        gateways: Iterable[str] = (),
    ) -> None:
        self._delegation = Delegation(gateways, node)
        self.node = node
        """The broker's node, to which you can add handlers."""
        self.topics = topics
        """The queues that the broker serves."""
        self._table = table_of(topics)
        seconds = CREDIT_TIMEOUT_SECONDS if credit_timeout is None else credit_timeout
        self._stall_rule = StallRule(seconds, credit_timeout is not None, self._cut_off)
        self._cuts = {"queue_full": 0, "credit_timeout": 0}
        self._subscriber_grace = subscriber_grace
        self._is_draining = False
        self._has_drained = False
        self._publishers: set[trio.CancelScope] = set()
        self._subscribers: dict[zt.Stream, Sender] = {}
        self._feeds: WeakValueDictionary[Queue, Feed] = WeakValueDictionary()
        self._departures: WeakValueDictionary[tuple[Queue, str | None], Departures] = (
            WeakValueDictionary()
        )
        self._layouts = layouts.Layouts(node, topics.partitions)
        self._partitions_check = self._layouts.partitions_check
        self._misrouting = Misrouting(node, topics.partitions, self._table, self._layouts)
        self._leftovers = Leftovers(self._table)
        self._table.set_hold(HoldTime(subscriber_hold, trio.lowlevel.current_clock().current_time))
        self._table.set_grace(subscriber_grace)
        hooks.add_metrics(node, self._samples)
        node.handle("publish", self._publish_one)
        node.handle_stream("publish", self._publish)
        node.handle_stream("subscribe", self._subscribe)
        node.handle("epoch", lambda _: self.topics.epoch)

    def _publish_one(self, message: zt.Message) -> bytes:
        if self._is_draining:  # The test is inline, because a call would slow every publish.
            self._refuse_when_draining()
        metadata = message.metadata
        if self._partitions_check.refused or wire.GATEWAY_KEY in metadata:
            self._partitions_check.check(message.peer, metadata)
        if self._misrouting.readers and message.peer not in self._layouts.unanimous:
            self._misrouting.check_publish(metadata.get("topic", b""), metadata)
        name, topics, payload = metadata.get("topic", b""), self.topics, message.payload
        # This fast path skips `Topics.using`, which is slow and only keeps the topic from being
        # removed. That cannot happen if the topic is in use or the message fits. A subclass may
        # override `using`, so it never gets the fast path.
        if type(topics) is Topics and (queues := self._table.topics.get(name)) is not None:
            is_routed = topics.partitions > 1 or "partition" in metadata
            queue = queues[partition_of(metadata, topics.partitions) if is_routed else 0]
            if not queue.unregistered and (self._table.users[name] or queue.has_space_for(payload)):
                if queue.append([payload]):
                    return wire.OFFSET.pack(queue.end - 1)
                raise self._full()
        with self._using(name, metadata) as queue:
            if queue.append([payload]):
                return wire.OFFSET.pack(queue.end - 1)
        raise self._full()

    @contextmanager
    def _using(self, topic: bytes, metadata: Mapping[str, bytes]) -> Iterator[Queue]:
        """Yield a partition's queue. If a limit refuses the topic, the caller gets that error."""
        try:
            with self.topics.using(topic, metadata) as partition:
                yield queue_of(partition)
        except (zt.Overloaded, zt.LimitExceeded) as error:
            error.passed_on()
            raise

    def _full(self) -> zt.Overloaded:
        text = MEMORY_FULL if self._table.budget.is_exhausted else refusals.QUEUE_FULL
        return zt.Overloaded(text).passed_on()

    async def _publish(self, stream: zt.Stream) -> None:
        self._refuse_when_draining()
        self._partitions_check.check_stream(stream)
        self._misrouting.check_publish(bytes(stream.payload), stream.metadata)
        with self._using(stream.payload, stream.metadata) as queue, trio.CancelScope() as scope:
            self._publishers.add(scope)
            try:
                await self._append(stream, queue)
            finally:
                self._publishers.remove(scope)
        if scope.cancelled_caught:
            self._refuse_when_draining()

    async def _append(self, stream: zt.Stream, queue: Queue) -> None:
        """Queue a stream's messages, and acknowledge exactly those that the queue has accepted."""
        queued, topic, is_direct = 0, bytes(stream.payload), wire.GATEWAY_KEY not in stream.metadata
        async for batch in stream.batches(hold=True):
            # The drain is checked again, because its cancellation does not reach a task that a
            # batch has already woken.
            self._refuse_when_draining()
            if self._misrouting.readers and (is_direct or not self._layouts.unanimous):
                self._misrouting.check_publish(topic, stream.metadata)
            taken = queue.append(batch)
            queued += taken
            stream.acknowledge(queued)
            if taken < len(batch):
                raise self._full()

    async def _subscribe(self, stream: zt.Stream) -> None:
        self._check_subscriber(stream)
        if wire.is_partitions_query(stream.metadata):
            await stream.send(wire.PARTITIONS.pack(self.topics.partitions))
            return
        self._check_partition_is_chosen(stream)
        name = self._delegation.name_of(stream) or None
        with self._using(stream.payload, stream.metadata) as queue:
            departures = self._departures.setdefault((queue, name), Departures(ends_at_finish=True))
            await departures.wait()
            self._check_subscriber(stream)
            with (
                self._misrouting.reading(stream, name),
                departures.of(stream),
                self._subscribed(stream, queue, name) as (cursor, gap),
            ):
                sender = await self._deliver(stream, queue, cursor, gap)
            await sender.finish()

    async def _deliver(self, stream: zt.Stream, queue: Queue, cursor: Cursor, gap: Gap) -> Sender:
        """Send messages until the subscriber unsubscribes, or `drain` stops the sender."""
        # The subscriber may batch its acknowledgements if the queue is large enough that the delay
        # cannot fill it.
        if self._stall_rule.seconds >= _LAZY_STALL_SECONDS_MIN and not self._is_draining:
            hooks.permit_lazy_acknowledgements(stream, *queue.capacity)
        first = self._first_message(stream, cursor.offset, gap.age)
        feed = self._feeds.setdefault(queue, Feed(queue, self.node))
        sender = self._subscribers[stream] = Sender(stream, cursor, feed, self._stall_rule)
        try:
            await sender.run(first, gap.until_reported(queue.acknowledge))
        finally:
            del self._subscribers[stream]
        return sender

    def _check_subscriber(self, stream: zt.Stream) -> None:
        """Refuse a stream whose gateway has the wrong partitions, or that a drain excludes.

        While a drain is delivering, subscribers may still connect to the topics that exist.
        """
        if self._has_drained or bytes(stream.payload) not in self._table.topics:
            self._refuse_when_draining()
        self._partitions_check.check_stream(stream)

    def _check_partition_is_chosen(self, stream: zt.Stream) -> None:
        if (count := self.topics.partitions) > 1 and _PARTITION_CHOICES.isdisjoint(stream.metadata):
            raise wire.bad_request(
                f"a stream reads only one of the topic's {count} partitions: give its number in the"
                " metadata partition, or read all with ztransport.pubsub.subscribe or"
                " ztransport.pubsub.sync.subscribe"
            )

    def _first_message(self, stream: zt.Stream, start: int, age: float) -> bytes:
        first, metadata = wire.OFFSET.pack(start), stream.metadata
        if wire.POSITION_KEY in metadata:
            first += self.topics.epoch
        if wire.PARTITIONS_KEY in metadata:
            first += wire.PARTITIONS.pack(self.topics.partitions)
        if wire.AGE_KEY in metadata:
            first += wire.AGE.pack(age)
        return first

    @contextmanager
    def _subscribed(
        self, stream: zt.Stream, queue: Queue, name: str | None
    ) -> Iterator[tuple[Cursor, Gap]]:
        """Give a stream a cursor during the block, which is kept afterwards unless unsubscribed."""
        grace, offset = self._subscriber_grace, self._requested_offset(stream)
        reader = wire.reader_of(stream.metadata)
        queue.check_name(name, stream.peer, reader)
        gap = Gap(queue, name, stream.metadata, offset)
        is_late = offset is None and wire.LATE_KEY in stream.metadata
        if is_late and queue.history is not None and not queue.cursors.knows(name):
            offset = 0  # A late subscriber replays the history, which others may have consumed.
        with queue.subscribe(name, grace, offset, stream.peer, reader) as cursor:
            queue.backpressure.note_reader(name)
            gap.measure(cursor)
            try:
                yield cursor, gap
            finally:
                cursor.is_closed = _has_unsubscribed(stream, queue, cursor)
                error = refusals.error_of(stream)
                if error is not None and refusals.kind(error) is refusals.Kind.GATEWAY_STOPPING:
                    queue.reserve(cursor, self._stall_rule.seconds)

    def _requested_offset(self, stream: zt.Stream) -> int | None:
        """Return the offset in a stream's position: 0 if it predates a restart, `None` if none."""
        position = stream.metadata.get(wire.POSITION_KEY, b"")
        if len(position) != wire.POSITION.size:  # Any other value only asks for the epoch.
            return None
        offset, epoch = wire.POSITION.unpack(position)
        return int(offset) if epoch == self.topics.epoch else 0

    def _cut_off(self, stream: zt.Stream, queue: Queue, reason: str) -> zt.Overloaded:
        """Log and count that a subscriber is cut off, and return the error for its stream."""
        self._cuts[reason] += 1
        stalled = f"acknowledged nothing for {self._stall_rule.seconds} s"
        cause = "the queue is full" if reason == "queue_full" else "credit_timeout is set"
        name, label = self._delegation.name_of(stream), queue.label
        _logger.warning(
            "the subscriber %r of %s is cut off: it %s, and %s", name, label, stalled, cause
        )
        return zt.Overloaded(f"the subscriber {stalled}").passed_on()

    def _samples(self) -> Iterator[tuple[str, tuple[str, ...], float]]:
        """Yield the broker's gauges and counters for `ztransport.metrics`."""
        yield from self._table.samples()
        yield "broker_disagreeing_gateways", (), self._layouts.count_disagreeing()
        for reason, count in self._cuts.items():
            yield "broker_subscribers_cut_off", (reason,), count

    def _refuse_when_draining(self) -> None:
        if self._is_draining:
            raise zt.ShuttingDown(STOPPING).passed_on()

    async def drain(self, timeout: float) -> None:
        """Shut down gracefully, delivering queued messages for up to ``timeout`` seconds.

        Publishers get `ShuttingDown`. It also waits for absent subscribers that have not
        expired. A subscriber's stream ends once it has acknowledged everything. Undelivered
        messages stay in the topics.
        """
        self._is_draining = True
        for publisher in self._publishers:
            publisher.cancel()
        for stream in self._subscribers:
            hooks.permit_lazy_acknowledgements(stream, 0, 0)
        with trio.move_on_after(timeout):
            for queue in self._table.queues():
                await queue.wait_delivered()
            self._has_drained = True
            await self._layouts.announce_stop(timeout / 2)
        self._has_drained = True
        self._leftovers.note_shutdown()
        self._table.set_grace(math.inf)  # The topics may outlive the event loop and its timers.
        for subscriber in self._subscribers.values():
            subscriber.stop()


def leftovers_of(broker: Broker) -> Leftovers:
    """Return the record of the messages that a stopped broker has not delivered."""
    return broker._leftovers


def _has_unsubscribed(stream: zt.Stream, queue: Queue, cursor: Cursor) -> bool:
    """Whether a stream's end is an unsubscription, so that its committed offset is deleted."""
    if cursor.reader is not None:
        return stream.is_peer_finished
    # A closed stream counts as unsubscribed if its subscriber is on another connection too. In a
    # rolling deploy, the old stream would otherwise keep a second cursor, and cause a replay.
    if stream.is_closed_by_peer and queue.cursors.has_successor(cursor):
        return True
    return stream.is_peer_finished and cursor.name not in queue.backpressure.declared


@contextmanager
def _tidying(table: Table) -> Iterator[None]:
    """Call `Table.tidy` periodically in the block. Consumed messages stay until its first call."""
    timer = trio.CancelScope()

    async def tidy(due: float) -> None:
        with timer:
            while True:
                await trio.sleep_until(due)
                table.tidy()
                due = trio.current_time() + _TIDY_SECONDS
        table.keep_history(False)

    table.keep_history(True)
    # This is a system task, because a nursery would wrap the block's exceptions in a group.
    trio.lowlevel.spawn_system_task(tidy, trio.current_time() + _TIDY_SECONDS)
    try:
        yield
    finally:
        timer.cancel()


@public("ztransport.broker")
@asynccontextmanager
async def open_broker(
    address: str | None,
    *,
    cluster: str,
    node_id: str,
    tls: TLSConfig | None,
    topics: Topics | None = None,
    credit_timeout: float | None = None,
    subscriber_grace: float = SUBSCRIBER_GRACE_SECONDS,
    subscriber_hold: float = SUBSCRIBER_HOLD_SECONDS,
    gateways: Iterable[str] = (),
    limits: zt.Limits | None = None,
    drain_timeout: float = DRAIN_TIMEOUT_SECONDS,
    **settings: Unpack[NodeSettings],
) -> AsyncIterator[Broker]:
    """Serve topics for the duration of an ``async with`` block.

    ``cluster``, ``node_id``, ``tls`` and ``settings`` are those of `ztransport.open_node`. Pass
    ``topics`` to take over the queues of an earlier broker in this process. Times are in
    seconds. Exiting the block takes at most ``drain_timeout``, and delivers queued messages for
    up to four fifths of that. Without ``topics``, it logs how many messages are lost.

    A full partition makes its publishers wait until a subscriber has been absent for
    ``subscriber_hold``, and for a declared one without limit. With 0, the partition drops the
    messages of absent subscribers instead.

    Two settings apply even while the queue has space. With ``credit_timeout``, a subscriber that is
    behind and makes no progress for that long is cut off. With ``subscriber_grace``, a
    disconnected subscriber keeps its committed offset only for that long. So does one that
    ``topics`` declares, until it connects.

    ``gateways`` lists the node ids that may subscribe in the name of others, or patterns such as
    ``"gate-*"``. Without ``gateways``, every peer may subscribe in the name of others. But if
    ``tls`` has ``node_identities``, only the listed gateways have that right.
    """
    hooks.require_trio()
    if credit_timeout is not None and not credit_timeout >= 0:
        raise zt.ConfigurationError("credit_timeout must be a number of seconds, 0 or more")
    for name, seconds in ("grace", subscriber_grace), ("hold", subscriber_hold):
        if not seconds >= 0:
            raise zt.ConfigurationError(f"subscriber_{name} must be a number of seconds, 0 or more")
    served, broker = Topics() if topics is None else topics, None
    try:
        async with zt.open_node(
            address,
            cluster=cluster,
            node_id=node_id,
            tls=tls,
            limits=limits,
            drain_timeout=drain_timeout,
            **settings,
        ) as node:
            broker = Broker(
                node,
                served,
                credit_timeout,
                subscriber_grace,
                subscriber_hold=subscriber_hold,
                gateways=gateways,
            )
            try:
                with _tidying(table_of(served)):
                    yield broker
            finally:
                deadline = trio.current_time() + drain_timeout
                with trio.CancelScope(shield=True):
                    await broker.drain(_DELIVERY_SHARE * drain_timeout)
                hooks.limit_drain(node, max(0.0, deadline - trio.current_time()))
    finally:
        table_of(served).set_hold(HoldTime())  # The topics may outlive the event loop's clock.
        if topics is None and broker is not None:  # The caller's own topics outlive the block.
            leftovers_of(broker).report()


@public("ztransport.broker")
def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command ``ztransport broker`` until it is stopped."""
    serving.run_command("broker", arguments)
