"""Groups what a broker accepts into transactions, and confirms and delivers it once stored."""

import math
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, TypeAlias

import trio

import ztransport as zt
from ztransport._backends.trio_waiting import WaitedThread
from ztransport._broker import refusals, wire
from ztransport._ztransport import Notifier
from ztransport.topics._clock import Clock
from ztransport.topics._log.log import Log, Phase
from ztransport.topics._records import Batch, Changes, StoreRecord
from ztransport.topics._stores.protocol import Refused, StorageError, Store

Watcher: TypeAlias = Callable[[list[bytes]], object]

FAILED: Final = "the broker's storage has failed"

_BURST_GAP_SECONDS: Final = 25e-6  # Messages that follow this closely have arrived together.
_STALL_SECONDS: Final = 1.0
_STALLED_BYTES_MAX: Final = 32 << 20

_pack_offset: Final = wire.OFFSET.pack


class Commit:
    """One transaction, and the publishers that wait for it."""

    error: zt.Error | None = None
    _is_finished = False
    _finished: trio.Event | None = None  # Most commits only answer requests, and need no event.

    def __init__(self) -> None:
        self.logs: list[Log] = []
        """The partitions that have messages in it."""
        self.replies: list[tuple[zt.Reply, int]] = []
        """The requests that it answers, each with its message's offset."""

    async def wait(self) -> zt.Error | None:
        """Wait until the transaction has ended, and return its error, if any."""
        if not self._is_finished:
            if self._finished is None:
                self._finished = trio.Event()
            await self._finished.wait()
        return self.error

    def finish(self, error: zt.Error | None = None) -> None:
        self.error = error
        self._is_finished = True
        for reply, offset in self.replies:
            if error is None:
                reply.send(_pack_offset(offset))
            else:
                reply.fault(error)
        self.replies.clear()
        if self._finished is not None:
            self._finished.set()


