"""The broker's server: it handles the subjects of topics, and shuts down gracefully."""

from __future__ import annotations

import logging
import math
import time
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
from ztransport._ztransport import Notifier
from ztransport.broker._gaps import Acknowledge, Gap
from ztransport.broker._leftovers import Leftovers
from ztransport.broker._misrouting import Misrouting
from ztransport.config import DRAIN_TIMEOUT_SECONDS, NodeSettings
from ztransport.topics import Partition, Subscription, Topics
from ztransport.topics._holds import HoldTime
from ztransport.topics._queues import MEMORY_FULL

CREDIT_TIMEOUT_SECONDS: Final = 5.0
"""How long a subscriber may acknowledge nothing while the queue is full, by default."""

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

_LAZY_CREDIT_TIMEOUT_SECONDS_MIN: Final = 1.0
"""With a shorter ``credit_timeout``, a lazy acknowledgement could be taken for a stall."""

PUSH_MESSAGES_MAX: Final = 4_096
"""The maximum batch of messages for one subscriber."""

_BURST_GAP_SECONDS: Final = 25e-6
"""Messages that follow each other this closely have arrived together, and are sent as a batch."""

_LONE_FOLLOWERS_MAX: Final = 8
"""Up to this many subscribers, the publish handler delivers inline. More would delay its reply."""

_PARTITION_CHOICES: Final = frozenset({"partition", "key", wire.BLOCK_KEY})
"""The metadata with which a subscription selects a partition."""

_DELIVERY_SHARE: Final = 0.8
"""The share of ``drain_timeout`` for delivering. Running calls and closing need the rest."""

QUEUE_FULL: Final = refusals.QUEUE_FULL
_STOPPING: Final = "the broker is stopping: publish and subscribe elsewhere"

_logger = logging.getLogger("ztransport.broker")


