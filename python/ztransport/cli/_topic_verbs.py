"""What the options of `ztransport topics` do, in terms of the broker's peek, move and drop.

Each checks the listing first, so that a mistake changes nothing. Each can be repeated after it has
reached only some partitions.
"""

from __future__ import annotations

import glob
import logging
from collections.abc import Sequence
from functools import partial
from typing import Final

import trio
import typer

from ztransport._base.words import counted
from ztransport._broker import wire
from ztransport.cli._terminal import printable
from ztransport.cli._topic_admin import Admin, Peeked, Row, has_messages, is_awaited
from ztransport.cli._topic_places import LATEST, AtName, AtOffset, AtTime, Place

SEAT_SECONDS: Final = 6.0
"""A replica that has crashed counts as connected for a little less than this."""

_POLL_SECONDS: Final = 0.5

_logger = logging.getLogger("ztransport")


class RefusedError(Exception):
    """The topics are not as the command needs them. The text has the cause and the remedy."""


async def peek(admin: Admin, place: Place, count: int) -> list[Peeked]:
    """Return up to ``count`` messages of each partition that has the place."""

    async def peek_at(row: Row) -> list[Peeked]:
        return await admin.peek(row, place.in_partition(row) or {}, count)

    rows = [row for row in _with_place(admin.partitions, place) if has_messages(row)]
    return sorted(one for _, found in await admin.in_each(rows, peek_at) for one in found)


async def move(admin: Admin, name: str, place: Place) -> None:
    """Set a name's offset in each of its partitions that has the place."""
    await _outwait_seats(admin, name)
    entries = _entries(admin, name)
    _refuse_connected(entries)
    rows = _with_place([row for row, _ in entries], place)
    if isinstance(place, AtOffset) and len(rows) > 1:
        raise RefusedError("an offset belongs to one topic: name that topic")
    skipped = 0
    repeated = 0
    moved = await _move(admin, rows, name, place)
    for row, offset in moved:
        (entry,) = (one for one in row["subscribers"] if one["name"] == name)
        distance = offset - max(entry["offset"], row["begin"])
        skipped += max(0, distance)
        repeated += max(0, -distance)
    _report(
        f"moved {name!r} in {counted(len(moved), 'partition')}: it will skip"
        f" {counted(skipped, 'message')} and repeat {repeated}"
    )
    if isinstance(place, AtTime) and any(0 < row["begin"] == offset for row, offset in moved):
        _report("it starts at the oldest stored message: earlier ones are already deleted")


async def forget(admin: Admin, name: str) -> None:
    """Unsubscribe a name wherever it is not connected."""
    await _outwait_seats(admin, name)
    entries = _entries(admin, name)
    absent = [row for row, entry in entries if entry["state"] != "connected"]
    if not absent:
        _refuse_connected(entries)
    forgotten = await admin.in_each(absent, partial(admin.forget, name=name))
    _report(f"forgot {name!r} in {counted(len(forgotten), 'partition')}")
    _warn_if_declared(admin, name)


async def drop_unread(admin: Admin) -> None:
    """Delete the messages that wait for a first subscriber."""
    rows = [row for row in admin.partitions if row["unread"] and not is_awaited(row)]
    results = await admin.in_each(rows, admin.drop)
    count = sum(min(row["unread"], dropped.deleted) for row, dropped in results)
    _report(f"dropped {counted(count, 'unread message')}")


async def purge(admin: Admin, topic: str, *, forgets_names: bool) -> None:
    """Delete all messages. With ``forgets_names``, the subscribers and the topic go too."""
    await _refuse_ambiguous(admin, topic)
    await _outwait_seats(admin, None)
    entries = [(row, entry) for row in admin.partitions for entry in row["subscribers"]]
    _refuse_connected(entries)
    rows_by_name: dict[str, list[Row]] = {}
    for row, entry in entries:
        rows_by_name.setdefault(entry["name"], []).append(row)
    # A server permits all names of other nodes or none, so its refusal precedes any change.
    names = sorted(rows_by_name, key=lambda name: _node_id(name) == admin.node_id)
    for name in names:  # Unlike forgetting, a move fails if the name has connected meanwhile.
        await _move(admin, rows_by_name[name], name, LATEST)
    if forgets_names:
        for name in names:
            await admin.in_each(rows_by_name[name], partial(admin.forget, name=name))
            _warn_if_declared(admin, name)
    rows = [row for row in admin.partitions if forgets_names or has_messages(row)]
    results = await admin.in_each(rows, admin.drop)
    _report(f"deleted {counted(sum(dropped.deleted for _, dropped in results), 'message')}")
    await _check_purged(admin, [row for row, dropped in results if dropped.kept])