class Commits:
    """All that arrives in one iteration of the loop shares a transaction.

    ``describe`` returns the store's record for a serial number. ``on_rollback`` learns of each
    partition whose accepted messages could not be stored.
    """

    def __init__(
        self,
        store: Store,
        clock: Clock,
        logs: Mapping[int, Log],
        serial: int,
        describe: Callable[[int], StoreRecord],
        on_rollback: Callable[[Log], object],
    ) -> None:
        self._store = store
        self._is_durable = store.is_durable
        self._now = clock.now
        self._logs = logs
        self._describe = describe
        self._on_rollback = on_rollback
        self.next = Commit()
        """It takes what is accepted now."""
        self._previous = Commit()
        """The transaction that runs, or has run last."""
        self._running_since = math.inf
        self._batches: list[Batch] = []
        self._changes: Changes | None = None
        """What the running transaction writes besides `_batches`."""
        self._changed: dict[int, Log] = {}
        """The partitions whose changes the next transaction writes, by their ids."""
        self._saving: dict[int, Log] = {}
        self._must_write_record = False
        self._has_unrecorded = False
        """Whether messages were stored since the file ``checkpoint`` was written."""
        self.next_serial = serial + 1
        self.stored_serial = serial
        self.seconds = 0.0
        self._watchers: dict[int, list[Watcher]] = {}
        self._due: Notifier | None = None
        """It wakes `serve`. Without it, each change is written at once."""
        self._is_due = False
        self._lone_from = math.inf if store.is_durable else -math.inf
        """From this time on, a message is committed at once: never on disk, or during a burst."""

    def set_notifier(self, due: Notifier | None) -> None:
        self._due = due

    def watch(self, log: Log, watcher: Watcher) -> None:
        """Have a function called with each batch of a partition, once that is stored."""
        self._watchers[log.id] = [*self._watchers.get(log.id, ()), watcher]

    def unwatch(self, log: Log, watcher: Watcher) -> None:
        # The list is replaced, because a watcher may remove itself while it is called.
        others = [one for one in self._watchers.pop(log.id, ()) if one != watcher]
        if others:
            self._watchers[log.id] = others

    def submit(self, log: Log) -> None:
        """Have a partition's pending messages stored."""
        self.next.logs.append(log)
        if time.monotonic() >= self._lone_from:  # Waking a task would cost more than the message.
            self._write_to_memory()
            self._lone_from = time.monotonic() + _BURST_GAP_SECONDS
        elif not self._is_due:
            self.request()

    def include(self, log: Log) -> None:
        """Have a partition's changes stored with the next transaction, whenever that is."""
        self._changed[log.id] = log

    def save(self, log: Log) -> None:
        """Have a partition's changes stored before a crash could undo them."""
        self._changed[log.id] = log
        if self._is_durable:
            self.request()

    def save_record(self) -> None:
        """Have the store's own record written now."""
        self._must_write_record = True
        self.request()

    def save_all(self, logs: Iterable[Log]) -> None:
        """Have all changes stored, and the file ``checkpoint`` brought up to the last message."""
        for log in logs:
            if log.has_changes:
                self._changed[log.id] = log
        if self._changed or self._has_unrecorded or self._must_write_record:
            self.save_record()

    def is_safe(self, serial: int) -> bool:
        """Whether no crash could undo the commit with this number, and leave the earlier ones."""
        return serial <= self.stored_serial or not self._is_durable

    def is_saving(self, partition: int) -> bool:
        """Whether the store has yet to learn of a change to the partition with this id."""
        return partition in self._changed or partition in self._saving

    def is_overfull(self) -> bool:
        """Whether the disk stalls, and so much waits for it that no more should be accepted.

        Flow control does not bound that: a call that times out returns its credit.
        """
        if time.monotonic() < self._running_since + _STALL_SECONDS:
            return False
        logs = {*self._previous.logs, *self.next.logs}
        return sum(log.messages.uncommitted_size for log in logs) > _STALLED_BYTES_MAX

    def commit_of(self, log: Log) -> Commit | None:
        """Return the transaction of the messages that a partition has just accepted."""
        for commit in self.next, self._previous:
            if log in commit.logs:
                return commit
        return None

    def request(self) -> None:
        """Have a transaction begin."""
        if self._due is not None:
            self._is_due = True
            self._due.notify()
        elif self._is_durable:
            write = self._begin()
            try:
                write()
            except (Refused, StorageError) as cause:
                self._roll_back(cause)
            else:
                self._confirm()
        else:
            self._write_to_memory()

    async def flush(self) -> zt.Error | None:
        """Wait until all changes so far are on the disk, if any. Return the error if that fails."""
        if not self._is_durable:
            return None
        commit = self.next
        self.request()
        return await commit.wait()

    def settle(self) -> None:
        """In memory, where accepted messages count as stored, make them readable at once."""
        if self.next.logs and not self._is_durable:
            self._write_to_memory()

    async def serve(self, due: Notifier) -> None:
        """Commit until cancelled, or until the loop's last node has closed."""
        with WaitedThread("store") as thread, suppress(zt.Closed):
            while True:
                if not self._is_due:
                    await due.wait()
                self._is_due = False
                if not self._is_durable:
                    self._write_burst()
                    continue
                try:
                    await thread.run(self._begin())
                except (Refused, StorageError) as cause:
                    self._roll_back(cause)
                else:
                    self._confirm()

    def _write_burst(self) -> None:
        # A single message directly after a lone one begins a burst, and the next ends it.
        if count := sum([len(log.messages.pending) for log in self.next.logs]):
            is_lone = count == 1 and self._lone_from == math.inf
            self._lone_from = -math.inf if is_lone else math.inf
        self._write_to_memory()

    def _write_to_memory(self) -> None:
        """Commit at once. That cannot fail and nobody waits for it, so `next` is used again."""
        logs = self.next.logs
        write = self._take(logs)
        logs.clear()
        write()
        self._deliver()

    def _take(self, logs: list[Log]) -> Callable[[], None]:
        """Collect messages and changes, and return the function that writes them."""
        now = self._now()
        self._batches = []
        for log in logs:
            self._batches += log.messages.take_batches(now)
        if self._changed or self._must_write_record:
            self._changes = self._take_changes()
        return self._store.prepare(self._batches, self._changes)

    def _take_changes(self) -> Changes:
        changes = Changes(self._describe(self.next_serial), [], [])
        self.next_serial += 1
        self._must_write_record = False
        self._saving = self._changed
        self._changed = {}
        for log in self._saving.values():
            if log.phase is Phase.REMOVED:
                changes.removed.append(log.record())
            else:
                changes.logs.append(log.take_changes())
        return changes

    def _begin(self) -> Callable[[], None]:
        self._running_since = time.monotonic()
        self._previous = self.next
        self.next = Commit()
        return self._take(self._previous.logs)

    def _confirm(self) -> None:
        self.seconds += time.monotonic() - self._running_since
        self._running_since = math.inf
        if self._batches:
            self._has_unrecorded = True
        self._previous.finish()
        self._deliver()

    def _deliver(self) -> None:
        if self._changes is not None:
            self.stored_serial = self._changes.store.serial
            self._changes = None
            self._saving = {}
            self._has_unrecorded = False
        batches = self._batches
        self._batches = []
        for batch in batches:
            self._logs[batch.partition].messages.confirm(batch)
            for watcher in self._watchers.get(batch.partition, ()):
                watcher(batch.messages)

    def _roll_back(self, cause: Exception) -> None:
        self.seconds += time.monotonic() - self._running_since
        self._running_since = math.inf
        self._batches = []
        # The messages behind the transaction are refused too, to keep their order.
        behind = self.next
        self.next = Commit()
        self._previous.logs.extend(behind.logs)
        for log in self._previous.logs:
            log.messages.roll_back()
            self._on_rollback(log)
        if self._changes is not None:
            self._return_changes(self._changes)
        error: zt.Error = zt.ConnectionLost(FAILED)
        if isinstance(cause, Refused):
            error = zt.Overloaded(f"{refusals.QUEUE_FULL} ({cause})")
        self._previous.finish(error.passed_on())
        behind.finish(error)

    def _return_changes(self, changes: Changes) -> None:
        """Have the next transaction repeat the changes of one that has failed."""
        for of_log in changes.logs:
            self._saving[of_log.record.id].return_changes(of_log)
        self._changed = self._saving | self._changed
        self._changes = None
        self._saving = {}
        self._must_write_record = True
