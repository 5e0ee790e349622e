"""A subscriber's name in one partition."""

from ztransport.topics._log.seats import Seats
from ztransport.topics._records import NameRecord, Standing


class Name:
    """The fields of a `NameRecord`, with the name's streams and timers."""

    def __init__(self, record: NameRecord, number: int, now: float) -> None:
        self.key = record.key
        self.offset = record.offset
        self.created_at = record.created_at
        self.start = record.start
        self.is_whole = record.is_whole
        self.has_read = record.has_read
        self.standing = record.standing
        self.reported = record.reported
        self.ceiling = record.ceiling
        self._number = number
        self.seats: Seats | None = None
        if record.reader is not None:
            self.seats = Seats(number, record.shared_offset, record.reader, now)
        self.streams = 0
        self.known_since = now
        self.left_at = now
        self.acknowledged_at: float | None = None
        self.skipped_at: float | None = None
        """The time of the last message that the name's start has skipped. A late subscriber may
        never have got its first stream, so each later one repeats it until it acknowledges.
        """

    def record(self) -> NameRecord:
        return NameRecord(
            self.key,
            self.offset,
            self.created_at,
            self.start,
            self.is_whole,
            self.has_read,
            self.standing,
            self.reported,
            self.ceiling,
            self.seats.reader if self.seats else None,
            self.seats.offset if self.seats else 0,
        )

    @property
    def is_held(self) -> bool:
        return self.standing is Standing.HELD

    @property
    def has_unsubscribed(self) -> bool:
        return self.standing is Standing.UNSUBSCRIBED

    def is_connected(self, now: float) -> bool:
        """Whether the name has a stream, or a replica that is between two streams."""
        return self.streams > 0 or (self.seats is not None and bool(self.seats.present(now)))

    def idle_since(self) -> float:
        return max(self.known_since, self.acknowledged_at or 0.0)

    def note_skipped(self, time: float | None) -> None:
        self.skipped_at = time

    def restart_timers(self, now: float) -> None:
        self.known_since = now
        self.left_at = now
        if self.seats is not None:
            self.seats.restart_timer(now)

    def set_ceiling(self, end: int) -> bool:
        """Record the partition's end at a broker's start, and return whether that was needed."""
        is_needed = self.ceiling is None and self.has_read and not self.has_unsubscribed
        if is_needed:
            self.ceiling = end
        return is_needed

    def open_stream(self, is_whole: bool | None) -> None:
        self.streams += 1
        self.has_read = True
        self.ceiling = None
        # One process that reads only a part does not release what the others need.
        if is_whole is not None and not self.is_whole:
            self.is_whole = is_whole

    def close_stream(self, now: float) -> None:
        self.streams -= 1
        self.left_at = now

    def share(self) -> Seats:
        """Return the seats. If they are all gone, new ones begin at the committed offset."""
        if not self.seats:
            self.seats = Seats(self._number, self.offset, None, self.left_at)
        return self.seats

    def advance(self, offset: int) -> None:
        self.offset = max(self.offset, offset)

    def confirm_loss(self, end: int) -> None:
        """Record that the subscriber has learnt of its loss before ``end``."""
        self.reported = end

    def note_progress(self, now: float) -> None:
        self.acknowledged_at = now
        self.skipped_at = None

    def move(self, offset: int) -> None:
        """Set the offset at an operator's word, and forget what the earlier one implied."""
        self.offset = offset
        self.standing = Standing.HELD
        self.reported = None
        self.ceiling = None
        self.skipped_at = None
        self.seats = None

    def hold(self) -> None:
        self.standing = Standing.HELD

    def give_up(self) -> None:
        self.standing = Standing.GIVEN_UP

    def unsubscribe(self) -> None:
        self.standing = Standing.UNSUBSCRIBED
        self.seats = None
