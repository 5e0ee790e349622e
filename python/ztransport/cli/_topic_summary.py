"""Sums the partitions of a broker's listing by topic and subscriber, and formats the result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from ztransport.cli._terminal import printable
from ztransport.cli._topic_admin import Row, is_awaited

_STATES: Final = ("connected", "absent", "given_up")
"""A subscriber's states, from best to worst. Its summary has the worst of its partitions."""

_HEADER: Final = ("TOPIC", "SUBSCRIBER", "LAG", "STATE", "LAG SIZE", "IDLE", "STORED", "READERS")
_ALIGNMENTS: Final = "<<><>>><"

_SIZES: Final = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10}
_TIMES: Final = {"d": 86_400, "h": 3_600, "min": 60}


@dataclass(frozen=True)
class Subscriber:
    """A named subscriber of a topic. The fields are the keys of ``--json``."""

    name: str
    state: str
    declared: bool
    lag: int
    lag_bytes: int
    idle_seconds: float
    readers: dict[str, list[int]]
    """The partitions that each replica of a shared name reads, by its ``HOST:PID``."""


@dataclass(frozen=True)
class Topic:
    """A topic at all brokers. The fields are the keys of ``--json``."""

    topic: str
    stored_bytes: int
    unread: int
    """The messages that wait for a first subscriber."""
    views: int
    idle_seconds: float
    subscribers: list[Subscriber]


def summarise(partitions: Sequence[Row]) -> list[Topic]:
    """Return the topics in the order of their names."""
    return [
        Topic(
            name,
            stored_bytes=sum(row["bytes"] for row in rows),
            unread=sum(row["unread"] for row in rows if not is_awaited(row)),
            views=max(row["views"] for row in rows),
            idle_seconds=min(row["idle_seconds"] for row in rows),
            subscribers=_subscribers(rows),
        )
        for name, rows in _grouped(partitions, "topic")
    ]


def _subscribers(partitions: Sequence[Row]) -> list[Subscriber]:
    every_entry = [
        {**entry, "partition": row["partition"]}
        for row in partitions
        for entry in row["subscribers"]
        if row["is_routed"] or entry["lag"]  # Nobody can connect to the others, or needs to.
    ]
    return [
        Subscriber(
            name,
            state=max((entry["state"] for entry in entries), key=_STATES.index),
            declared=any(entry["declared"] for entry in entries),
            lag=sum(entry["lag"] for entry in entries),
            lag_bytes=sum(entry["lag_bytes"] for entry in entries),
            idle_seconds=min(entry["idle_seconds"] for entry in entries),
            readers=_readers(entries),
        )
        for name, entries in _grouped(every_entry, "name")
    ]


def _readers(entries: Sequence[Row]) -> dict[str, list[int]]:
    readers: dict[str, list[int]] = {}
    for entry in sorted(entries, key=lambda entry: entry["partition"]):
        for replica in entry.get("replicas", ()):  # A broker of 0.17.0 lists none.
            numbers = readers.setdefault(replica, [])
            if replica == entry["reader"] and entry["partition"] not in numbers:
                numbers.append(entry["partition"])
    return readers


def _grouped(rows: Sequence[Row], key: str) -> list[tuple[str, list[Row]]]:
    groups = defaultdict(list)
    for row in rows:
        groups[row[key]].append(row)
    return sorted(groups.items())


def table(topics: Sequence[Topic], *, is_aligned: bool) -> str:
    """Return a line for each subscriber, and one for the messages that wait for a first one.

    The columns are aligned for a terminal, or else separated by tabs, since names may have spaces.
    """
    rows = [_HEADER, *(row for topic in topics for row in _rows(topic))]
    if not is_aligned:
        return "\n".join(map("\t".join, rows))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    layout = "  ".join(f"{{:{side}{n}}}" for side, n in zip(_ALIGNMENTS, widths, strict=True))
    return "\n".join(layout.format(*row).rstrip() for row in rows)


def _rows(topic: Topic) -> Iterator[tuple[str, ...]]:
    name, stored = printable(topic.topic), _rounded(topic.stored_bytes, _SIZES, "B")
    for one in topic.subscribers:
        size, idle = _rounded(one.lag_bytes, _SIZES, "B"), _rounded(one.idle_seconds, _TIMES, "s")
        readers = printable(_shown_readers(one.readers))
        yield name, printable(one.name), str(one.lag), one.state, size, idle, stored, readers
    if topic.unread or not topic.subscribers:
        state = "unread" if topic.unread else "viewed" if topic.views else "-"
        idle = _rounded(topic.idle_seconds, _TIMES, "s")
        yield name, "-", str(topic.unread), state, "-", idle, stored, "-"


def _shown_readers(readers: dict[str, list[int]]) -> str:
    words = []
    for replica, numbers in readers.items():
        partitions = ",".join(map(str, numbers)) or "idle"
        words.append(f"{replica}={partitions}")
    return " ".join(words) or "-"


def _rounded(value: float, units: dict[str, int], smallest: str) -> str:
    for unit, size in units.items():
        if value >= size:
            return f"{value / size:.1f}{unit}"
    return f"{value:.0f}{smallest}"
