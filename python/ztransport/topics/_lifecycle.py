"""Loads a table from its store, and runs its commits and timers while a broker serves it."""

from __future__ import annotations

import itertools
import logging
import math
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

import ztransport as zt
from ztransport.topics._directory import RESTORE
from ztransport.topics._store import OWN_ID, StorageError

if TYPE_CHECKING:
    from ztransport._ztransport import Notifier
    from ztransport.topics._table import Table

_REMOVAL_SECONDS: Final = 60

_logger = logging.getLogger("ztransport.broker")


def load(table: Table, path: Path | None) -> None:
    """Read the states, and record this start. No message is read, so a backlog costs no time."""
    store, own, is_whole = table.store, table.own, True
    for key, state, last in store.load():
        if key == OWN_ID:
            own.update(state)
        else:
            is_whole &= table.add(key, state, last).end >= state["end"]
    if not is_whole or len(table.logs) != own["count"]:
        raise StorageError(f"the store in {path} is damaged: rows are missing: {RESTORE}")
    if own["serial"] < store.checkpoint:
        raise zt.ConfigurationError(
            f"the store in {path} has lost confirmed messages, as its write-ahead log is damaged or"
            " missing: restore the directory from a backup, or delete its file checkpoint to go on"
            " without them"
        )
    _remove_surplus_partitions(table, path)
    if path is not None and not own["serial"]:
        _logger.warning("a new, empty store is created in %s", path)
    if not store.checkpoint:
        own["epoch"] = os.urandom(8).hex()
    _set_ceilings(table)
    table.budget.measure(table.topics.values())
    table.commits.changed[OWN_ID] = None
    table.commits.write_now()
    if store.failure is not None:
        raise store.failure
    if table.commits.changed and not store.checkpoint:
        raise zt.ConfigurationError(f"cannot store messages in {path}: free some space on its disk")


def _remove_surplus_partitions(table: Table, path: Path | None) -> None:
    count = table.rules.partitions
    surplus = [log for log in table.logs.values() if log.number >= count]
    if unread := [log for log in surplus if log.subscribers.floor() < log.end]:
        raise zt.ConfigurationError(
            f"{path} has unread messages in {unread[0].label}: start with --partitions"
            f" {table.own['partitions']}, and let the subscribers read them"
        )
    for log in surplus:
        table.remove_log(log)
    for log in table.logs.values():
        if log.siblings > count or surplus:
            log.siblings, table.commits.changed[log.key] = min(log.siblings, count), log
    table.own["partitions"] = count


def _set_ceilings(table: Table) -> None:
    for log in table.logs.values():
        for name in log.subscribers.names.values():
            if name.ceiling is None and name.has_read and not name.is_closed:
                name.ceiling, table.commits.changed[log.key] = log.end, log


def begin_serving(table: Table, due: Notifier, hold: float | None, grace: float) -> None:
    """Hand a table to a broker, which must then run `serve`. All timers begin again."""
    if table.is_served or table.store.is_closed:
        state = "served by another broker" if table.is_served else "closed"
        raise zt.ConfigurationError(f"these topics are {state}: give the broker a new Topics")
    table.is_served, table.was_served = True, False
    table.rules.set_timers(hold, grace, trio.lowlevel.current_clock().current_time)
    table.commits.attach(due)
    for log in table.logs.values():
        for name in log.subscribers.names.values():
            name.known_since = name.left_at = table.rules.now()


async def serve(table: Table, due: Notifier, on_failure: Callable[[], object]) -> None:
    """Commit and tidy until the broker's node has closed, and then store what is left."""
    token = trio.lowlevel.current_trio_token()
    table.store.on_failure = lambda: token.run_sync_soon(on_failure)
    try:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(_expire_each_second, table)
            tasks.start_soon(_tidy_each_second, table)
            await table.commits.serve(due)
            tasks.cancel_scope.cancel()
    finally:
        table.is_served, table.was_served, table.store.on_failure = False, True, None
        table.commits.attach(None)
        table.commits.save_moved()
        table.commits.write_now()


async def _expire_each_second(table: Table) -> None:
    with suppress(StorageError):  # The store has reported it.
        while True:
            await trio.sleep(1)
            await table.budget.expire()


async def _tidy_each_second(table: Table) -> None:
    with suppress(StorageError):
        for second in itertools.count(1):
            await trio.sleep(1)
            if table.rules.grace < math.inf:
                for log in table.logs.values():
                    log.subscribers.end_grace()
            if not second % _REMOVAL_SECONDS:
                table.remove_unused()
            table.budget.measure(table.topics.values())
            table.budget.warn_at_half(table.topics.values())
            table.commits.save_moved()
