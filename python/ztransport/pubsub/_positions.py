"""The format of `Delivery.position`.

One partition's position is an offset and an epoch. The bits above the offset hold the partition's
stamp, which is 0 if a broker or a client of 0.17.0 or older has made the position.

A whole topic's position is `MARK`, followed by the position of each partition. A topic with a
single partition has no mark, unless the subscriber passed ``partition="all"`` or a position with
one. A position without the mark means partition 0.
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

COPIED_PARTITIONS_MAX: Final = 128
"""With up to this many partitions, each delivery has a copy of the position, which is faster."""

_PIECE_PARTITIONS: Final = 32
_PIECE_BYTES: Final = _PIECE_PARTITIONS * POSITION.size


def is_plain(position: bytes) -> bool:
    """Whether a position is empty or of a single partition, and so does not begin with `MARK`."""
    return len(position) % POSITION.size == 0


def split(position: bytes) -> list[bytes]:
    """Return the position of each partition, which is empty if it is unknown."""
    size = POSITION.size
    starts = range(len(position) % size, len(position), size)
    parts = (position[start : start + size] for start in starts)
    return [b"" if part == UNKNOWN else part for part in parts]


class TopicPosition:
    """The position of a whole topic, as it advances."""

    def __init__(self) -> None:
        self.data = bytearray(MARK)
        self.is_long = False
        """Whether deliveries `share` the position, because a copy for each would be too large."""
        self._pieces: list[bytes] = []
        """Immutable slices of `data`, or none if they must be cut again."""

    def append(self, part: bytes) -> None:
        """Add the position of a further partition."""
        self.data += part or UNKNOWN
        self.is_long = len(self.data) > len(MARK) + COPIED_PARTITIONS_MAX * POSITION.size
        self._pieces.clear()

    def store(self, number: int, cursor: Cursor) -> None:
        """Write a partition's part, if that is known."""
        if cursor.epoch:
            start = len(MARK) + number * POSITION.size
            POSITION.pack_into(self.data, start, cursor.next_offset + cursor.stamp, cursor.epoch)
            self._pieces.clear()

    def share(self, number: int) -> tuple[bytes, ...]:
        """Return the pieces of `data` as it is now, after a change of part ``number``.

        One piece is new, and the others are shared with the results of earlier calls.
        """
        data, pieces = self.data, self._pieces
        if pieces:
            start = len(MARK) + (index := number // _PIECE_PARTITIONS) * _PIECE_BYTES
            pieces[1 + index] = bytes(data[start : start + _PIECE_BYTES])
        else:
            starts = range(len(MARK), len(data), _PIECE_BYTES)
            pieces += [MARK, *(bytes(data[start : start + _PIECE_BYTES]) for start in starts)]
        return tuple(pieces)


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
