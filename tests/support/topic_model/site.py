"""A broker's table on a store that outlives it, with a clock and commits that a test controls."""

import copy
import shutil
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from unittest import mock

from ztransport.topics import _clock, _upkeep
from ztransport.topics._lifecycle import _load
from ztransport.topics._records import StoredPartition, StoreRecord, Totals
from ztransport.topics._stores.memory import MemoryStore
from ztransport.topics._stores.protocol import Contents
from ztransport.topics._stores.sqlite import SqliteStore


class LastingMemoryStore(MemoryStore):
    """Can be loaded again, so that most seeds need no disk."""

    is_durable = True
    record = StoreRecord()
    has_epoch = False

    def prepare(self, batches, changes):
        if changes is not None:
            self.record = changes.store
            self.has_epoch = True
        return super().prepare(batches, changes)

    def load(self):
        closed = self.closed_topics(b"", 1 << 20)
        columns = zip(Totals(), *(topic.totals for topic in closed), strict=True)
        partitions = []
        for key, stored in self._partitions.items():
            if stored.record.topic.encode() not in self._closed:
                last = self._batches[key][-1] if self._batches[key] else None
                partitions.append(StoredPartition(stored.record, [*stored.names.values()], last))
        totals = Totals(*map(sum, columns))
        return Contents(self.record, self.has_epoch, partitions, len(closed), totals)


class Site:
    """Without a ``folder``, the store is in memory."""

    def __init__(self, folder=None):
        self._folder = folder
        self._memory = LastingMemoryStore()
        self.now = 1e9
        self.table = None

    @contextmanager
    def running(self):
        """Make `now` the system's time, and let the upkeep run without an event loop."""

        async def checkpoint():
            pass

        clock = SimpleNamespace(time=lambda: self.now, monotonic=lambda: self.now)
        lowlevel = SimpleNamespace(checkpoint=checkpoint)
        no_loop = SimpleNamespace(move_on_after=nullcontext, lowlevel=lowlevel)
        with (
            mock.patch.object(_clock, "time", clock),
            mock.patch.object(_upkeep, "trio", no_loop),
        ):
            try:
                yield
            finally:
                self.crash()

    def start(self, rules, hold, grace):
        path = self._folder and self._folder / "store"
        store = SqliteStore(path, rules) if path else self._memory
        self.table = _load(store, rules, path)
        self.table.timers.set(hold, grace)
        self.table.restart_timers()
        self._defer_commits()

    def _defer_commits(self):
        self.table.commits.set_notifier(SimpleNamespace(notify=lambda: None))

    def commit(self):
        """Run the transaction that a broker's loop would run next."""
        self.table.commits.set_notifier(None)
        self.table.commits.request()
        self._defer_commits()

    def finish(self, coroutine):
        """Run a coroutine of the table, which needs no event loop if its commits are immediate."""
        self.table.commits.set_notifier(None)
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value
        finally:
            self._defer_commits()
        raise AssertionError("it has waited for something")

    def save_all(self):
        self.table.commits.save_all(self.table.logs.values())
        self.commit()

    def crash(self):
        """End the broker without its last commit."""
        self.table.store.close()

    def snapshot(self):
        """Copy the store of a broker that has ended."""
        if self._folder is None:
            return copy.deepcopy(self._memory)
        shutil.rmtree(self._folder / "snapshot", ignore_errors=True)
        return shutil.copytree(self._folder / "store", self._folder / "snapshot")

    def restore(self, snapshot, *, keeps_epoch):
        if self._folder is None:
            self._memory = copy.deepcopy(snapshot)
            self._memory.has_epoch = keeps_epoch
            return
        shutil.rmtree(self._folder / "store")
        shutil.copytree(snapshot, self._folder / "store")
        if not keeps_epoch:
            (self._folder / "store" / "checkpoint").unlink()
