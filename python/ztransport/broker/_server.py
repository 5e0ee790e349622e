"""The broker's server: it handles the subjects of topics, and shuts down gracefully."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from typing import Final, Unpack
from weakref import WeakValueDictionary

import trio

import ztransport as zt
from ztransport import serving
from ztransport._broker import lane_wire, layouts, refusals, wire
from ztransport._broker.delegation import Delegation
from ztransport._broker.departures import Departures
from ztransport._errors import error_reply
from ztransport._public import public
from ztransport._security import TLSConfig
from ztransport.broker._delivery import Feed, Sender, StallRule
from ztransport.broker._gaps import Acknowledge, Gap
from ztransport.broker._leftovers import Leftovers
from ztransport.broker._misrouting import Misrouting
from ztransport.config import DRAIN_TIMEOUT_SECONDS, NodeSettings
from ztransport.topics import Partition, Subscription, Topics
from ztransport.topics._backpressure import HoldTime
from ztransport.topics._queues import MEMORY_FULL

CREDIT_TIMEOUT_SECONDS: Final = 5.0
"""How long a subscriber may make no progress while the queue is full, by default."""

SUBSCRIBER_GRACE_SECONDS: Final = math.inf
"""The default time for which a disconnected subscriber's offset, and its unread messages, are kept.
"""

SUBSCRIBER_HOLD_SECONDS: Final = 20.0
"""How long a full partition holds its publishers for an absent subscriber, by default.

