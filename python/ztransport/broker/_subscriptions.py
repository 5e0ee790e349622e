"""Handles the subject ``subscribe``: turns a stream's metadata into a subscription."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from weakref import WeakValueDictionary

import ztransport as zt
from ztransport._broker import hooks, wire
from ztransport._broker.delegation import Delegation
from ztransport._broker.departures import Departures
from ztransport._broker.layouts import Layouts
from ztransport._words import counted
from ztransport.broker._delivery import Feed, Sender, stopping
from ztransport.broker._misrouting import Misrouting
from ztransport.broker._publishers import using
from ztransport.topics._commits import disk_failed
from ztransport.topics._log import Log
from ztransport.topics._store import StorageError
from ztransport.topics._subscribers import Cursor
from ztransport.topics._table import Table

_PARTITION_CHOICES: Final = frozenset({"partition", "key", wire.READER_KEY})
"""The metadata keys that show that a stream means one partition, and not the whole topic."""


class Subscriptions:
    """Serves the streams of all subscribers."""

    def __init__(
        self, table: Table, layouts: Layouts, misrouting: Misrouting, delegation: Delegation
    ) -> None:
        self._table, self._misrouting, self._delegation = table, misrouting, delegation
        self._partitions_check = layouts.partitions_check
        self._epoch = bytes.fromhex(table.own["epoch"])
        self._senders: dict[zt.Stream, Sender] = {}
        self._streams: dict[tuple[Log, str], set[zt.Stream]] = {}
        self._feeds: WeakValueDictionary[Log, Feed] = WeakValueDictionary()
        self._departures: WeakValueDictionary[tuple[Log, str], Departures] = WeakValueDictionary()
        self._is_draining = False
        self.is_closed = False
        """Set this to refuse new streams."""

    def hurry(self) -> None:
        """Have the subscribers send their acknowledgements at once, from now on."""
        self._is_draining = True
        for stream in self._senders:
            hooks.permit_lazy_acknowledgements(stream, 0, 0)

    def is_any_behind(self) -> bool:
        """Whether a connected name has messages to acknowledge."""
        named = (sender for sender in self._senders.values() if sender.cursor.name)
        return any(sender.cursor.offset < sender.log.next for sender in named)

    def stop(self) -> None:
        """End all streams."""
        self.is_closed = True
        for sender in self._senders.values():
            sender.stop()

    async def handle_stream(self, stream: zt.Stream) -> None:
        """Serve one subscriber of one partition."""
        self._check_stream(stream)
        if wire.is_partitions_query(stream.metadata):
            await stream.send(wire.PARTITIONS.pack(self._table.rules.partitions))
            return
        self._check_partition_is_chosen(stream)
        name = self._delegation.name_of(stream)
        try:
            with using(self._table, stream.payload, stream.metadata) as log:
                await self._serve(stream, log, name)
        except StorageError:
            raise disk_failed() from None

    async def _serve(self, stream: zt.Stream, log: Log, name: str) -> None:
        departures = self._departures.setdefault((log, name), Departures(ends_at_finish=True))
        await departures.wait()
        self._check_stream(stream)
        with (
            self._misrouting.reading(stream, name),
            departures.of(stream),
            self._registered(stream, log, name),
            self._subscribed(stream, log, name) as cursor,
        ):
            if cursor.must_be_stored:
                await self._table.commits.flush()
                self._check_stream(stream)
            sender = await self._deliver(stream, log, cursor)
        if cursor.is_closed and cursor.name:
            await self._table.commits.flush()
        await sender.finish()

    def _check_stream(self, stream: zt.Stream) -> None:
        # While a broker in memory delivers its last messages, their subscribers may still connect.
        if self.is_closed or (
            self._is_draining and bytes(stream.payload) not in self._table.topics
        ):
            raise stopping()
        self._partitions_check.check_stream(stream)

    def _check_partition_is_chosen(self, stream: zt.Stream) -> None:
        count = self._table.rules.partitions
        if count > 1 and _PARTITION_CHOICES.isdisjoint(stream.metadata):
            raise wire.bad_request(
                f"a stream reads only one of the topic's {count} partitions: give its number in the"
                " metadata partition, or read all with ztransport.pubsub.subscribe or"
                " ztransport.pubsub.sync.subscribe"
            )

    @contextmanager
    def _registered(self, stream: zt.Stream, log: Log, name: str) -> Iterator[None]:
        """Raise `Rejected` if the stream's process already reads the partition under this name."""
        reader, streams = wire.reader_of(stream.metadata), self._streams.get((log, name), set())
        for other in streams:
            theirs = wire.reader_of(other.metadata)
            if reader.overlaps(theirs) if reader and theirs else other.peer == stream.peer:
                raise wire.bad_request(
                    f"{name!r} already reads {log.label}: give each subscriber a name, with"
                    f" subscribe(name=…) or the metadata {wire.SUBSCRIBER_KEY}=NODE_ID#NAME"
                )
        self._streams.setdefault((log, name), streams).add(stream)
        try:
            yield
        finally:
            streams.remove(stream)
            if not streams:
                del self._streams[log, name]

    @contextmanager
    def _subscribed(self, stream: zt.Stream, log: Log, name: str) -> Iterator[Cursor]:
        """Subscribe a stream during the block. One that cannot notice a loss is refused once."""
        metadata = stream.metadata
        key = None if wire.VIEW_KEY in metadata else name
        self._table.commits.settle()
        position = self._position(metadata.get(wire.POSITION_KEY, b""), log, key)
        from_latest = metadata.get(wire.START_KEY) == wire.LATEST
        with log.subscribers.subscribe(key, position, from_latest=from_latest) as cursor:
            if (lost := cursor.lost) and position is None and wire.AGE_KEY not in metadata:
                log.subscribers.acknowledge(cursor, cursor.offset)
                messages = (
                    f"{counted(lost, 'message')} of {log.label} {'were' if lost > 1 else 'was'}"
                )
                text = f"{messages} dropped before {name!r} read them: subscribe again to continue"
                raise zt.Rejected(wire.DROPPED, text).passed_on()
            try:
                yield cursor
            finally:
                # A plain stream may finish only because its program has nothing to send.
                may_leave = wire.READER_KEY in metadata or name not in log.topic.declared
                cursor.is_closed = stream.is_peer_finished and may_leave

    def _position(self, value: bytes, log: Log, key: str | None) -> int | None:
        """Return the offset in a stream's position. One of another store means the oldest."""
        if len(value) != wire.POSITION.size:  # Any other value only asks for the epoch.
            return None
        offset, epoch = wire.POSITION.unpack(value)
        if epoch != self._epoch:
            return None if key is None else log.begin
        log.subscribers.check_position(key, offset)
        return int(offset)

    async def _deliver(self, stream: zt.Stream, log: Log, cursor: Cursor) -> Sender:
        """Send messages until the subscriber unsubscribes, or `stop` is called."""
        if not self._is_draining:
            # The subscriber may batch its acknowledgements if the delay cannot fill the topic.
            rules = self._table.rules
            size = min(rules.bytes_max // 4, rules.queue_bytes_max)
            count = min(
                rules.bytes_max // 4 // self._table.store.overhead, rules.queue_messages_max
            )
            hooks.permit_lazy_acknowledgements(stream, int(count), int(size))
        feed = self._feeds.setdefault(log, Feed(log))
        sender = self._senders[stream] = Sender(stream, cursor, feed)
        try:
            await sender.run(self._first_message(stream, cursor))
        finally:
            del self._senders[stream]
        return sender

    def _first_message(self, stream: zt.Stream, cursor: Cursor) -> bytes:
        fields = {
            wire.POSITION_KEY: self._epoch,
            wire.PARTITIONS_KEY: wire.PARTITIONS.pack(self._table.rules.partitions),
            wire.AGE_KEY: wire.AGE.pack(-cursor.lost or cursor.age),
            wire.REPLAY_KEY: wire.REPLAY.pack(cursor.replayed),
        }
        wanted = (field for key, field in fields.items() if key in stream.metadata)
        return b"".join([wire.OFFSET.pack(cursor.offset), *wanted])