async def _outwait_seats(admin: Admin, name: str | None) -> None:
    """Give the replicas of a name, or of all names, time to lose their seats if they have ended."""
    deadline = trio.current_time() + SEAT_SECONDS
    while trio.current_time() < deadline:
        entries = (entry for row in admin.partitions for entry in row["subscribers"])
        if not any(entry.get("replicas") for entry in entries if name in (None, entry["name"])):
            return
        await trio.sleep(_POLL_SECONDS)
        await admin.refresh()


async def _check_purged(admin: Admin, rows: Sequence[Row]) -> None:
    """Raise an error if these partitions have kept more than what has arrived since the listing."""
    if not rows:
        return
    ends = {(row["topic"], row["partition"]): row["end"] for row in rows}
    await admin.refresh()
    for row in admin.partitions:
        if row["is_routed"] and row["begin"] < ends.get((row["topic"], row["partition"]), 0):
            raise RefusedError(
                f"{row['topic']!r} keeps messages for a subscriber that has connected meanwhile:"
                " stop it, and repeat the command"
            )


async def _move(
    admin: Admin, rows: Sequence[Row], name: str, place: Place
) -> list[tuple[Row, int]]:
    async def move_in(row: Row) -> int:
        return await admin.move(row, name, place.in_partition(row) or {})

    return await admin.in_each([r for r in rows if r["is_routed"] or has_messages(r)], move_in)


def _entries(admin: Admin, name: str) -> list[tuple[Row, Row]]:
    entries = admin.entries_of(name)
    if not entries:
        raise RefusedError(f"the topic has no subscriber {name!r}: use a name from the list")
    return entries


def _with_place(rows: Sequence[Row], place: Place) -> list[Row]:
    """Return the partitions that have a place. Raises an error if that is none."""
    found = [row for row in rows if place.in_partition(row) is not None]
    if isinstance(place, AtName) and not found:
        raise RefusedError(f"the topic has no subscriber {place.name!r}: use a name from the list")
    if isinstance(place, AtOffset):
        if not found:
            raise RefusedError(f"partition {place.partition} is not among those in use: check --at")
        for row in found:
            if not row["begin"] <= place.offset <= row["end"]:
                raise RefusedError(
                    f"partition {place.partition} of {row['topic']!r} has no offset {place.offset}:"
                    f" give one from {row['begin']} to {row['end']}"
                )
    return found


def _refuse_connected(entries: Sequence[tuple[Row, Row]]) -> None:
    for row, entry in entries:
        if entry["state"] == "connected":
            raise RefusedError(f"{entry['name']!r} is connected to {row['topic']!r}: stop it first")


async def _refuse_ambiguous(admin: Admin, topic: str) -> None:
    """Refuse a topic's name that, once it is gone, would select others as a pattern."""
    escaped = glob.escape(topic)
    if escaped == topic or admin.partitions[0]["topic"] != topic:
        return
    if any(row["topic"] != topic for row in await admin.matching(topic)):
        raise RefusedError(
            f"{topic!r} is a topic, and also a pattern for others: write {escaped!r} for the topic"
        )


def _warn_if_declared(admin: Admin, name: str) -> None:
    if any(entry["declared"] for _, entry in admin.entries_of(name)):
        _logger.warning("%r is declared: also remove it from the broker's --subscriber", name)


def _node_id(name: str) -> str:
    return name.partition(wire.SEPARATOR)[0]


def _report(text: str) -> None:
    typer.echo(printable(text), err=True)