A subscriber needs 15 seconds to leave a frozen gateway. One that hangs costs this time plus
`CREDIT_TIMEOUT_SECONDS`, which is within the default timeout of `ztransport.pubsub.publish`.
"""

_TIDY_SECONDS: Final = 60.0
"""How long a new broker keeps consumed messages, and how often it ages superseded places."""

_LAZY_STALL_SECONDS_MIN: Final = 1.0
"""With a shorter ``credit_timeout``, a lazy acknowledgement could be taken for a stall."""

_PARTITION_CHOICES: Final = frozenset({"partition", "key", wire.BLOCK_KEY})
"""The metadata with which a subscription selects a partition."""

_DELIVERY_SHARE: Final = 0.8
"""The share of ``drain_timeout`` for delivering. Running calls and closing need the rest."""

_STOPPING: Final = "the broker is stopping: publish and subscribe elsewhere"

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
        self._delegation = Delegation(gateways, is_strict=node._admission.binds_node_ids)
        self.node = node
        """The broker's node, to which you can add handlers."""
        self.topics = topics
        """The queues that the broker serves."""
        seconds = CREDIT_TIMEOUT_SECONDS if credit_timeout is None else credit_timeout
        self._stall_rule = StallRule(seconds, credit_timeout is not None, self._cut_off)
        self._cuts = {"queue_full": 0, "credit_timeout": 0}
        self._subscriber_grace = subscriber_grace
        self._is_draining = False
        self._has_drained = False
        self._publishers: dict[zt.Stream, trio.CancelScope] = {}
        self._subscribers: dict[zt.Stream, trio.CancelScope] = {}
        self._feeds: WeakValueDictionary[Partition, Feed] = WeakValueDictionary()
        self._departures: WeakValueDictionary[tuple[Partition, str | None], Departures] = (
            WeakValueDictionary()
        )
        self._layouts = layouts.Layouts(node, topics.partitions)
        self._partitions_check = self._layouts.partitions_check
        self._misrouting = Misrouting(node, topics, self._layouts)
        self._leftovers = Leftovers(topics)
        topics._set_hold(HoldTime(subscriber_hold, trio.lowlevel.current_clock().current_time))
        topics._set_grace(subscriber_grace)
        node._server_samples = self._samples
        node.handle("publish", self._publish_one)
        node.handle_stream("publish", self._publish)
        node.handle_stream("subscribe", self._subscribe)
        node.handle("epoch", lambda _: self.topics.epoch)
        node._handle(lane_wire.OPEN, lambda _: b"", False)  # `NoHandler` would count as a fault.

    def _publish_one(self, message: zt.Message) -> bytes:
        if self._is_draining:
            raise zt.ShuttingDown(_STOPPING).passed_on()
        metadata = message.metadata
        self._partitions_check.check(message.peer, metadata)
        if self._misrouting.readers and message.peer not in self._layouts.unanimous:
            self._misrouting.check_publish(metadata.get("topic", b""), metadata)
        if (offset := self.topics._append(metadata, message.payload)) is None:
            raise self._full()
        return wire.OFFSET.pack(offset)

    def _full(self) -> zt.Overloaded:
        text = MEMORY_FULL if self.topics._budget.is_exhausted else refusals.QUEUE_FULL
        return zt.Overloaded(text).passed_on()

    async def _publish(self, stream: zt.Stream) -> None:
        self._refuse_when_draining()
        self._partitions_check.check_stream(stream)
        self._misrouting.check_publish(bytes(stream.payload), stream.metadata)
        using = self.topics.using(stream.payload, stream.metadata)
        with using as partition, _until_drained(self._publishers, stream) as scope:
            await self._queue(stream, partition)
        if scope.cancelled_caught:
            self._refuse_when_draining()

    async def _queue(self, stream: zt.Stream, partition: Partition) -> None:
        """Queue a stream's messages, and acknowledge exactly those that the queue has accepted."""
        queued, topic, is_direct = 0, bytes(stream.payload), wire.GATEWAY_KEY not in stream.metadata
        async for batch in stream.batches(hold=True):
            # A drain cancels this task, but not before it gets a batch that has already woken it.
            self._refuse_when_draining()
            if self._misrouting.readers and (is_direct or not self._layouts.unanimous):
                self._misrouting.check_publish(topic, stream.metadata)
            taken = partition.append(batch)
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
        with self.topics.using(stream.payload, stream.metadata) as partition:
            departures = self._departures.setdefault(
                (partition, name), Departures(ends_at_finish=True)
            )
            await departures.wait()
            self._check_subscriber(stream)
            with (
                self._misrouting.reading(stream, name),
                departures.of(stream),
                self._subscribed(stream, partition, name) as (subscription, gap),
            ):
                feed = self._feeds.setdefault(partition, Feed(partition, self.node))
                sender = Sender(stream, subscription, feed, self._stall_rule)
                start, acknowledge = subscription.offset, gap.until_reported(partition.acknowledge)
                # A subscriber may delay its acknowledgements, where that cannot fill the queue.
                if self._stall_rule.seconds >= _LAZY_STALL_SECONDS_MIN and not self._is_draining:
                    stream._permit_lazy(*partition._capacity)
                with (
                    _until_drained(self._subscribers, stream),
                    _releasing(stream, start, acknowledge, subscription),
                ):
                    age = -gap.count or partition._skipped_age(subscription)
                    await stream.send(self._first_message(stream, start, age))
                    await sender.run()
            subscription._sent_until = sender.sent_until
            with _releasing(stream, start, partition._acknowledge_late, subscription):
                await _finish(stream, is_complete=sender.sent_until == partition.end)

    def _check_subscriber(self, stream: zt.Stream) -> None:
        """Refuse a new subscription, unless it may read. A drain admits those of its topics."""
        if self._has_drained or bytes(stream.payload) not in self.topics._topics:
            self._refuse_when_draining()
        self._partitions_check.check_stream(stream)

    def _check_partition_is_chosen(self, stream: zt.Stream) -> None:
        if (count := self.topics.partitions) > 1 and _PARTITION_CHOICES.isdisjoint(stream.metadata):
            raise error_reply(
                wire.BAD_REQUEST,
                f"a stream reads only one of the topic's {count} partitions: give its number in the"
                " metadata partition, or read all with ztransport.pubsub.subscribe or"
                " ztransport.pubsub.sync.subscribe",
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
        self, stream: zt.Stream, partition: Partition, name: str | None
    ) -> Iterator[tuple[Subscription, Gap]]:
        """Subscribe during the block. A subscriber that has not unsubscribed can resume."""
        grace, offset = self._subscriber_grace, self._requested_offset(stream)
        block = wire.block_of(stream.metadata)
        partition._check_name_is_free(name, stream.peer, block)
        gap = Gap(partition, name, stream.metadata, offset)
        if offset is None and wire.LATE_KEY in stream.metadata:
            offset = partition._late_start(name)
        with partition._subscribe(name, grace, offset, stream.peer, block) as subscription:
            partition._note_reader(name)
            gap.measure(subscription)
            try:
                yield subscription, gap
            finally:
                subscription.is_closed = _has_unsubscribed(stream, partition, subscription)
                if _has_gateway_stopped(stream):
                    partition._reserve(subscription, self._stall_rule.seconds)

    def _requested_offset(self, stream: zt.Stream) -> int | None:
        """Return the offset at which a subscriber wants to resume, if it has sent a position."""
        position = stream.metadata.get(wire.POSITION_KEY, b"")
        if len(position) != wire.POSITION.size:  # Any other value only asks for the epoch.
            return None
        offset, epoch = wire.POSITION.unpack(position)
        return int(offset) if epoch == self.topics.epoch else 0

    def _cut_off(self, stream: zt.Stream, partition: Partition, reason: str) -> zt.Overloaded:
        """Log and count that a subscriber is cut off, and return the error for its stream."""
        self._cuts[reason] += 1
        stalled = f"acknowledged nothing for {self._stall_rule.seconds} s"
        cause = "the queue is full" if reason == "queue_full" else "credit_timeout is set"
        name, label = self._delegation.name_of(stream), partition._label
        _logger.warning(
            "the subscriber %r of %s is cut off: it %s, and %s", name, label, stalled, cause
        )
        return zt.Overloaded(f"the subscriber {stalled}").passed_on()

    def _samples(self) -> Iterator[tuple[str, tuple[str, ...], float]]:
        """Yield the broker's gauges and counters for `ztransport.metrics`."""
        yield from self.topics._samples()
        yield "broker_disagreeing_gateways", (), self._layouts.count_disagreeing()
        for reason, count in self._cuts.items():
            yield "broker_subscribers_cut_off", (reason,), count

    def _refuse_when_draining(self) -> None:
        if self._is_draining:
            raise zt.ShuttingDown(_STOPPING).passed_on()

    async def drain(self, timeout: float) -> None:
        """Shut down gracefully, delivering queued messages for up to ``timeout`` seconds.

        Publishers get `ShuttingDown`. It also waits for absent subscribers whose places have not
        expired. A subscriber's stream ends once it has acknowledged everything. Undelivered
        messages stay in the topics.
        """
        self._is_draining = True
        for publisher in self._publishers.values():
            publisher.cancel()
        for stream in self._subscribers:
            stream._permit_lazy(0, 0)
        with trio.move_on_after(timeout):
            for partition in self.topics:
                await partition.wait_delivered()
            self._has_drained = True
            await self._layouts.announce_stop(timeout / 2)
        self._has_drained = True
        self._leftovers.note_shutdown()
        self.topics._set_grace(math.inf)  # The topics may outlive the event loop and its timers.
        for subscriber in self._subscribers.values():
            subscriber.cancel()


