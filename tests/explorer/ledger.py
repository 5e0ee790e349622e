"""The ledger: what callers were told and what handlers did, checked against the guarantees."""

from __future__ import annotations

import enum
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import ztransport as zt

RESOURCE_EXHAUSTED, UNAVAILABLE = 8, 14


class Tolerance(enum.IntEnum):
    """The failures that a run's disturbances excuse."""

    NONE = 0
    RETRY_SAFE = 1
    ANY = 2


@dataclass
class Entry:
    """One unit of work: a request, a one-way message, a stream, or a message of a stream."""

    key: bytes
    kind: str
    flow: object = None
    """Entries of the same flow must begin in the order of their keys."""
    has_begun: bool = False
    is_finished: bool = False
    has_reply: bool = False
    is_sent: bool = False
    """Whether it is a one-way message whose `send` has returned."""
    may_be_refused: bool = False
    """Whether its peer may refuse it as safe to retry, even without a disturbance."""
    refusal: str = ""
    """Why the caller may assume that the work never begins."""


class Ledger:
    """Reports each broken guarantee to ``fault``. Any thread may use it."""

    def __init__(self, fault: Callable[[str], None], trace: Callable[[str], None]) -> None:
        self._fault, self._trace = fault, trace
        self.tolerance = Tolerance.NONE
        self.has_tiny_limits = False
        self.may_lose = False
        """Whether even a graceful shutdown may lose one-way messages, if it counts them."""
        self.logged_undelivered = 0
        """Includes forwarded messages that a close drops, when no counter can be read any more."""
        self._numbers = itertools.count()
        self._entries: dict[bytes, Entry] = {}
        self._latest: dict[object, bytes] = {}
        self._running: dict[bytes, object] = {}
        self._stopped: dict[object, bool] = {}
        self._counted: Counter[str] = Counter()

    def check(self, holds: object, fault: str) -> None:
        if not holds:
            self._fault(fault)

    def entry(self, kind: str, flow: object = None, *, may_be_refused: bool = False) -> Entry:
        entry = Entry(b"%06d" % next(self._numbers), kind, flow, may_be_refused=may_be_refused)
        self._entries[entry.key] = entry
        return entry

    @contextmanager
    def working(self, node: object, payload: bytes) -> Iterator[bytes]:
        """Wrap a handler's work on the entry whose key begins ``payload``, and yield that key."""
        entry = self._entries[key := bytes(payload[:6])]
        self._trace(f"{entry.kind} {int(key)} begins")
        self.check(not entry.has_begun, f"a {entry.kind} runs twice")
        entry.has_begun = True
        # A thread starts some time after it has taken its job, and threads overtake each other.
        is_thread = threading.current_thread() is not threading.main_thread()
        is_late = self._stopped.get(node) or (node in self._stopped and not is_thread)
        self.check(not is_late, "a handler starts after its node has drained or closed")
        if entry.flow is not None and not is_thread:
            latest, self._latest[node, entry.flow] = self._latest.get((node, entry.flow), b""), key
            self.check(latest < key, f"a {entry.kind} overtakes an earlier one")
        self._running[key] = node
        try:
            yield key
            entry.is_finished = True
        finally:
            del self._running[key]
            self._trace(f"{entry.kind} {int(key)} {'ends' if entry.is_finished else 'is cut'}")

    @contextmanager
    def calling(self, entry: Entry, *, may_break: bool = False) -> Iterator[Entry]:
        """Wrap a call. Its error is judged and suppressed."""
        try:
            yield entry
        except zt.Error as error:
            self.failed(entry, error, may_break=may_break)

    def failed(self, entry: Entry, error: zt.Error, *, may_break: bool = False) -> None:
        name = type(error).__name__
        self._trace(f"{entry.kind} {int(entry.key)} fails: {name}, {error.retry}: {error}")
        # gRPC clients retry these statuses unless the call has had a reply.
        status = error.code if isinstance(error, zt.Rejected) and not entry.has_reply else None
        is_safe = error.retry_safe or status in {RESOURCE_EXHAUSTED, UNAVAILABLE}
        if is_safe:
            entry.refusal = f"failed with {name} as safe to retry"
        is_shed = status == RESOURCE_EXHAUSTED or isinstance(
            error, zt.Overloaded | zt.LimitExceeded
        )
        # A drain gives later calls only a second, which a loaded machine may exceed.
        may_break |= "a call that began after that" in error.text
        may_break |= entry.may_be_refused and is_safe
        if not may_break and not (self.has_tiny_limits and is_shed and is_safe):
            needed = Tolerance.RETRY_SAFE if is_safe else Tolerance.ANY
            fault = f"a {entry.kind} fails needlessly with {name} ({error.retry}): {error.text}"
            self.check(self.tolerance >= needed, fault)

    def acknowledged(self, entries: list[Entry]) -> None:
        self.check(all(each.is_finished for each in entries), "unfinished work is acknowledged")

    def stopped(self, node: object, *, is_complete: bool) -> None:
        """Record that a drain or close has returned, and whether it claims to have finished all."""
        self._stopped[node] = is_complete or self._stopped.get(node, False)
        if is_complete:
            self.check(node not in self._running.copy().values(), "a handler outlives a true drain")

    def count_losses(self, counters: zt.NodeStatistics, unread: int) -> None:
        """Add the final counters of a node."""
        losses = {n: getattr(counters, n) for n in ("unconfirmed", "undelivered", "unroutable")}
        losses |= {"unfinished": counters.unfinished, "unread": unread}
        self._trace(f"a node closes with {+Counter(losses) or 'no losses'}")
        self._counted.update(losses)

    @property
    def is_idle(self) -> bool:
        return not self._running

    @property
    def outstanding(self) -> int:
        """The number of one-way messages that were sent and have not finished."""
        return sum(each.is_sent and not each.is_finished for each in self._entries.copy().values())

    def balance(self) -> None:
        """Check what can be known only once every node has closed."""
        for entry in self._entries.values():
            is_wrong = entry.refusal and entry.has_begun
            self.check(not is_wrong, f"a {entry.kind} has begun, but {entry.refusal}")
        self._counted |= Counter(undelivered=self.logged_undelivered)
        lost, counted = self.outstanding, self._counted.total()
        # Counters may exceed the loss, because a sender cannot know what a broken connection has
        # delivered.
        self.check(lost <= counted, "one-way messages are lost and not counted")
        if self.tolerance < Tolerance.ANY and not self.may_lose:
            self.check(not lost, "one-way messages are lost needlessly")
            self.check(lost or not counted, "delivered messages are counted as lost")
