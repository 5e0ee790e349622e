"""Handles the subject ``subscribe``: opens a subscription for each stream, and serves it."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import ztransport as zt
from ztransport._base.words import counted
from ztransport._broker import hooks, wire
from ztransport._broker.delegation import Delegation
from ztransport._broker.departures import Departures
from ztransport._broker.layouts import Layouts
from ztransport.broker._backlogs import Backlogs
from ztransport.broker._delivery import Sender, Standby, stopping
from ztransport.broker._misrouting import Misrouting
from ztransport.broker._replicas import Replicas
from ztransport.broker._requests import request_of
from ztransport.topics import Topics, partition_of
from ztransport.topics._commits import FAILED
from ztransport.topics._log.cursor import Cursor
from ztransport.topics._log.log import Log
from ztransport.topics._stores.protocol import StorageError
from ztransport.topics._subscribing import Opening
from ztransport.topics._topics import table_of

_PARTITION_CHOICES: Final = frozenset({"partition", "key", wire.READER_KEY})
"""The metadata keys that show that a stream means one partition, and not the whole topic."""


class Subscriptions:
    """Serves the streams of all subscribers."""

    def __init__(
        self,
        topics: Topics,
        layouts: Layouts,
        misrouting: Misrouting,
        delegation: Delegation,
        backlogs: Backlogs,
        replicas: Replicas,
    ) -> None:
        self._table = table_of(topics)
        self._epoch = topics.epoch
        self._partitions_check = layouts.partitions_check
        self._misrouting = misrouting
        self._delegation = delegation
        self._backlogs = backlogs
        self._replicas = replicas
        self.senders: dict[zt.Stream, Sender] = {}
        self._departures: WeakValueDictionary[tuple[Log, str], Departures] = WeakValueDictionary()
        self.is_draining = False
        self.has_drained = False

    def begin_drain(self) -> None:
        """Accept only streams of open topics, which a broker in memory must still deliver."""
        self.is_draining = True

    def end_drain(self) -> None:
        self.has_drained = True

    async def handle_stream(self, stream: zt.Stream) -> None:
        self._check_stream(stream)
        metadata = stream.metadata
        count = self._table.rules.partitions
        if wire.is_partitions_query(metadata):
            await stream.send(wire.PARTITIONS.pack(count))
            return
        if count > 1 and _PARTITION_CHOICES.isdisjoint(metadata):
            raise wire.bad_request(
                f"a stream reads only one of the topic's {count} partitions: give its number in the"
                " metadata partition, or read all with ztransport.pubsub.subscribe or"
                " ztransport.pubsub.sync.subscribe"
            )
        name = self._delegation.name_of(stream)
        claim = None if wire.VIEW_KEY in metadata else wire.claim_of(metadata)
        try:
            with self._table.using(bytes(stream.payload), partition_of(metadata, count)) as log:
                if claim is None:
                    await self._serve(stream, log, name)
                else:
                    await self._serve_replica(stream, log, name, claim)
        except StorageError:
            raise zt.ConnectionLost(FAILED).passed_on() from None

    def _check_stream(self, stream: zt.Stream) -> None:
        is_new = bytes(stream.payload) not in self._table.topics
        if self.has_drained or (self.is_draining and is_new):
            raise stopping()
        self._partitions_check.check_stream(stream)

    async def _wait_to_open(self, stream: zt.Stream, log: Log, name: str) -> Departures:
        """Wait until the name's ended streams are gone, and check that this one may follow."""
        departures = self._departures.setdefault((log, name), Departures(ends_at_finish=True))
        await self._backlogs.wait_turn()  # Finding a start can read the store.
        await departures.wait()
        self._check_stream(stream)
        if wire.VIEW_KEY not in stream.metadata:
            _check_name(stream, log, name, departures.streams())
        self._table.commits.settle()
        return departures

    async def _serve(self, stream: zt.Stream, log: Log, name: str) -> None:
        departures = await self._wait_to_open(stream, log, name)
        with (
            self._misrouting.reading(stream, name),
            departures.of(stream),
            self._subscribed(stream, log, name) as opening,
        ):
            cursor = opening.cursor
            acknowledge = partial(self._table.subscribing.acknowledge, log, cursor)
            sender = Sender(stream, log, cursor, acknowledge, self._table.commits, self._backlogs)
            await self._send(stream, sender, await self._first_message(stream, log, opening))
        if cursor.is_closed and cursor.name:
            await self._table.commits.flush()
        await sender.finish()

    async def _serve_replica(
        self, stream: zt.Stream, log: Log, name: str, claim: wire.Claim
    ) -> None:
        await self._replicas.wait_for_reader(stream, log, name, claim)
        departures = await self._wait_to_open(stream, log, name)
        request = request_of(stream.metadata, self._epoch, self._table, log, name)
        commits = self._table.commits
        with (
            self._misrouting.reading(stream, name),
            departures.of(stream),
            self._replicas.seated(stream, log, name, request, claim) as seating,
        ):
            kind = Sender if seating.role < wire.Role.WAITS else Standby
            cursor = seating.opening.cursor
            sender = kind(stream, log, cursor, seating.acknowledge, commits, self._backlogs)
            first = await self._first_message(stream, log, seating.opening)
            await self._send(stream, sender, first + wire.ROLE.pack(seating.role, seating.floor))
        if stream.is_peer_finished:
            await commits.flush()
        await sender.finish()

    @contextmanager
    def _subscribed(self, stream: zt.Stream, log: Log, name: str) -> Iterator[Opening]:
        """Subscribe a stream during the block. One that cannot notice a loss is refused once."""
        metadata = stream.metadata
        request = request_of(metadata, self._epoch, self._table, log, name)
        with self._table.subscribing.subscribe(log, request) as opening:
            cursor = opening.cursor
            if cursor.lost and request.position is None and wire.AGE_KEY not in metadata:
                raise self._report_loss(log, cursor)
            try:
                yield opening
            finally:  # A plain stream may finish only because its program has nothing to send.
                is_declared = name in self._table.topics[log.topic].declared
                if stream.is_peer_finished and (wire.READER_KEY in metadata or not is_declared):
                    cursor.unsubscribe()

    def _report_loss(self, log: Log, cursor: Cursor) -> zt.Error:
        lost = cursor.lost
        self._table.subscribing.acknowledge(log, cursor, cursor.offset)
        text = f"{counted(lost, 'message')} of {log.label} {'were' if lost > 1 else 'was'}"
        text += f" dropped before {cursor.name!r} read on: subscribe again to continue"
        return zt.Rejected(wire.DROPPED, text).passed_on()

    async def _first_message(self, stream: zt.Stream, log: Log, opening: Opening) -> bytes:
        """Store what the subscription depends on, and return the fields that the stream wants."""
        table = self._table
        cursor = opening.cursor
        stamp = 0
        if wire.STAMP_KEY in stream.metadata:
            stamp = await table.subscribing.stored_stamp(log, must_flush=opening.must_be_stored)
        elif opening.must_be_stored:
            await table.commits.flush()
        self._check_stream(stream)
        age = math.inf
        if cursor.lost:
            age = -cursor.lost
        elif opening.skipped_at is not None:
            age = max(0.0, table.clock.now() - opening.skipped_at)
        fields = {
            wire.POSITION_KEY: self._epoch,
            wire.PARTITIONS_KEY: wire.PARTITIONS.pack(table.rules.partitions),
            wire.AGE_KEY: wire.AGE.pack(age),
            wire.REPLAY_KEY: wire.REPLAY.pack(opening.replayed),
        }
        wanted = b"".join(field for key, field in fields.items() if key in stream.metadata)
        return wire.OFFSET.pack(stamp << wire.OFFSET_BITS | cursor.offset) + wanted

    async def _send(self, stream: zt.Stream, sender: Sender, first: bytes) -> None:
        """Send messages until the subscriber unsubscribes, or a drain stops the sender."""
        if not self.is_draining:  # Acknowledgements may wait if the delay cannot fill the topic.
            rules = self._table.rules
            count = min(rules.bytes_max / 4 / self._table.store.overhead, rules.queue_messages_max)
            size = min(rules.bytes_max / 4, rules.queue_bytes_max)
            hooks.permit_lazy_acknowledgements(stream, int(count), int(size))
        self.senders[stream] = sender
        try:
            await sender.run(first)
        finally:
            del self.senders[stream]


def _check_name(stream: zt.Stream, log: Log, name: str, others: list[zt.Stream]) -> None:
    """Raise `Rejected` if the stream's process already reads the partition under this name."""
    reader = wire.reader_of(stream.metadata)
    for other in others:
        if wire.VIEW_KEY in other.metadata:
            continue
        theirs = wire.reader_of(other.metadata)
        if reader.overlaps(theirs) if reader and theirs else other.peer == stream.peer:
            raise wire.bad_request(
                f"{name!r} already reads {log.label}: give each subscriber a name, with"
                f" subscribe(name=…) or the metadata {wire.SUBSCRIBER_KEY}=NODE_ID#NAME"
            )