class _Feed:
    """Sends new messages to all subscribers of a partition that are up to date, from one task.

    Waking each subscriber's own task would cost more than the message. Waking even one is much of
    the cost of a lone message, so the publish handler delivers inline unless there is a burst.
    """

    def __init__(self, partition: Partition, node: zt.Node) -> None:
        self._partition = partition
        self._offset = partition.end
        self._followers: dict[zt.Stream, trio.CancelScope] = {}
        self._lead = trio.Lock()
        self._due = Notifier(node.engine)  # It wakes a task without Trio's Python code.
        self._lone_from = math.inf
        """The time from which a new message counts as lone; infinite while they come in bursts."""

    async def follow(self, stream: zt.Stream) -> None:
        """Push new messages to an up-to-date subscriber; return once it lacks credit for one."""
        self._push()
        with trio.CancelScope() as scope:
            self._followers[stream] = scope
            try:
                # The task of one waiting subscriber pushes to all of them. When it leaves, the next
                # takes over.
                async with self._lead:
                    await self._push_bursts()
            finally:
                self._followers.pop(stream, None)

    async def _push_bursts(self) -> None:
        try:
            while True:
                # One message that closely follows a lone one makes a burst too.
                is_lone = self._partition.end == self._offset + 1 and self._lone_from == math.inf
                self._lone_from = -math.inf if is_lone else math.inf
                self._push()
                self._partition._watch(self._appended)
                await self._due.wait()
        finally:
            self._partition._unwatch(self._appended)

    def _appended(self, messages: list[bytes]) -> None:
        """Deliver a lone message. The feed watches only while it has sent all earlier ones."""
        if len(self._followers) > _LONE_FOLLOWERS_MAX or time.monotonic() < self._lone_from:
            self._partition._unwatch(self._appended)
            self._due.notify()
            return
        self._send(messages)
        self._lone_from = time.monotonic() + _BURST_GAP_SECONDS

    def _push(self) -> None:
        while self._followers and (
            messages := self._partition.read(self._offset, PUSH_MESSAGES_MAX)
        ):
            self._send(messages)
        self._offset = self._partition.end

    def _send(self, messages: list[bytes]) -> None:
        self._offset += (count := len(messages))
        for stream in [*self._followers]:
            try:
                if stream.send_many_nowait(messages) == count:
                    continue
            except zt.Error:
                pass  # The subscriber's own task will send again, and raise the error.
            self._followers.pop(stream).cancel()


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
        self._credit_timeout = CREDIT_TIMEOUT_SECONDS if credit_timeout is None else credit_timeout
        self._window_timeout = math.inf if credit_timeout is None else credit_timeout
        """How long a subscriber may leave its flow-control window full."""
        self._cuts = {"queue_full": 0, "credit_timeout": 0}
        self._subscriber_grace = subscriber_grace
        self._is_draining = False
        self._has_drained = False
        self._publishers: set[trio.CancelScope] = set()
        self._subscribers: set[trio.CancelScope] = set()
        self._lazy_streams: set[zt.Stream] = set()
        self._feeds: WeakValueDictionary[Partition, _Feed] = WeakValueDictionary()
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
        text = MEMORY_FULL if self.topics._budget.is_exhausted else QUEUE_FULL
        return zt.Overloaded(text).passed_on()

    async def _publish(self, stream: zt.Stream) -> None:
        self._refuse_when_draining()
        self._partitions_check.check_stream(stream)
        self._misrouting.check_publish(bytes(stream.payload), stream.metadata)
        using = self.topics.using(stream.payload, stream.metadata)
        with using as partition, _one_of(self._publishers) as scope:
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
                _one_of(self._subscribers),
                self._subscribed(stream, partition, name) as (subscription, gap),
                self._acknowledging_lazily(stream, partition),
            ):
                start, acknowledge = subscription.offset, gap.until_reported(partition.acknowledge)
                with _releasing(stream, start, acknowledge, subscription):
                    age = -gap.count or partition._skipped_age(subscription)
                    await stream.send(self._first_message(stream, start, age))
                    async with serving.tasks() as tasks:
                        tasks.start_soon(_until_finished, stream, tasks.cancel_scope)
                        tasks.start_soon(self._watch, stream, partition, subscription)
                        await self._push(stream, partition, start)
            subscription._sent_until = start + stream.sent_count - 1
            with _releasing(stream, start, partition._acknowledge_late, subscription):
                await _finish(stream, is_complete=subscription._sent_until == partition.end)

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
                    partition._reserve(subscription, self._credit_timeout)

    def _requested_offset(self, stream: zt.Stream) -> int | None:
        """Return the offset at which a subscriber wants to resume, if it has sent a position."""
        position = stream.metadata.get(wire.POSITION_KEY, b"")
        if len(position) != wire.POSITION.size:  # Any other value only asks for the epoch.
            return None
        offset, epoch = wire.POSITION.unpack(position)
        return int(offset) if epoch == self.topics.epoch else 0

    @contextmanager
    def _acknowledging_lazily(self, stream: zt.Stream, partition: Partition) -> Iterator[None]:
        """Let a subscriber delay its acknowledgements, where that cannot fill the queue."""
        if self._credit_timeout >= _LAZY_CREDIT_TIMEOUT_SECONDS_MIN and not self._is_draining:
            stream._permit_lazy(*partition._capacity)
        self._lazy_streams.add(stream)
        try:
            yield
        finally:
            self._lazy_streams.remove(stream)

    async def _push(self, stream: zt.Stream, partition: Partition, start: int) -> None:
        """Send the queued messages from offset ``start`` on, as the subscriber's credit allows."""
        feed = self._feeds.setdefault(partition, _Feed(partition, self.node))
        while True:
            # Subtract one: the stream's first message held the starting offset, not a queued
            # message.
            messages = partition.read(start + stream.sent_count - 1, PUSH_MESSAGES_MAX)
            if not messages:
                await feed.follow(stream)
            elif stream.send_many_nowait(messages) < len(messages):
                with trio.move_on_after(self._window_timeout) as scope:
                    before = _progress(stream)
                    await stream.wait_room()
                if scope.cancelled_caught and _progress(stream) == before:
                    raise self._cut_off(stream, partition, "credit_timeout")

    async def _watch(self, stream: zt.Stream, partition: Partition, place: Subscription) -> None:
        """Cut off a subscriber that acknowledges nothing while the queue is full.

        The timeout runs for every lagging subscriber, not only the slowest. Those that stall
        together would otherwise keep the queue full for one timeout each.
        """
        while True:
            await partition.wait_full()
            if place.offset == partition.end:
                continue
            before = _progress(stream)
            with trio.move_on_after(self._credit_timeout):
                await stream.acknowledged(before + 1)
                continue
            if self._window_timeout == math.inf and not partition._is_full:
                await partition.wait_full()  # The queue has space, so the stall blocks nobody yet.
            if _progress(stream) == before:
                raise self._cut_off(stream, partition, "queue_full")

    def _cut_off(self, stream: zt.Stream, partition: Partition, reason: str) -> zt.Overloaded:
        """Log and count that a subscriber is cut off, and return the error for its stream."""
        self._cuts[reason] += 1
        stalled = f"acknowledged nothing for {self._credit_timeout} s"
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
        for publisher in self._publishers:
            publisher.cancel()
        for stream in self._lazy_streams:
            stream._permit_lazy(0, 0)
        with trio.move_on_after(timeout):
            for partition in self.topics:
                await partition.wait_delivered()
            self._has_drained = True
            await self._layouts.announce_stop(timeout / 2)
        self._has_drained = True
        self._leftovers.note_shutdown()
        self.topics._set_grace(math.inf)  # The topics may outlive the event loop and its timers.
        for subscriber in self._subscribers:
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


def _progress(stream: zt.Stream) -> int:
    # Acknowledging the first message, which holds only the starting offset, is no progress.
    return max(stream.acknowledged_count, 1)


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
    if _progress(stream) < stream.sent_count:
        await stream.acknowledged(stream.sent_count)
    stream.reset(zt.ShuttingDown(_STOPPING).passed_on())


async def _until_finished(stream: zt.Stream, scope: trio.CancelScope) -> None:
    """End the subscription when the subscriber finishes its side. Its messages are ignored."""
    async for _ in stream.batches():
        pass
    scope.cancel()


@contextmanager
def _one_of(scopes: set[trio.CancelScope]) -> Iterator[trio.CancelScope]:
    """Add a cancel scope for this block to ``scopes``, so that a drain can cancel it."""
    with trio.CancelScope() as scope:
        scopes.add(scope)
        try:
            yield scope
        finally:
            scopes.remove(scope)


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
    behind and acknowledges nothing for that long is cut off. With ``subscriber_grace``, a lost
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
