"""Opens subscriptions: looks up where a new name starts, and has the log create it."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import ztransport as zt
from ztransport.topics._clock import Clock
from ztransport.topics._commits import Commits
from ztransport.topics._history import History
from ztransport.topics._log.cursor import Cursor
from ztransport.topics._log.log import Log
from ztransport.topics._log.name import Name
from ztransport.topics._log.stamps import BLANK
from ztransport.topics._queue_limits import QueueLimits
from ztransport.topics._records import NameRecord, Standing
from ztransport.topics._rules import Rules
from ztransport.topics._timers import Timers

_AGE_ERROR_SECONDS: Final = 5.0  # An age that another broker has sent is this precise.


class Request(NamedTuple):
    """What a subscriber asks for."""

    name: str | None
    """`None` for a view."""
    position: int | None = None
    start: float | None = None
    """The time from which a view or a new name reads. It is infinite for the partition's end."""
    is_whole: bool | None = None


class Enrolment(NamedTuple):
    """A name that is about to open a stream."""

    name: Name
    must_be_stored: bool
    """Whether a crash would leave a harmful state, so that the stream must wait for a commit."""
    replayed: int = 0
    """How many of the messages with which a new name begins others have acknowledged."""


class Opening(NamedTuple):
    """A stream's cursor, and what its first message reports."""

    cursor: Cursor
    skipped_at: float | None
    """When the last message that the stream skips was stored or consumed, if it skips any."""
    must_be_stored: bool = False
    replayed: int = 0


class Introduction(NamedTuple):
    """A name that reads a whole topic, as another broker knows it."""

    key: str
    created_at: float
    start: float | None
    is_certain: bool
    """False if the name's client has not said that it reads the whole topic."""


