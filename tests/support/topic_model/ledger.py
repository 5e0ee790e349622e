"""What a broker owes, kept apart from the broker: it has every message, and never deletes one."""

from dataclasses import dataclass, field


@dataclass
class Debt:
    """What one name has yet to get from one partition."""

    next: int
    """The first offset that the name has not acknowledged."""
    stored: int
    """A crash may undo its acknowledgements, but only back to here."""
    active_at: float
    """When the name was last created, or acknowledged anything."""
    left_at: float
    is_whole: bool = False
    is_given_up: bool = False
    has_read: bool = False


@dataclass
class Book:
    """One partition."""

    origin: int
    is_live: bool
    messages: list[tuple[bytes, float]] = field(default_factory=list)
    """Each payload since the origin, and when it was confirmed."""
    debts: dict[str, Debt] = field(default_factory=dict)
    marks: dict[str, int] = field(default_factory=dict)
    """The offsets of the names that have unsubscribed."""
    unread: set[int] = field(default_factory=set)
    """The offsets that nobody has acknowledged, dropped or been told of as lost."""
    reached: int = 0
    """The highest offset that any name has reached."""
    begin: int = 0
    """The broker's oldest message at the last check."""

    @property
    def end(self):
        return self.origin + len(self.messages)

    def payloads(self, begin, end=None):
        stop = None if end is None else end - self.origin
        return [payload for payload, _ in self.messages[begin - self.origin : stop]]

    def time_at(self, offset):
        return self.messages[offset - self.origin][1]

    def first_from(self, begin, moment):
        """Return the first offset from ``begin`` on that was confirmed at ``moment`` or later."""
        offsets = range(begin, self.end)
        return next((offset for offset in offsets if self.time_at(offset) >= moment), self.end)

    def publish(self, payload, now):
        if not self.is_live:
            self.unread.add(self.end)
        self.messages.append((payload, now))

    def acknowledge(self, name, begin, end):
        if begin < end:
            self.unread.difference_update(range(begin, end))
            self.reached = max(self.reached, end)
            self.debts[name].next = max(self.debts[name].next, end)

    def first_owed(self):
        """Return the first offset that the broker must still have."""
        first_unread = self.end if self.is_live else max(self.origin, self.reached)
        held = [debt.next for debt in self.debts.values() if not debt.is_given_up]
        return min([first_unread, *held])


@dataclass(frozen=True)
class Position:
    """A position that a subscriber has stored, and the message that it follows."""

    topic: bytes
    number: int
    epoch: bytes
    stamp: int
    offset: int
    last_payload: bytes


@dataclass
class Ledger:
    books: dict[tuple[bytes, int], Book] = field(default_factory=dict)
    positions: list[Position] = field(default_factory=list)
    """The positions of this history. A restore discards those after its snapshot."""
    removed_end: int = 0
    """The highest end of a removed partition, below which no offset may be used again."""

    def of_topic(self, topic):
        return [book for (name, _), book in self.books.items() if name == topic]

    def note_stored(self):
        for book in self.books.values():
            for debt in book.debts.values():
                debt.stored = debt.next
