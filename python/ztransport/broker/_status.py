"""Describes a broker's topics to its operator: the listing, and the samples for the metrics."""

import json
from collections import Counter
from collections.abc import Iterator
from typing import Final

import ztransport as zt
from ztransport._broker import wire
from ztransport._broker.layouts import Layouts
from ztransport.topics._log import Log
from ztransport.topics._table import Table

_PAGE_BYTES: Final = 256 << 10
_LAG_SERIES_MAX: Final = 100


def listing(table: Table, message: zt.Message) -> bytes:
    """Return one page of the partitions of the topic in the payload, or of all topics."""
    number, _, last = message.metadata.get(wire.AFTER_KEY, b"").partition(b" ")
    after = last, int(number) if number.isdigit() and len(number) < 10 else -1
    names = [bytes(message.payload)] if message.payload else sorted(table.topics)
    topics = (table.topics[name] for name in names if name >= last and name in table.topics)
    rows, size, following = [], 0, None
    for log in (topic.logs[number] for topic in topics for number in sorted(topic.logs)):
        if (log.topic.name.encode(), log.number) > after:
            rows.append(row := json.dumps(_describe(log, table.rules.now())))
            if (size := size + len(row)) >= _PAGE_BYTES:
                following = f"{log.number} {log.topic.name}"
                break
    page = json.dumps({"epoch": table.own["epoch"], "next": following})
    return f'{page[:-1]}, "partitions": [{", ".join(rows)}]}}'.encode()


def _describe(log: Log, now: float) -> dict[str, object]:
    subscribers = [
        {
            "name": name.key,
            "offset": name.offset,
            "lag": log.subscribers.lag(name.offset),
            "lag_bytes": log.subscribers.lag_bytes(name.offset),
            "state": "connected" if name.streams else "absent" if name.is_held else "given_up",
            "declared": name.key in log.topic.declared,
            "idle_seconds": round(log.subscribers.idle_seconds(name), 3),
        }
        for name in log.subscribers.names.values()
        if not name.is_closed
    ]
    return {
        "topic": log.topic.name,
        "partition": log.number,
        "begin": log.begin,
        "end": log.end,
        "bytes": log.size,
        "unread": log.subscribers.unread(),
        "views": sum(cursor.name is None for cursor in log.subscribers.cursors),
        "idle_seconds": round(max(0.0, now - (log.stored_at or log.topic.used_at)), 3),
        "subscribers": subscribers,
    }


def samples(table: Table, layouts: Layouts) -> Iterator[tuple[str, tuple[str, ...], float]]:
    """Yield the gauges and counters of the topics for `ztransport.metrics`."""
    logs, declared = table.logs.values(), table.rules.declared
    backlogs = [log.subscribers.backlog() for log in logs]
    absent = {name.key for log in logs for name in log.subscribers.absent()}
    absent.update(*(names for topic, names in declared.items() if topic not in table.topics))
    yield "broker_unacknowledged_messages", (), sum(map(_connected_lag, logs))
    yield "broker_queued_messages", (), sum(count for count, _ in backlogs)
    yield "broker_queued_bytes", (), sum(size for _, size in backlogs)
    yield "broker_stored_bytes", (), sum(topic.size for topic in table.topics.values())
    yield "broker_topics", (), len(table.topics)
    yield "broker_absent_subscribers", (), len(absent)
    yield "broker_disagreeing_gateways", (), layouts.count_disagreeing()
    yield "broker_commit_seconds", (), table.commits.seconds
    for reason, count in table.rules.given_up.items():
        yield "broker_places_lost", (reason,), count
    lags = Counter[tuple[str, str]]()
    for log in logs:
        for name in log.subscribers.names.values():
            if name.is_held or name.streams:
                lags[log.topic.name, name.key] += log.subscribers.lag(name.offset)
    for labels, lag in lags.most_common(_LAG_SERIES_MAX):
        yield "broker_subscriber_lag", labels, lag


def _connected_lag(log: Log) -> int:
    offsets = [cursor.offset for cursor in log.subscribers.cursors if cursor.name]
    return int(log.subscribers.lag(min(offsets)) if offsets else log.subscribers.unread())
