"""Loads a table from its store, and runs its commits and timers while a broker serves it."""

import itertools
import logging
import math
import os
from contextlib import suppress
from pathlib import Path

import trio

import ztransport as zt
from ztransport._ztransport import Notifier
from ztransport.topics._directory import RESTORE
from ztransport.topics._store import StorageError
from ztransport.topics._table import Table

_logger = logging.getLogger("ztransport.broker")


def load(table: Table, path: Path | None) -> None:
    """Read the states, and record this start. No message is read, so a backlog costs no time."""
    store, own, is_whole = table.store, table.own, True
    for key, state, last in store.load():
        if key:
            is_whole &= table.add(key, state, last).end >= state["end"]
        else:
            own.update(state)
    if not is_whole or len(table.logs) != own["count"]:
        raise StorageError(f"the store in {path} is damaged: rows are missing: {RESTORE}")
    if own["serial"] < store.checkpoint:
        raise zt.ConfigurationError(
            f"the store in {path} has lost confirmed messages, as a file is damaged or missing:"
            " restore the directory from a backup, or delete its file checkpoint to go on"
        )
    _update_partitions(table, path)
    if path and not own["serial"]:
        _logger.warning("a new, empty store is created in %s", path)
    if not store.checkpoint:
        own["epoch"] = os.urandom(8).hex()
    table.budget.review(table.topics.values())
    table.commits.changed[0] = None
    table.commits.write_now()
    if table.commits.changed and (store.failure or not store.checkpoint):
        raise store.failure or zt.ConfigurationError(f"the disk of {path} is full: free some space")


def _update_partitions(table: Table, path: Path | None) -> None:
    count = table.rules.partitions
    surplus = [log for log in table.logs.values() if log.number >= count]
    if unread := [log for log in surplus if log.subscribers.floor() < log.end]:
        raise zt.ConfigurationError(
            f"{path} has unread messages in {unread[0].label}: start with --partitions"
            f" {table.own['partitions']}, and let the subscribers read them"
        )
    table.remove(*surplus)
    table.own["partitions"] = count
    for log in table.logs.values():
        if log.siblings > count:
            log.siblings, table.commits.changed[log.key] = count, log
        for name in log.subscribers.names.values():
            if name.ceiling is None and name.has_read and not name.is_closed:
                name.ceiling, table.commits.changed[log.key] = log.end, log


def begin_serving(table: Table, due: Notifier, hold: float | None, grace: float) -> None:
    """Hand a table to a broker, which must then run `serve`. All timers begin again."""
    if table.commits.due or table.store.is_closed:
        raise zt.ConfigurationError("these topics are closed or in use: give the broker new Topics")
    table.commits.due, table.has_ended = due, False
    table.rules.set_timers(hold, grace, trio.lowlevel.current_clock().current_time)
    for log in table.logs.values():
        for name in log.subscribers.names.values():
            name.known_since = name.left_at = table.rules.now()


async def serve(table: Table, due: Notifier) -> None:
    """Commit and tidy until cancelled, and then store what is left."""
    try:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(_tidy_each_second, table)
            await table.commits.serve(due)
            tasks.cancel_scope.cancel()
    finally:
        table.commits.due, table.store.on_failure, table.has_ended = None, None, True
        table.commits.request()
        table.commits.save_moved()


async def _tidy_each_second(table: Table) -> None:
    with suppress(StorageError):  # The store has reported it.
        for second in itertools.count(1):
            await trio.sleep(1)
            for log in table.logs.values() if table.rules.grace < math.inf else ():
                log.subscribers.end_grace()
            with trio.move_on_after(0.2):  # The offsets must not wait for a long deletion.
                await table.budget.expire()
            if not second % 60:
                table.remove_unused()
            table.budget.review(table.topics.values())
            table.commits.save_moved()
