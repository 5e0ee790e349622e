"""Handles the subject ``subscribe``: turns a stream's metadata into a subscription."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final
from weakref import WeakValueDictionary

import ztransport as zt
from ztransport._base.words import counted
from ztransport._broker import hooks, wire
from ztransport._broker.delegation import Delegation
from ztransport._broker.departures import Departures
from ztransport._broker.layouts import Layouts
from ztransport.broker._delivery import Sender, stopping
from ztransport.broker._misrouting import Misrouting
from ztransport.topics import Topics, partition_of
from ztransport.topics._commits import FAILED
from ztransport.topics._cursor import Cursor
from ztransport.topics._log import Log
from ztransport.topics._store import StorageError
from ztransport.topics._topics import table_of

_PARTITION_CHOICES: Final = frozenset({"partition", "key", wire.READER_KEY})
"""The metadata keys that show that a stream means one partition, and not the whole topic."""


class Subscriptions:
    """Serves the streams of all subscribers."""

    def __init__(self, topics: Topics, layouts: Layouts, routing: Misrouting, names: Delegation):
        self._topics, self._table, self._misrouting = topics, table_of(topics), routing
        self._delegation, self._partitions_check = names, layouts.partitions_check
        self.senders: dict[zt.Stream, Sender] = {}
        self._departures: WeakValueDictionary[tuple[Log, str], Departures] = WeakValueDictionary()
        self.is_draining = self.has_drained = False

    async def handle_stream(self, stream: zt.Stream) -> None:
        self._check_stream(stream)
        metadata, count = stream.metadata, self._topics.partitions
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
        try:
            with self._table.using(bytes(stream.payload), partition_of(metadata, count)) as log:
                await self._serve(stream, log, name)
        except StorageError:
            raise zt.ConnectionLost(FAILED).passed_on() from None

    def _check_stream(self, stream: zt.Stream) -> None:
        # While a broker in memory delivers its last messages, their subscribers may still connect.
        is_new = bytes(stream.payload) not in self._table.topics
        if self.has_drained or (self.is_draining and is_new):
            raise stopping()
        self._partitions_check.check_stream(stream)

    async def _serve(self, stream: zt.Stream, log: Log, name: str) -> None:
        departures = self._departures.setdefault((log, name), Departures(ends_at_finish=True))
        await departures.wait()
        self._check_stream(stream)
        with (
            self._misrouting.reading(stream, name),
            departures.of(stream),
            self._subscribed(stream, log, name) as cursor,
        ):
            if cursor.must_be_stored:
                await self._table.commits.flush()
                self._check_stream(stream)
            sender = await self._deliver(stream, log, cursor)
        if cursor.is_closed and cursor.name:
            await self._table.commits.flush()
        await sender.finish()

    @contextmanager
    def _subscribed(self, stream: zt.Stream, log: Log, name: str) -> Iterator[Cursor]:
        """Subscribe a stream during the block. One that cannot notice a loss is refused once."""
        metadata = stream.metadata
        if key := None if wire.VIEW_KEY in metadata else name:
            _check_name(stream, log, key)
        self._table.commits.settle()
        position = self._position(metadata, log, key)
        is_latest = metadata.get(wire.START_KEY) == wire.LATEST
        with log.subscribers.subscribe(key, position, is_latest) as cursor:
            if (lost := cursor.lost) and position is None and wire.AGE_KEY not in metadata:
                log.subscribers.acknowledge(cursor, cursor.offset)
                text = f"{counted(lost, 'message')} of {log.label} {'were' if lost > 1 else 'was'}"
                text += f" dropped before {name!r} read on: subscribe again to continue"
                raise zt.Rejected(wire.DROPPED, text).passed_on()
            cursor.stream = stream
            try:
                yield cursor
            finally:  # A plain stream may finish only because its program has nothing to send.
                may_leave = wire.READER_KEY in metadata or name not in log.topic.declared
                cursor.is_closed = stream.is_peer_finished and may_leave

    def _position(self, metadata: Mapping[str, bytes], log: Log, key: str | None) -> int | None:
        """Return the offset in a stream's position. One of another store means the oldest."""
        if len(value := metadata.get(wire.POSITION_KEY, b"")) != wire.POSITION.size:
            return None  # Such a value only asks for the epoch.
        offset, epoch = wire.POSITION.unpack(value)
        if epoch == self._topics.epoch:
            log.subscribers.check_position(key, offset)
            return int(offset)
        wants_all = key or not any(value) or wire.RAISES in metadata.get(wire.GAPS_KEY, b"")
        return log.begin if wants_all else None

    async def _deliver(self, stream: zt.Stream, log: Log, cursor: Cursor) -> Sender:
        """Send messages until the subscriber unsubscribes, or a drain stops the sender."""
        if not self.is_draining:  # Acknowledgements may wait if the delay cannot fill the topic.
            rules, overhead = self._table.rules, self._table.store.overhead
            count = int(min(rules.bytes_max / 4 / overhead, rules.queue_messages_max))
            size = int(min(rules.bytes_max / 4, rules.queue_bytes_max))
            hooks.permit_lazy_acknowledgements(stream, count, size)
        fields = {
            wire.POSITION_KEY: self._topics.epoch,
            wire.PARTITIONS_KEY: wire.PARTITIONS.pack(self._topics.partitions),
            wire.AGE_KEY: wire.AGE.pack(-cursor.lost or cursor.age),
            wire.REPLAY_KEY: wire.REPLAY.pack(cursor.replayed),
        }
        wanted = b"".join(field for key, field in fields.items() if key in stream.metadata)
        sender = self.senders[stream] = Sender(stream, log, cursor)
        try:
            await sender.run(wire.OFFSET.pack(cursor.offset) + wanted)
        finally:
            del self.senders[stream]
        return sender


def _check_name(stream: zt.Stream, log: Log, name: str) -> None:
    """Raise `Rejected` if the stream's process already reads the partition under this name."""
    reader = wire.reader_of(stream.metadata)
    for other in [one.stream for one in log.subscribers.cursors if one.name == name and one.stream]:
        theirs = wire.reader_of(other.metadata)
        if reader.overlaps(theirs) if reader and theirs else other.peer == stream.peer:
            raise wire.bad_request(
                f"{name!r} already reads {log.label}: give each subscriber a name, with"
                f" subscribe(name=…) or the metadata {wire.SUBSCRIBER_KEY}=NODE_ID#NAME"
            )