class Subscribing:
    """Everything that creates a name, or opens a stream for one, comes through here."""

    def __init__(
        self,
        rules: Rules,
        clock: Clock,
        history: History,
        commits: Commits,
        timers: Timers,
        queue_limits: QueueLimits,
    ) -> None:
        self._rules = rules
        self._now = clock.now
        self._history = history
        self._commits = commits
        self._timers = timers
        self._queue_limits = queue_limits
        self._stamp_serials: WeakKeyDictionary[Log, int] = WeakKeyDictionary()
        """The commit that stores each stamp which was drawn in this run."""

    @contextmanager
    def subscribe(self, log: Log, request: Request) -> Iterator[Opening]:
        """Subscribe during the block: at the position, the committed offset or the start."""
        self.check_capacity(len(log.subscribers.cursors))
        if request.name is None:
            opening = self._open_view(log, request)
        else:
            opening = self._open_named(log, request.name, request)
        try:
            yield opening
        finally:
            log.subscribers.close(opening.cursor, self._now())
            if request.name is not None:
                self._commits.save(log)

    def check_capacity(self, count: int) -> None:
        """Raise `Overloaded` if a partition with ``count`` subscribers may have no more."""
        limit = self._rules.subscriptions_max
        if count >= limit:
            text = f"the partition has {limit} subscribers: subscriptions_max"
            raise zt.Overloaded(text).passed_on()

    def _open_view(self, log: Log, request: Request) -> Opening:
        if request.position is not None:
            return Opening(log.subscribers.open_view(request.position), None)
        offset, skipped_at = self._chosen(log, math.inf if request.start is None else request.start)
        return Opening(log.subscribers.open_view(offset), skipped_at)

    def _open_named(self, log: Log, key: str, request: Request) -> Opening:
        name, must_be_stored, replayed = self.enrol(log, key, request)
        was_whole = name.is_whole
        cursor = log.subscribers.open(name, request.position, request.is_whole, self._now())
        if name.standing is Standing.GIVEN_UP:
            self._hold_again(log, name)
        self._commits.save(log)
        must_be_stored |= name.is_whole != was_whole
        return Opening(cursor, name.skipped_at, must_be_stored, replayed)

    def enrol(self, log: Log, key: str, request: Request) -> Enrolment:
        """Return a name, which is created if it is unknown or has unsubscribed."""
        subscribers = log.subscribers
        if name := subscribers.subscribed(key):
            return Enrolment(name, name.ceiling is not None or not (name.has_read and name.is_held))
        if key not in subscribers.names:
            self._make_way(log)
        now = self._now()
        if request.position is not None:  # Opening the stream acknowledges the rest.
            offset = max(log.messages.origin, min(request.position, subscribers.first_unread()))
            return Enrolment(subscribers.add(NameRecord(key, offset, now), now), True)
        if request.start is not None:
            offset, skipped_at = self._chosen(log, request.start)
            record = NameRecord(key, offset, now, start=min(request.start, now))
            return Enrolment(subscribers.add(record, now, skipped_at), True)
        name = self._add_by_default(log, key, has_read=True)
        replayed = max(0, subscribers.consumed - max(name.offset, log.messages.begin))
        return Enrolment(name, True, replayed)

    def _chosen(self, log: Log, start: float) -> tuple[int, float | None]:
        """Return the offset of a start. Only the end depends on when the stream arrives."""
        if start == math.inf:
            return log.messages.end, log.messages.stored_at
        return self._history.offset_at(log, start), None

    def _add_by_default(self, log: Log, key: str, *, has_read: bool) -> Name:
        subscribers = log.subscribers
        now = self._now()
        offset = subscribers.default_start(key, self._first_recent(log, now))
        former = subscribers.names.get(key)
        skipped_at = None
        if offset == subscribers.consumed:
            skipped_at = subscribers.consumed_at
        elif offset >= log.messages.begin and (former is None or offset > former.offset):
            skipped_at = self._history.time_before(log, offset)
        record = NameRecord(key, offset, now, has_read=has_read)
        return subscribers.add_by_default(record, now, skipped_at if has_read else None)

    def _first_recent(self, log: Log, moment: float) -> int:
        """Return the first offset that is unread, or was within the retention at ``moment``."""
        retention = self._rules.retention
        since = math.nextafter(moment - retention, math.inf) if retention else math.inf
        return self._history.offset_at(log, since, log.subscribers.first_unread())

    def _make_way(self, log: Log) -> None:
        """Bound the absent names. Raises `Overloaded` rather than forget one that is held."""
        subscribers = log.subscribers
        limit = self._rules.subscriptions_max
        if len(subscribers.names) < limit:
            return
        now = self._now()
        away = [name for name in subscribers.names.values() if not name.is_connected(now)]
        if len(away) < limit:
            return
        if all(name.is_held for name in away):
            self._timers.give_up_idle(log, away, "subscriptions_max")
        unheld = [name for name in away if not name.is_held]
        if not unheld:
            raise zt.Overloaded(
                f"{log.label} keeps messages for {limit} absent subscribers:"
                " subscriptions_max. Keep a subscriber's name across restarts, or set"
                " --subscriber-grace; `ztransport topics` lists and forgets names"
            ).passed_on()
        oldest = min(unheld, key=lambda name: (not name.has_unsubscribed, name.left_at))
        subscribers.forget(oldest.key)

    async def stored_stamp(self, log: Log, *, must_flush: bool) -> int:
        """Return the stamp for a stream's positions, once it would survive a crash.

        With ``must_flush``, it waits for all other changes too.
        """
        if log.stamps.issued is None:
            self._stamp_serials[log] = self._commits.next_serial
            self._commits.include(log)
        stamp = log.issue_stamp()
        if must_flush or not self._is_stamp_safe(log):
            await self._commits.flush()
        return stamp if self._is_stamp_safe(log) else BLANK

    def _is_stamp_safe(self, log: Log) -> bool:
        is_stored = self._commits.is_safe(self._stamp_serials.get(log, 0))
        # Any later message is stored together with the stamp.
        return is_stored or log.messages.begin == log.messages.next

    def acknowledge(self, log: Log, cursor: Cursor, offset: int) -> None:
        """Record that a stream's subscriber has processed all messages before ``offset``."""
        name = log.subscribers.acknowledge(cursor, offset, self._now())
        if name is not None and name.standing is Standing.GIVEN_UP:
            self._hold_again(log, name)

    def _hold_again(self, log: Log, name: Name) -> None:
        """Let messages wait for a name that has returned, once its backlog is within the limits."""
        if self._queue_limits.permit_hold(log, name):
            log.subscribers.hold(name)
            self._commits.save(log)

    def declare(self, log: Log, declared: tuple[str, ...]) -> None:
        """Create the declared names that a partition lacks."""
        subscribers = log.subscribers
        for name in [*subscribers.names.values()]:
            # A declaration that was never used goes with its option, since it may be misspelt.
            if not name.has_read and name.key not in declared:
                subscribers.forget(name.key)
        for key in declared:
            if subscribers.subscribed(key) is None:
                self._add_by_default(log, key, has_read=False)

    def introduce(self, log: Log, known: Introduction) -> None:
        """Create a name that another broker knows, at the offset at which it would have begun."""
        if former := log.subscribers.names.get(known.key):
            has_returned = known.created_at > former.created_at + _AGE_ERROR_SECONDS
            if not (former.has_unsubscribed and has_returned):
                return
        if log.created_at >= known.created_at:  # So any loss has its exact number.
            offset = log.messages.origin
        elif not known.is_certain:  # It has had time to read this partition, and never has.
            return
        elif known.start is not None:
            offset = self._history.offset_at(log, known.start)
        else:
            since = known.created_at - self._rules.retention
            offset = self._history.offset_at(log, since, log.subscribers.first_unread())
        if former is None:
            self._make_way(log)
        record = NameRecord(known.key, offset, known.created_at, known.start, is_whole=True)
        log.subscribers.add(record, self._now())
        self._commits.include(log)