def _has_unsubscribed(stream: zt.Stream, partition: Partition, subscription: Subscription) -> bool:
    """Whether a stream that ends gives up its place."""
    if subscription._block is not None:
        return stream.is_peer_finished
    # The old stream of a rolling deploy would otherwise leave a second place, and cause a replay.
    if stream.is_closed_by_peer and partition._places.has_successor(subscription):
        return True
    return stream.is_peer_finished and subscription.name not in partition._declaration.names


def _has_gateway_stopped(stream: zt.Stream) -> bool:
    try:
        stream._check_open()
    except zt.Error as error:
        return refusals.kind(error) is refusals.Kind.GATEWAY_STOPPING
    return False


@contextmanager
def _tidying(topics: Topics) -> Iterator[None]:
    """Keep consumed messages at the start of the block, and tidy the topics periodically."""
    timer = trio.CancelScope()

    async def tidy(due: float) -> None:
        with timer:
            while True:
                await trio.sleep_until(due)
                topics._tidy()
                due = trio.current_time() + _TIDY_SECONDS
        topics._keep_history(False)

    topics._keep_history(True)
    # A system task, because a nursery would wrap the block's exceptions in a group.
    trio.lowlevel.spawn_system_task(tidy, trio.current_time() + _TIDY_SECONDS)
    try:
        yield
    finally:
        timer.cancel()


