"""One partition as a whole: its messages, subscribers and stamps, and what is to be stored."""

import math
from collections.abc import Iterable
from enum import Enum, auto
from typing import Final, NamedTuple

from ztransport._broker import wire
from ztransport.topics._log.messages import Messages
from ztransport.topics._log.stamps import Stamps
from ztransport.topics._log.subscribers import Subscribers
from ztransport.topics._records import Head, LogChanges, PartitionRecord, StoredPartition, Totals

_RESTORED: Final = (
    "If the broker's directory was restored from a backup, stop the broker and delete the file"
    " checkpoint there"
)


class Phase(Enum):
    OPEN = auto()
    CLOSED = auto()
    REMOVED = auto()


class Setting(NamedTuple):
    """What a log needs to know of the broker that opens it."""

    run: int
    started_at: float
    """When the timers of this run began."""
    overhead: int
    """The bytes that a message costs besides its payload."""
    is_live: bool
    stamp: int
    """A random stamp, in case the log has none for this run."""


class Log:
    """A partition's state. `take_changes` returns what its store must learn."""

    def __init__(self, stored: StoredPartition, setting: Setting) -> None:
        record = stored.record
        self.id = record.id
        self.topic = record.topic.encode()
        self.number = record.number
        self.siblings = record.siblings
        self.created_at = record.created_at
        self.label = f"partition {record.number} of {record.topic!r}"
        self.phase = Phase.OPEN
        self.messages = Messages(record, stored.last, setting.overhead)
        since = max(setting.started_at, record.active_at)
        self.subscribers = Subscribers(
            self.messages, record, stored.names, since, is_live=setting.is_live
        )
        self.stamps = Stamps(record, setting.stamp)
        self._run = setting.run
        self._unstored_names: set[str] = set()
        self._is_changed = False
        self._has_cut = False
        if record.run != setting.run:
            self._is_changed = record.stamp is not None
            self.stamps.end_run(self.messages.begin, self.messages.end)
            self.subscribers.begin_run()

    @property
    def has_changes(self) -> bool:
        return self._is_changed or bool(self.subscribers.changed)

    def enter(self, phase: Phase) -> None:
        self.phase = phase
        self._is_changed = True

    def limit_siblings(self, count: int) -> None:
        """Record that topics now have at most ``count`` partitions."""
        if self.siblings > count:
            self.siblings = count
            self._is_changed = True

    def keep_unstored(self, key: str) -> None:
        """Leave a name out of the store, because it could not return after a crash."""
        self._unstored_names.add(key)

    def issue_stamp(self) -> int:
        """Return the stamp for a stream's positions."""
        self._is_changed |= self.stamps.issued is None
        return self.stamps.issue()

    def check_position(self, key: str | None, offset: int, stamp: int | None) -> None:
        """Raise `Rejected` for a position that may skip messages, and is not from this log."""
        name = self.subscribers.subscribed(key)
        end = self.messages.end
        if stamp is not None:
            skips_nothing = offset <= self.messages.begin or (name and offset == name.offset)
            if not (skips_nothing or self.stamps.has_issued(stamp, offset, end)):
                raise wire.bad_request(
                    f"the position {offset} is not from {self.label}: give a position from this"
                    f" topic and partition, or none. {_RESTORED}"
                )
            return
        if name is not None and name.ceiling is not None:
            end = name.ceiling
        if offset > end:
            raise wire.bad_request(
                f"{self.label} ends at offset {end}, before the position {offset}: give a position"
                f" from this partition, or none. {_RESTORED}"
            )

    def cut(self, heads: Iterable[Head], size_max: int, before: float = math.inf) -> int:
        """Delete old batches that nobody needs, as `Messages.cut` does. Nothing else deletes."""
        freed = self.messages.cut(heads, self.subscribers.floor(), size_max, before)
        if freed:
            self.subscribers.skipped.cut(self.messages.begin)
            self._is_changed = True
            self._has_cut = True
        return freed

    def release(self, end: int) -> None:
        """End the wait of the messages before ``end`` for a first subscriber."""
        self.subscribers.release(end)
        self._is_changed = True

    def totals(self) -> Totals:
        messages = self.messages
        return Totals(
            partitions=1,
            messages=messages.end - messages.begin,
            payload_bytes=messages.end_total - messages.begin_total,
            # The index outlasts the option that makes a topic live.
            unread=messages.lag(self.subscribers.consumed),
            holders=len(self.subscribers.held()),
        )

    def record(self) -> PartitionRecord:
        messages = self.messages
        subscribers = self.subscribers
        return PartitionRecord(
            self.id,
            self.topic.decode(),
            self.number,
            self.siblings,
            self.created_at,
            messages.origin,
            messages.begin,
            messages.begin_total,
            messages.end,
            subscribers.consumed,
            subscribers.consumed_at,
            messages.stored_at,
            subscribers.active_at,
            len(subscribers.names) - sum(key in subscribers.names for key in self._unstored_names),
            self._run,
            self.stamps.issued,
            self.stamps.earlier,
            subscribers.skipped.ranges,
            subscribers.skipped.deleted,
        )

    def take_changes(self) -> LogChanges:
        """Return the changes since the last call."""
        known = self.subscribers.names
        changed = self.subscribers.take_changed()
        keys = changed - self._unstored_names
        self._unstored_names -= {key for key in changed if key not in known}
        changes = LogChanges(
            self.record(),
            self.totals() if self.phase is Phase.CLOSED else None,
            [known[key].record() for key in keys if key in known],
            [key for key in keys if key not in known],
            self._has_cut,
        )
        self._is_changed = False
        self._has_cut = False
        return changes

    def return_changes(self, changes: LogChanges) -> None:
        """Have the next `take_changes` repeat changes that could not be stored."""
        self.subscribers.note_changed([name.key for name in changes.names])
        self.subscribers.note_changed(changes.forgotten)
        self._is_changed = True
        self._has_cut |= changes.has_cut
