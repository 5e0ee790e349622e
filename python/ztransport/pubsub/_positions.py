"""The format of `Delivery.position`.

One partition's position is an offset and an epoch. A whole topic's position is `MARK`, followed by
the position of each partition. A topic with a single partition has no mark, unless the subscriber
passed ``partition="all"`` or a position with one. A position without the mark means partition 0.
"""

from __future__ import annotations

from typing import Final

import ztransport as zt
from ztransport._broker.wire import POSITION
from ztransport.pubsub._cursor import Cursor
from ztransport.pubsub._source import Source

MARK: Final = b"*"

UNKNOWN: Final = b"\xff" * POSITION.size
"""The position of a partition whose broker has not been reached yet."""

ADDED: Final = bytes(POSITION.size)
"""The position of a partition that was added after a position was stored, or after subscribing. It
matches no broker's epoch, so the partition is read from its oldest message. A gap is reported,
unless that is the partition's first message, in a store that the subscriber knew before.
"""


def is_plain(position: bytes) -> bool:
    """Whether a position is empty or of a single partition, and so does not begin with `MARK`."""
    return len(position) % POSITION.size == 0


def split(position: bytes) -> list[bytes]:
    """Return the position of each partition, which is empty if it is unknown."""
    size = POSITION.size
    starts = range(len(position) % size, len(position), size)
    parts = (position[start : start + size] for start in starts)
    return [b"" if part == UNKNOWN else part for part in parts]


def store(position: bytearray, number: int, cursor: Cursor) -> None:
    """Write a partition's part of a whole topic's position, if that part is known."""
    if cursor.epoch:
        start = len(MARK) + number * POSITION.size
        POSITION.pack_into(position, start, cursor.next_offset, cursor.epoch)


async def prepare(source: Source, partition: object, position: object) -> bytes:
    """Check the position that a program has passed, and return the one to start from."""
    is_all = partition == "all"
    position = position or (MARK if is_all else b"")
    is_single = isinstance(position, bytes) and len(position) in {0, POSITION.size}
    if partition is not None and not is_all and not is_single:
        text = "position must be the 16 bytes of a Delivery.position, or None"
        raise zt.ConfigurationError(f"{text}; that of a whole topic takes no partition")
    if not isinstance(position, bytes) or not (
        is_single or position[: len(position) % POSITION.size] == MARK
    ):
        raise zt.ConfigurationError("position must be a Delivery.position, or None")
    # An `UNKNOWN` part means that the run which stored the position never reached that partition.
    # This run inherits that wait, so it starts late and may have to report a gap.
    source.is_continued = b"" in split(position)
    source.has_waited = source.is_continued or not source.is_up
    if not (is_all and is_single):
        return position
    # With `partition="all"`, a single partition's position is accepted only if the topic has just
    # one. It could otherwise be another partition's, and make partition 0 skip messages.
    await source.query_partitions()
    if source.partitions != 1:
        raise zt.ConfigurationError(
            f"the position is of one partition, but the topic has {source.partitions}: if it is"
            ' that of partition 0, leave out partition="all"'
        )
    return MARK + position
