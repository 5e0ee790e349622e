"""Converts a store of format 1, which has one JSON text for each partition with all its names."""

import logging
import sqlite3
import time
from typing import Any, Final

from ztransport._base.words import counted
from ztransport._broker.wire import OFFSET_MAX
from ztransport.topics._records import (
    Changes,
    LogChanges,
    NameRecord,
    PartitionRecord,
    Standing,
    StoreRecord,
)
from ztransport.topics._rules import Rules
from ztransport.topics._stores import rows

_LAST_KEY: Final = "SELECT max(key) FROM batches WHERE key > ? AND key <= ?"
_NAMED_MAX: Final = 5

_logger = logging.getLogger("ztransport.broker")


def read_format_1(database: sqlite3.Connection, rules: Rules) -> Changes:
    """Return the records of a store of format 1. Its batches need no change. Raises `BadRecord`."""
    store = StoreRecord()
    logs = []
    now = time.time()
    viewed = set()
    query = "SELECT id, crc, CAST(state AS BLOB) FROM states"
    for partition, crc, text in database.execute(query).fetchall():
        state = rows.unsealed(partition, crc, text)
        if partition == 0:
            store = _store(state)
            continue
        names = [_name(key, fields, now) for key, fields in state["names"].items()]
        logs.append(LogChanges(_partition(partition, state), None, names, [], has_cut=False))
        if state["is_viewed"] and _end(database, partition) > state["consumed"]:
            viewed.add(state["topic"])
    for log in logs:
        if any(name.standing is Standing.HELD for name in log.names):
            viewed.discard(log.record.topic)
    _warn_of_views(sorted(topic for topic in viewed if not rules.is_live(topic)))
    last_id = max((log.record.id for log in logs), default=0)
    return Changes(store._replace(last_id=last_id), logs, [])


def _store(state: dict[str, Any]) -> StoreRecord:
    return StoreRecord(
        epoch=state["epoch"],
        serial=state["serial"],
        partitions=state["partitions"],
        origin=state["origin"],
        partition_count=state["count"],
    )


def _partition(partition: int, state: dict[str, Any]) -> PartitionRecord:
    return PartitionRecord(
        partition,
        state["topic"],
        state["number"],
        state["siblings"],
        created_at=0.0,
        origin=state["origin"],
        begin=state["begin"],
        begin_total=state["begin_total"],
        end=state["end"],
        consumed=state["consumed"],
        consumed_at=state["consumed_at"] or None,
        name_count=len(state["names"]),
    )


def _name(key: str, fields: dict[str, Any], now: float) -> NameRecord:
    standing = Standing.HELD if fields["is_held"] else Standing.GIVEN_UP
    return NameRecord(
        key,
        fields["offset"],
        created_at=now,
        has_read=fields["has_read"],
        standing=Standing.UNSUBSCRIBED if fields["is_closed"] else standing,
        reported=fields["reported"],
        ceiling=fields["ceiling"],
    )


def _end(database: sqlite3.Connection, partition: int) -> int:
    keys = rows.batch_key(partition, 0), rows.batch_key(partition, OFFSET_MAX)
    ((key,),) = database.execute(_LAST_KEY, keys)
    return int(key or 0) & OFFSET_MAX


def _warn_of_views(topics: list[str]) -> None:
    """Name the topics whose messages format 1 let go because a view had read them."""
    if topics:
        _logger.warning(
            "%s that only views have read will now keep all messages for a first subscriber,"
            " among them %s: if none will come, give the broker --live with a pattern for them",
            counted(len(topics), "topic"),
            ", ".join(map(repr, topics[:_NAMED_MAX])),
        )
