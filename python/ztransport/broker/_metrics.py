"""The samples with which `ztransport.metrics` describes a broker's topics."""

from collections import Counter
from collections.abc import Iterator
from typing import Final, TypeAlias

from ztransport._broker.layouts import Layouts
from ztransport.broker._replicas import Replicas
from ztransport.topics._log.log import Log, Phase
from ztransport.topics._table import Table

_Sample: TypeAlias = tuple[str, tuple[str, ...], float]

_LAG_SERIES_MAX: Final = 100


class _Sums:
    """Adds up the partitions, beginning with the closed ones."""

    def __init__(self, table: Table) -> None:
        self._history = table.history
        closed = table.closed.totals
        self.unacknowledged = closed.unread
        self.queued = closed.unread
        # Only the first batch of a closed partition can have messages that are acknowledged.
        self.queued_bytes = closed.payload_bytes
        self.lags = Counter[tuple[bytes, str]]()
        self.absent: set[str] = set()
        for topic, names in table.rules.declared.items():
            if topic not in table.topics:
                self.absent.update(names)

    def add(self, log: Log) -> None:
        count, size = self._history.backlog(log)
        self.queued += count
        self.queued_bytes += size
        self.unacknowledged += count - (log.messages.next - log.messages.end)
        for name in log.subscribers.names.values():
            if name.is_held or name.streams:
                self.lags[log.topic, name.key] += log.messages.lag(name.offset)
            if name.is_held and not name.streams:
                self.absent.add(name.key)


def samples(table: Table, layouts: Layouts, replicas: Replicas) -> Iterator[_Sample | None]:
    """Yield the gauges and counters, and `None` wherever the broker may serve its clients."""
    sums = _Sums(table)
    for log in [*table.logs.values()]:
        if log.phase is Phase.OPEN:
            sums.add(log)
        yield None
    yield "broker_unacknowledged_messages", (), sums.unacknowledged
    yield "broker_queued_messages", (), sums.queued
    yield "broker_queued_bytes", (), sums.queued_bytes
    yield "broker_stored_bytes", (), table.budget.used + table.closed.size
    yield "broker_topics", (), len(table.topics) + table.closed.count
    yield "broker_absent_subscribers", (), len(sums.absent)
    yield "broker_disagreeing_gateways", (), layouts.count_disagreeing()
    yield "broker_commit_seconds", (), table.commits.seconds
    yield "broker_handovers", (), replicas.handovers
    for reason, count in table.timers.given_up.items():
        yield "broker_places_lost", (reason,), count
    for (topic, name), lag in sums.lags.most_common(_LAG_SERIES_MAX):
        yield "broker_subscriber_lag", (topic.decode(), name), lag
