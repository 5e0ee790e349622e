"""The two ends of a gateway's copy of names, from the first broker to each further one.

Partition 0 is the *register* of the names that read a whole topic. Without the copy, an added
broker would take an old name for a new one, and delete its messages while it is away.

Each message of the copy is a JSON list of entries, and the last one is the *mark*: a text that says
up to when the copy reaches. The further broker stores it, so the next copy has only what is new.
Times travel as ages, so the brokers' clocks need not agree.
"""

import json
import logging
import math
import time
from typing import Any, Final

import trio

import ztransport as zt
from ztransport._broker import wire
from ztransport.topics._log.topic import Topic
from ztransport.topics._subscribing import Introduction
from ztransport.topics._table import Table

_STEP_COUNT: Final = 32  # The entries of a message.
_STEP_SECONDS: Final = 0.002  # Other clients are served after this long.

_logger = logging.getLogger("ztransport.broker")


async def send(table: Table, stream: zt.Stream) -> None:
    """Send the names of the topics in which a name has been active since the stream's mark."""
    since = _time_of(stream.metadata.get(wire.AFTER_KEY, b""), table.epoch)
    mark = f"{table.epoch.hex()} {table.clock.now()!r}"
    pause_at = time.monotonic() + _STEP_SECONDS
    for name in table.names(b"", active_since=since):
        topic = table.look_at(name)
        entries = []
        if topic is not None and topic.active_at() >= since:
            entries = _entries(topic, table.clock.now())
        for start in range(0, len(entries), _STEP_COUNT):
            await stream.send(json.dumps(entries[start : start + _STEP_COUNT]).encode())
        if time.monotonic() > pause_at:
            await trio.lowlevel.checkpoint()
            pause_at = time.monotonic() + _STEP_SECONDS
    await stream.send(json.dumps(mark).encode())


def _time_of(mark: bytes, epoch: bytes) -> float:
    """Return the time of a mark, or 0 if it is from another store."""
    its_epoch, _, moment = mark.partition(b" ")
    return wire.time_of(moment) if its_epoch == epoch.hex().encode() else 0.0


def _entries(topic: Topic, now: float) -> list[dict[str, object]]:
    return [
        {
            "topic": topic.text,
            "name": name.key,
            "age": now - name.created_at,
            "start_age": None if name.start is None else now - name.start,
            "is_certain": bool(name.is_whole),
        }
        for name in topic.register()
    ]


async def receive(table: Table, stream: zt.Stream) -> None:
    """Send this broker's mark, and create the names that the stream then brings."""
    try:
        index = int(stream.metadata["partition"])
        numbers = range(index, table.rules.partitions, int(stream.metadata["brokers"]))
    except (KeyError, ValueError):
        raise wire.bad_request("the metadata must have the numbers partition and brokers") from None
    layout = f"{numbers.start} {numbers.step} {numbers.stop}:"
    is_same_layout = table.copy_mark.startswith(layout)
    await stream.send(table.copy_mark.removeprefix(layout).encode() if is_same_layout else b"")
    is_complete = True
    async for message in stream:
        content = _parsed(message, table.clock.now())
        if not isinstance(content, str):
            for topic, known in content:
                is_complete &= _introduce(table, topic, numbers, known)
            await trio.lowlevel.checkpoint()
        elif is_complete:
            table.set_copy_mark(layout + content)
    if error := await table.commits.flush():
        raise error


def _parsed(message: bytes, now: float) -> str | list[tuple[bytes, Introduction]]:
    try:
        content = json.loads(message)
        if isinstance(content, str):
            return content
        return [(entry["topic"].encode(), _introduction(entry, now)) for entry in content]
    except (AttributeError, KeyError, TypeError, ValueError):
        raise wire.bad_request("the message is not from a broker's register") from None


def _introduction(entry: dict[str, Any], now: float) -> Introduction:
    created_at = _time_before(now, entry["age"])
    start = None if entry["start_age"] is None else _time_before(now, entry["start_age"])
    return Introduction(str(entry["name"]), created_at, start, bool(entry["is_certain"]))


def _time_before(now: float, age: float) -> float:
    if not math.isfinite(age):
        raise ValueError(age)
    return now - age


def _introduce(table: Table, name: bytes, numbers: range, known: Introduction) -> bool:
    """Create a name in this broker's partitions of a topic. Return `False` at a limit."""
    if not numbers:
        return True
    try:
        # Partitions that are created later inherit the name from the first one.
        with table.using(name, numbers[0]):
            for log in table.topics[name].logs.values():
                if log.number in numbers:
                    table.subscribing.introduce(log, known)
    except (zt.LimitExceeded, zt.Overloaded) as error:
        _logger.warning("%r keeps no messages for %r here yet: %s", name.decode(), known.key, error)
        return False
    table.commits.request()
    return True
