"""Describes a broker's topics to its operator, in pages of JSON."""

import json
import math
import time
from collections.abc import Iterator
from typing import Final

import ztransport as zt
from ztransport._broker import wire
from ztransport.topics._log.log import Log
from ztransport.topics._log.name import Name
from ztransport.topics._log.topic import Topic
from ztransport.topics._table import Table

_PAGE_BYTES: Final = 256 << 10
_PAGE_SECONDS: Final = 0.025  # Other clients wait while a page is written.
_PAGE_ROWS_MIN: Final = 32  # A small listing has one page, however busy the machine is.


def listing(table: Table, message: zt.Message) -> bytes:
    """Return one page of the partitions of the topic in the payload, or of all topics."""
    number, _, last = message.metadata.get(wire.AFTER_KEY, b"").partition(b" ")
    after = last, int(number) if number.isdigit() and len(number) < 10 else -1
    rows = []
    size = 0
    deadline = math.inf
    following = None
    for topic, log in _partitions(table, bytes(message.payload), after):
        deadline = min(deadline, time.monotonic() + _PAGE_SECONDS)
        rows.append(json.dumps(_describe(table, topic, log)))
        size += len(rows[-1])
        is_late = len(rows) >= _PAGE_ROWS_MIN and time.monotonic() > deadline
        if size >= _PAGE_BYTES or is_late:
            following = f"{log.number} {topic.text}"
            break
    page = json.dumps({"epoch": table.epoch.hex(), "next": following})
    return f'{page[:-1]}, "partitions": [{", ".join(rows)}]}}'.encode()


def _partitions(table: Table, only: bytes, after: tuple[bytes, int]) -> Iterator[tuple[Topic, Log]]:
    last, _ = after
    names = iter([only]) if only else table.names(last)
    for topic in filter(None, map(table.look_at, names)):
        for number in sorted(topic.logs):
            if (topic.name, number) > after:
                yield topic, topic.logs[number]


def _describe(table: Table, topic: Topic, log: Log) -> dict[str, object]:
    messages = log.messages
    names = [name for name in log.subscribers.names.values() if not name.has_unsubscribed]
    idle_seconds = table.clock.now() - (messages.stored_at or log.created_at or table.started_at)
    return {
        "topic": topic.text,
        "partition": log.number,
        "begin": messages.begin,
        "end": messages.end,
        "bytes": messages.size,
        "unread": log.subscribers.unread(),
        "views": sum(cursor.name is None for cursor in log.subscribers.cursors),
        "idle_seconds": round(max(0.0, idle_seconds), 3),
        "subscribers": [_describe_name(table, topic, log, name) for name in names],
    }


def _describe_name(table: Table, topic: Topic, log: Log, name: Name) -> dict[str, object]:
    now = table.clock.now()
    state = "absent" if name.is_held else "given_up"
    replicas = name.seats.present(now) if name.seats else []
    reader = name.seats.reader if name.seats else None
    return {
        "name": name.key,
        "offset": name.offset,
        "lag": log.messages.lag(name.offset),
        "lag_bytes": table.history.bytes_from(log, name.offset),
        "state": "connected" if name.is_connected(now) else state,
        "declared": name.key in topic.declared,
        "idle_seconds": round(now - name.idle_since(), 3),
        "reader": _process(reader) if reader and reader in replicas else None,
        "replicas": [_process(replica) for replica in replicas],
    }


def _process(replica: str) -> str:
    """Return a replica's ``HOST:PID``."""
    return replica.partition(" ")[2]
