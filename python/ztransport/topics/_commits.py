"""Groups what a broker accepts into transactions, and confirms and delivers it once stored."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

import ztransport as zt
from ztransport._broker import refusals, wire
from ztransport.topics._store import OWN_ID, Batch, DiskFull, State, StorageError, Store
from ztransport.topics._writer import Writer

if TYPE_CHECKING:
    from ztransport._ztransport import Notifier
    from ztransport.topics._log import Log
    from ztransport.topics._rules import Rules

_BURST_GAP_SECONDS: Final = 25e-6
"""Messages that follow each other this closely have arrived together."""


class Commit:
    """Those who wait for one transaction on disk."""

    __slots__ = ("_done", "_error", "_is_done", "replies")

    def __init__(self) -> None:
        self.replies: list[tuple[zt.Reply, int]] = []
        """The calls to confirm, each with its message's offset."""
        self._done: trio.Event | None = None
        self._error: Callable[[], zt.Error] | None = None
        self._is_done = False

    async def wait(self) -> None:
        """Wait for the transaction, and raise the error for a publisher if it has failed."""
        if not self._is_done:
            self._done = self._done or trio.Event()
            await self._done.wait()
        if self._error is not None:
            raise self._error()

    def finish(self, error: Callable[[], zt.Error] | None = None) -> None:
        """Reply to the calls, and wake the tasks."""
        self._is_done, self._error, pack = True, error, wire.OFFSET.pack
        for reply, offset in self.replies:
            if error is None:
                reply.send(pack(offset))
            else:
                reply.fault(error())
        self.replies.clear()
        if self._done is not None:
            self._done.set()


class Commits:
    """Writes to the store. All that arrives in one iteration of the loop shares a transaction.

    While no broker runs `serve`, each change is written at once.
    """

    def __init__(self, store: Store, rules: Rules, own: State, logs: dict[int, Log]) -> None:
        self._store, self._rules, self._own, self._logs = store, rules, own, logs
        self.next = Commit()
        """The transaction that takes what is accepted now."""
        self.changed: dict[int, Log | None] = {}
        """The partitions whose states the next transaction stores; `None` for a removed one."""
        self.moved: set[Log] = set()
        """The partitions whose states can wait for `save_moved`."""
        self.seconds = 0.0
        """The time spent in commits to the disk."""
        self.on_full: Callable[[], object] = lambda: None
        self._pending: list[Log] = []
        self._due: Notifier | None = None
        self._is_due = self._has_unrecorded = False
        self._lone_from = math.inf if store.is_durable else -math.inf
        """The time from which a new message is committed at once. It is infinite on disk, and
        during a burst.
        """

    def submit(self, log: Log) -> None:
        """Have a partition's pending messages stored."""
        self._pending.append(log)
        log.commit = self.next
        if time.monotonic() >= self._lone_from:  # Waking a task would cost more than the message.
            self.write_now()
            self._lone_from = time.monotonic() + _BURST_GAP_SECONDS
        elif not self._is_due:
            self.request()

    def save(self, log: Log) -> None:
        """Have a partition's state stored."""
        self.changed[log.key] = log
        self.request()

    def save_moved(self) -> None:
        """Have the offsets stored, and the file ``checkpoint`` brought up to the last message."""
        self.changed.update((log.key, log) for log in self.moved if self._logs.get(log.key) is log)
        self.moved.clear()
        if self._has_unrecorded:
            self.changed[OWN_ID] = None
        if self.changed or self._store.is_sparse:
            self.request()

    def request(self) -> Commit:
        """Have the next transaction begin soon, and return it."""
        commit = self.next
        if self._due is None:
            self.write_now()
        else:
            self._is_due = True
            self._due.notify()
        return commit

    async def flush(self) -> None:
        """Wait until all changes so far are stored. A failure is left to the publishers."""
        if self._store.is_durable:
            with suppress(zt.Error):
                await self.request().wait()

    def settle(self) -> None:
        """In memory, where accepted messages count as stored, make them readable at once."""
        if self._pending and not self._store.is_durable:
            self.write_now()

    def write_now(self) -> None:
        """Commit on the calling thread."""
        batches, changed, write = self._take()
        if not self._store.is_durable:
            self._deliver(batches)
            return
        commit, self.next = self.next, Commit()
        try:
            write()
        except (DiskFull, StorageError) as error:
            self._fail(commit, batches, changed, error)
        else:
            self._succeed(commit, batches, changed)

    def attach(self, due: Notifier | None) -> None:
        """Leave the commits to `serve`, which ``due`` wakes; with `None`, end that."""
        self._due, self._is_due = due, False

    async def serve(self, due: Notifier) -> None:
        """Commit until the node of ``due`` has closed."""
        with Writer() as writer, suppress(zt.Closed):
            while True:
                if not self._is_due:
                    await due.wait()
                self._is_due = False
                if self._store.is_durable:
                    await self._write_in(writer)
                else:
                    self._write_burst()

    def _write_burst(self) -> None:
        # A single message that closely follows a lone one begins a burst, and the next single one
        # ends it.
        if count := sum([len(log.pending) for log in self._pending]):
            self._lone_from = -math.inf if count == 1 and self._lone_from == math.inf else math.inf
        self.write_now()

    async def _write_in(self, writer: Writer) -> None:
        began = time.monotonic()
        batches, changed, write = self._take()
        commit, self.next = self.next, Commit()
        try:
            if not writer.run_briefly(write):
                await writer.finish()
        except (DiskFull, StorageError) as error:
            self._fail(commit, batches, changed, error)
        else:
            self._succeed(commit, batches, changed)
        self.seconds += time.monotonic() - began

    def _take(self) -> tuple[list[Batch], dict[int, Log | None], Callable[[], None]]:
        batches: list[Batch] = []
        now = self._rules.now()
        for log in self._pending:
            batches += log.take_batches(now)
        self._pending.clear()
        states: dict[int, State | None] = {}
        changed, self.changed = self.changed, {}
        if changed:
            states = {key: log and log.state() for key, log in changed.items()}
            self._own["serial"] += 1
            states[OWN_ID] = {**self._own, "count": len(self._logs)}
        return batches, changed, self._store.prepare(batches, states)

    def _succeed(self, commit: Commit, batches: list[Batch], changed: object) -> None:
        self._has_unrecorded = not changed and (self._has_unrecorded or bool(batches))
        commit.finish()
        self._deliver(batches)

    def _deliver(self, batches: list[Batch]) -> None:
        for end, now, total, key, messages in batches:
            log = self._logs[key]
            log.end, log.end_total, log.stored_at = end, total, now
            if log.on_stored is not None:
                log.on_stored(messages)
            if log.grown is not None:
                log.grown.set()
                log.grown = None

    def _fail(
        self, commit: Commit, batches: list[Batch], changed: dict[int, Log | None], error: Exception
    ) -> None:
        """Refuse a transaction's messages, and also those behind them, to keep their order."""
        for log in (*(self._logs[batch[3]] for batch in batches), *self._pending):
            log.roll_back()
        self._pending.clear()
        self.changed = changed | self.changed
        behind, self.next = self.next, Commit()
        if is_full := isinstance(error, DiskFull):
            self.on_full()
        for failed in commit, behind:
            failed.finish(_disk_full if is_full else disk_failed)


def _disk_full() -> zt.Error:
    return zt.Overloaded(f"{refusals.QUEUE_FULL} (the broker's disk is full)").passed_on()


def disk_failed() -> zt.Error:
    """Return the error for a call whose message may or may not be stored."""
    return zt.ConnectionLost("the broker's storage has failed").passed_on()
