"""Groups what a broker accepts into transactions, and confirms and delivers it once stored."""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

import ztransport as zt
from ztransport._backends.trio_waiting import WaitedThread
from ztransport._broker import refusals
from ztransport._ztransport import Notifier
from ztransport.topics._messages import Commit, Messages
from ztransport.topics._rules import Rules
from ztransport.topics._store import Batch, DiskFull, State, StorageError, Store

FAILED: Final = "the broker's storage has failed"

_BURST_GAP_SECONDS: Final = 25e-6  # Messages that follow this closely have arrived together.


class Commits:
    """All that arrives in one iteration of the loop shares a transaction."""

    def __init__(
        self, store: Store, rules: Rules, own: State, logs: Mapping[int, Messages]
    ) -> None:
        self._store, self._rules, self._own, self._logs = store, rules, own, logs
        self.next = Commit()  # It takes what is accepted now.
        self.changed: dict[int, Messages | None] = {}  # Its states; `None` for a removed partition.
        self.moved: set[Messages] = set()  # The partitions whose states can wait for `save_moved`.
        self.due: Notifier | None = None  # It wakes `serve`. Without it, nothing waits.
        self.seconds = 0.0
        self._pending: list[Messages] = []
        self._is_due = self._has_unrecorded = False
        # From this time on, a message is committed at once: never on disk, or during a burst.
        self._lone_from = math.inf if store.is_durable else -math.inf

    def submit(self, log: Messages) -> None:
        """Have a partition's pending messages stored."""
        self._pending.append(log)
        log.commit = self.next
        if time.monotonic() >= self._lone_from:  # Waking a task would cost more than the message.
            self.write_now()
            self._lone_from = time.monotonic() + _BURST_GAP_SECONDS
        elif not self._is_due:
            self.request()

    def save(self, log: Messages) -> None:
        self.changed[log.key] = log
        self.request()

    def save_moved(self) -> None:
        """Have the offsets stored, and the file ``checkpoint`` brought up to the last message."""
        self.changed.update((log.key, log) for log in self.moved if self._logs.get(log.key) is log)
        self.moved.clear()
        if self.changed or self._has_unrecorded or self._store.is_sparse:
            self.changed[0] = None
            self.request()

    def request(self) -> None:
        self._is_due = self.due is not None
        self.due.notify() if self.due else self.write_now()

    async def flush(self) -> None:
        """Wait until all changes so far are on the disk. A failure is left to the publishers."""
        if self._store.is_durable:
            done = self.next.done
            self.request()
            await done.wait()

    def settle(self) -> None:
        """In memory, where accepted messages count as stored, make them readable at once."""
        if self._pending and not self._store.is_durable:
            self.write_now()

    def write_now(self) -> None:
        if self._store.is_durable:
            with self._transaction() as write:
                write()
        else:
            self._deliver(self._take()[0])

    async def serve(self, due: Notifier) -> None:
        """Commit until cancelled, or until the loop's last node has closed."""
        with WaitedThread("store") as thread, suppress(zt.Closed):
            while True:
                if not self._is_due:
                    await due.wait()
                self._is_due = False
                if self._store.is_durable:
                    with self._transaction() as write:
                        await thread.run(write)
                    continue
                # A single message directly after a lone one begins a burst, and the next ends it.
                if count := sum([len(log.pending) for log in self._pending]):
                    is_lone = count == 1 and self._lone_from == math.inf
                    self._lone_from = -math.inf if is_lone else math.inf
                self.write_now()

    def _take(self) -> tuple[list[Batch], Callable[[], None]]:
        batches: list[Batch] = []
        states: dict[int, State | None] = {}
        now = self._rules.now()
        while self._pending:
            batches += self._pending.pop().take_batches(now)
        if self.changed:
            self._own.update(serial=self._own["serial"] + 1, count=len(self._logs))
            states = {key: log.state() if log else None for key, log in self.changed.items()}
            states[0], self.changed = self._own, {}
        return batches, self._store.prepare(batches, states)

    @contextmanager
    def _transaction(self) -> Iterator[Callable[[], None]]:
        """Yield the function that writes to the disk. Only then confirm and deliver."""
        began, changed, commit = time.monotonic(), self.changed.copy(), self.next
        self.next, (batches, write) = Commit(), self._take()
        try:
            yield write
        except (DiskFull, StorageError) as cause:
            # The messages behind the transaction are refused too, to keep their order.
            for log in (*(self._logs[batch[3]] for batch in batches), *self._pending):
                log.roll_back()
            behind, self.next, self._pending = self.next, Commit(), []
            self.changed = changed | self.changed
            full = zt.Overloaded(f"{refusals.QUEUE_FULL} (the broker's disk is full)")
            error = full if isinstance(cause, DiskFull) else zt.ConnectionLost(FAILED)
            commit.finish(error.passed_on())
            behind.finish(error)
        else:
            self._has_unrecorded = not changed and (self._has_unrecorded or bool(batches))
            commit.finish()
            self._deliver(batches)
        self.seconds += time.monotonic() - began

    def _deliver(self, batches: list[Batch]) -> None:
        for end, now, total, key, messages in batches:
            log = self._logs[key]
            log.end, log.end_total, log.stored_at = end, total, now
            for watcher in [*log.watchers]:
                watcher(messages)