def _releasing(
    stream: zt.Stream,
    start: int,
    acknowledge: Acknowledge,
    subscription: Subscription,
) -> AbstractContextManager[None]:
    """Forward a subscriber's acknowledgements as offsets, inside a ``with`` block."""
    # Subtract one: the stream's first message held the starting offset, not a queued message.
    return stream.on_acknowledged(lambda count: acknowledge(subscription, start + count - 1))


async def _finish(stream: zt.Stream, *, is_complete: bool) -> None:
    """End a subscription's stream, after its subscriber has finished or a drain is over.

    A drain finishes only a stream that ``is_complete``, so a clean end shows that nothing is lost.
    The subscriber still reads the messages in flight, and their acknowledgements must count. A
    `ztransport.pubsub` client closes its side only when the program next reads, which a shutdown
    must not wait for. So its stream is reset once every message is acknowledged.
    """
    if stream.is_peer_finished or (is_complete and wire.BLOCK_KEY not in stream.metadata):
        stream.finish()
        await stream.acknowledged(stream.sent_count)
        return
    if is_complete:
        stream.finish()
    if max(stream.acknowledged_count, 1) < stream.sent_count:  # The first message is no queued one.
        await stream.acknowledged(stream.sent_count)
    stream.reset(zt.ShuttingDown(_STOPPING).passed_on())


@contextmanager
def _until_drained(
    scopes: dict[zt.Stream, trio.CancelScope], stream: zt.Stream
) -> Iterator[trio.CancelScope]:
    """Enter a cancel scope, and list it in ``scopes`` so that a drain can cancel it."""
    with trio.CancelScope() as scopes[stream]:
        try:
            yield scopes[stream]
        finally:
            del scopes[stream]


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

    A full partition holds its publishers until an absent subscriber has been away for
    ``subscriber_hold``, and for a declared one without limit. With 0, it drops their messages
    instead.

    Two settings apply even while the queue has space. With ``credit_timeout``, a subscriber that is
    behind and makes no progress for that long is cut off. With ``subscriber_grace``, a lost
    subscriber keeps its place only for that long. So does one that ``topics`` declares, until it
    connects.

    ``gateways`` lists the node ids that may subscribe in the name of others, or patterns such as
    ``"gate-*"``. By default any peer may, but none if ``tls`` has ``node_identities``.
    """
    serving._require_trio()
    if credit_timeout is not None and not credit_timeout >= 0:
        raise zt.ConfigurationError("credit_timeout must be a number of seconds, 0 or more")
    for name, seconds in ("grace", subscriber_grace), ("hold", subscriber_hold):
        if not seconds >= 0:
            raise zt.ConfigurationError(f"subscriber_{name} must be a number of seconds, 0 or more")
    queues, broker = Topics() if topics is None else topics, None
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
                queues,
                credit_timeout,
                subscriber_grace,
                subscriber_hold=subscriber_hold,
                gateways=gateways,
            )
            try:
                with _tidying(queues):
                    yield broker
            finally:
                deadline = trio.current_time() + drain_timeout
                with trio.CancelScope(shield=True):
                    await broker.drain(_DELIVERY_SHARE * drain_timeout)
                node._drain_timeout = max(0.0, deadline - trio.current_time())
    finally:
        queues._set_hold(HoldTime())  # The topics may outlive the event loop and its clock.
        if topics is None and broker is not None:  # The caller's own topics outlive the block.
            broker._leftovers.report()


@public("ztransport.broker")
def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command ``ztransport broker`` until it is stopped."""
    serving.run_command("broker", arguments)
