"""Loads a table from its store, and runs its commits and upkeep while a broker serves it."""

import logging
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

import trio

import ztransport as zt
from ztransport._ztransport import Notifier
from ztransport.topics._rules import Rules
from ztransport.topics._stores.memory import MemoryStore
from ztransport.topics._stores.protocol import StorageError, Store
from ztransport.topics._stores.sqlite import SqliteStore
from ztransport.topics._table import Table
from ztransport.topics._upkeep import Upkeep

_logger = logging.getLogger("ztransport.broker")


class Stage(Enum):
    NEW = auto()
    SERVED = auto()
    ENDED = auto()
    """A broker has served the table, and another one may."""
    CLOSED = auto()


class Lifecycle:
    """Opens the store in ``path``, or one in memory, and owns it until `close`."""

    def __init__(self, path: Path | None, rules: Rules) -> None:
        self.stage = Stage.NEW
        store: Store = MemoryStore() if path is None else SqliteStore(path, rules)
        try:
            self.table = _load(store, rules, path)
        except BaseException:
            store.close()
            raise

    def close(self) -> None:
        if self.stage is Stage.SERVED:
            raise zt.ConfigurationError("a broker still serves these topics: leave its block first")
        if self.stage is not Stage.CLOSED:
            self.stage = Stage.CLOSED
            self.table.commits.save_all(self.table.logs.values())
            self.table.store.close()

    def begin_serving(self, due: Notifier, hold: float | None, grace: float) -> None:
        """Hand the table to a broker, which must then run `serve`. All timers begin again."""
        if self.stage in (Stage.SERVED, Stage.CLOSED):
            text = "these topics are closed or in use: give the broker new Topics"
            raise zt.ConfigurationError(text)
        self.stage = Stage.SERVED
        table = self.table
        table.commits.set_notifier(due)
        table.clock.follow(trio.lowlevel.current_clock().current_time)
        table.timers.set(hold, grace)
        table.restart_timers()

    async def serve(self, due: Notifier, each_second: Callable[[], object]) -> None:
        """Commit and tidy until cancelled, and then store what is left."""
        table = self.table
        try:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(_keep_up, table, each_second)
                await table.commits.serve(due)
                tasks.cancel_scope.cancel()
        finally:
            self.stage = Stage.ENDED
            table.commits.set_notifier(None)
            table.store.failure.watch(None)
            table.commits.request()
            table.commits.save_all(table.logs.values())


async def _keep_up(table: Table, each_second: Callable[[], object]) -> None:
    upkeep = Upkeep(table)
    with suppress(StorageError):  # The store has reported it.
        while True:
            await trio.sleep(1)
            each_second()
            await upkeep.run()


def _load(store: Store, rules: Rules, path: Path | None) -> Table:
    """Read the open topics, and record this start. No message is read, so a backlog is free."""
    contents = store.load()
    table = Table(store, rules, contents)
    if rules.partitions < contents.record.partitions:
        _check_surplus(table, path, contents.record.partitions)
        _remove_surplus(table)
    if path and not contents.record.serial:
        _logger.warning("a new, empty store is created in %s", path)
    table.budget.review(table.closed.size)
    table.commits.save_record()
    if store.failure.error is not None:
        raise store.failure.error
    if not contents.has_epoch and table.commits.stored_serial == contents.record.serial:
        raise zt.ConfigurationError(f"the disk of {path} is full: free some space")
    return table


def _check_surplus(table: Table, path: Path | None, former_count: int) -> None:
    for name in table.names(b""):
        topic = table.look_at(name)
        for log in topic.logs.values() if topic else ():
            if log.number >= table.rules.partitions and log.subscribers.floor() < log.messages.end:
                raise zt.ConfigurationError(
                    f"{path} has unread messages in {log.label}: start with --partitions"
                    f" {former_count}, and let the subscribers read them"
                )


def _remove_surplus(table: Table) -> None:
    """Remove the partitions beyond the new number. They share one transaction with that number."""
    count = table.rules.partitions
    for name in table.names(b""):
        with table.visiting(name) as topic:
            if topic is not None:
                for log in topic.logs.values():
                    log.limit_siblings(count)
                    table.commits.include(log)
                table.remove(topic, [log for log in topic.logs.values() if log.number >= count])
