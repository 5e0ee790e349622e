"""The subscribers of one partition: what each has acknowledged, and what must wait for them."""

from collections.abc import Iterable

from ztransport._broker.wire import Claim
from ztransport.topics._log.cursor import Cursor
from ztransport.topics._log.messages import Messages
from ztransport.topics._log.name import Name
from ztransport.topics._log.seats import Ticket
from ztransport.topics._log.skipped import Skipped
from ztransport.topics._records import NameRecord, PartitionRecord


class Subscribers:
    """Keeps one committed offset for each name, and a cursor for each stream.

    A message may be deleted only if every held name is past it, and some name has been. A live
    topic drops the second condition. A view, which is a cursor without a name, changes nothing.
    """

    def __init__(
        self,
        messages: Messages,
        record: PartitionRecord,
        names: Iterable[NameRecord],
        now: float,
        *,
        is_live: bool,
    ) -> None:
        self._messages = messages
        self._number = record.number
        self._is_live = is_live
        self.names = {name.key: Name(name, record.number, now) for name in names}
        self.cursors: set[Cursor] = set()
        self.consumed = record.consumed
        self.consumed_at = record.consumed_at
        self.active_at = record.active_at
        self.skipped = Skipped(record.skipped, record.skipped_and_deleted)
        self.changed: set[str] = set()
        """The names that differ from their stored records, or are gone."""
        self.counted = messages.begin, messages.begin_total
        """An offset up to `committed`, and its total. It spares most publishes an exact count."""

    def subscribed(self, key: str | None) -> Name | None:
        """Return a name, unless it is unknown or has unsubscribed."""
        name = self.names.get(key or "")
        return None if name is None or name.has_unsubscribed else name

    def held(self) -> list[Name]:
        return [name for name in self.names.values() if name.is_held]

    def absent(self) -> list[Name]:
        return [name for name in self.held() if not name.streams]

    def first_unread(self) -> int:
        """Return the offset from which messages wait although no name has reached them."""
        if self._is_live:
            return self._messages.end
        return max(self._messages.begin, self.consumed)

    def unread(self) -> int:
        return self._messages.end - self.first_unread()

    def committed(self) -> int:
        """Return the first offset that some name, or a first one, has yet to acknowledge."""
        offset = self.first_unread()
        for name in self.held():
            offset = min(offset, name.offset)
        return max(self._messages.begin, offset)

    def needs(self) -> list[tuple[int, Name]]:
        """Return the offsets that names hold. A stream that is behind its name holds its own."""
        needs = []
        for name in self.held():
            needs.append((name.offset, name))
            if name.seats is not None and name.seats.is_attended:
                needs.append((name.seats.offset, name))
        for cursor in self.cursors:
            owner = self.names.get(cursor.name or "")
            if owner is not None and owner.is_held:
                needs.append((cursor.offset, owner))
        return [(max(self._messages.begin, offset), name) for offset, name in needs]

    def first_needed(self) -> int:
        """Return the first offset that a name holds."""
        return min((offset for offset, _ in self.needs()), default=self._messages.end)

    def floor(self) -> int:
        """Return the first offset that must not be deleted."""
        return min(self.first_unread(), self.first_needed())

    def default_start(self, key: str, recent: int) -> int:
        """Return where a new name starts, if ``recent`` is the first offset within the retention.

        An offset before the oldest message makes the name learn of that many as lost.
        """
        begin = self._messages.begin
        start = min(recent, self.first_unread())
        if self.skipped.ranges:
            start = min(start, self.skipped.ranges[0][0])
        # A pod with a new name takes over the backlog of one that still runs.
        for cursor in self.cursors:
            if cursor.name is not None:
                start = min(start, max(begin, cursor.offset))
        if former := self.names.get(key):  # It has unsubscribed, and gets nothing twice.
            return max(start, former.offset)
        if self.skipped.deleted:
            return begin - self.skipped.deleted
        return start

    def add(self, record: NameRecord, now: float, skipped_at: float | None = None) -> Name:
        """Create a name, or replace one that has unsubscribed."""
        name = Name(record, self._number, now)
        name.note_skipped(skipped_at)
        self.names[name.key] = name
        self.active_at = now
        self._note_holder(name)
        return name

    def add_by_default(self, record: NameRecord, now: float, skipped_at: float | None) -> Name:
        """Create a name at its `default_start`."""
        if record.offset < self._messages.begin:
            self.skipped.take_deleted()
        return self.add(record, now, skipped_at)

    def forget(self, key: str) -> None:
        """Remove every trace of a name that has no stream."""
        del self.names[key]
        self.changed.add(key)

    def hold(self, name: Name) -> None:
        name.hold()
        self._note_holder(name)

    def give_up(self, name: Name) -> None:
        name.give_up()
        self.changed.add(name.key)

    def move(self, name: Name, offset: int) -> None:
        """Set the offset of a name that is not connected, forwards or back."""
        name.move(offset)
        self.consumed = max(self.consumed, offset)
        self._note_holder(name)

    def _note_holder(self, name: Name) -> None:
        self.changed.add(name.key)
        self.counted = self._messages.begin, self._messages.begin_total

    def note_count(self, offset: int, total: int) -> None:
        """Remember the total at the offset that `committed` has returned."""
        self.counted = offset, total

    def release(self, end: int) -> None:
        """Let the messages before ``end`` wait for no first name, and report none as lost."""
        self.consumed = max(self.consumed, end)
        self.skipped.take_deleted()
        self.skipped.discard(0, end)

    def open_view(self, offset: int) -> Cursor:
        cursor = self._cursor_at(None, offset)
        self.cursors.add(cursor)
        return cursor

    def open(self, name: Name, position: int | None, is_whole: bool | None, now: float) -> Cursor:
        """Open a stream at ``position``, or else at the name's committed offset."""
        offset = name.offset if position is None else position
        cursor = self._cursor_at(name.key, offset)
        # A stale position is no news if its loss has been reported, or if the old process of a
        # rolling deploy has read on since the new one loaded it.
        if name.reported == cursor.offset or (name.streams and offset < name.offset):
            cursor = Cursor(cursor.offset, name.key)
        self._advance(name, name.offset, cursor.offset - cursor.lost)
        name.open_stream(is_whole)
        self.cursors.add(cursor)
        self._note_stream(name, now)
        return cursor

    def _cursor_at(self, key: str | None, offset: int) -> Cursor:
        start = self._messages.first_intact(offset)
        lost = start - max(offset, self._messages.origin)
        return Cursor(start, key, lost=lost)

    def close(self, cursor: Cursor, now: float) -> None:
        """End a stream, and its name too if the stream has unsubscribed and was the last."""
        self.cursors.remove(cursor)
        if cursor.name is not None:
            name = self.names[cursor.name]
            name.close_stream(now)
            self._leave(name, now, unsubscribes=cursor.is_closed)

    def _leave(self, name: Name, now: float, *, unsubscribes: bool) -> None:
        if unsubscribes and not name.is_connected(now):
            name.unsubscribe()
        self._note_stream(name, now)

    def _note_stream(self, name: Name, now: float) -> None:
        self.active_at = now
        self.changed.add(name.key)

    def acknowledge(self, cursor: Cursor, offset: int, now: float) -> Name | None:
        """Record progress, and return the name if it has made any.

        A stream's first call also confirms that it has reported its loss.
        """
        start = cursor.offset
        has_lost = cursor.lost > 0
        cursor.advance(offset)
        if cursor.name is None or (name := self.names.get(cursor.name)) is None:
            return None
        self.changed.add(name.key)
        if has_lost:
            name.confirm_loss(start)
            self._advance(name, name.offset, start)  # Nobody may have read a damaged message.
        if offset <= start:
            name.note_skipped(None)
            return None
        name.note_progress(now)
        if offset > self.consumed:
            self.consumed_at = now
        self._advance(name, start, offset)
        return name

    def _advance(self, name: Name, start: int, end: int) -> None:
        """Record that a name is done with the messages from ``start`` up to ``end``."""
        if end <= start:
            return
        name.advance(end)
        if self.skipped.ranges:
            self.skipped.discard(start, end)
        if end > self.consumed:
            if start > self.consumed and start > self.first_unread():
                self.skipped.add(self.first_unread(), start)
            self.consumed = end

    def take_seat(self, name: Name, claim: Claim, position: int | None, now: float) -> Ticket:
        """Seat a replica's new stream, whose position counts as an acknowledgement."""
        seats = name.share()
        if position is not None:
            self._advance(name, name.offset, position)
            seats.advance(position)
        # A process that does not share has acknowledged these, so their deletion is no loss.
        seats.advance(min(name.offset, self._messages.begin))
        self._note_stream(name, now)
        return seats.take(claim, now)

    def leave_seat(self, name: Name, ticket: Ticket, now: float, *, unsubscribes: bool) -> None:
        """End a replica's stream, after its cursor. The name goes with its last process."""
        if name.seats is not None and name.seats.is_current(ticket):
            name.seats.release(ticket, now, for_good=unsubscribes)
            self._leave(name, now, unsubscribes=unsubscribes)

    def review_seats(self, name: Name, now: float) -> None:
        """Let the seats of a name expire."""
        if name.seats:
            reader = name.seats.reader
            name.seats.review(now)
            if name.seats.reader != reader:
                self.changed.add(name.key)

    def begin_run(self) -> None:
        """Record where the partition ends at a broker's start, to recognise a later restore."""
        for name in self.names.values():
            if name.set_ceiling(self._messages.end):
                self.changed.add(name.key)

    def take_changed(self) -> set[str]:
        changed = self.changed
        self.changed = set()
        return changed

    def note_changed(self, keys: Iterable[str]) -> None:
        self.changed.update(keys)
