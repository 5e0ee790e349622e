"""The formats that broker, gateway and client share. See docs/internals/wire-formats.md."""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct
from typing import Final, NamedTuple

from ztransport import Rejected

OFFSET: Final = Struct("<Q")

POSITION: Final = Struct("<Q8s")
"""A subscriber's next offset, and the epoch in which it counts."""

PARTITIONS: Final = Struct("<I")
"""The number of partitions of each topic."""

AGE: Final = Struct("<d")
"""The seconds since others last consumed a message that a new stream skips, or infinity.

For a subscriber that was evicted, it is minus the number of dropped messages.
"""

AGE_KEY: Final = "with_age"
POSITION_KEY: Final = "with_epoch"
PARTITIONS_KEY: Final = "with_partitions"
READER_KEY: Final = "subscriber_block"

SUBSCRIBER_KEY: Final = "subscriber_node_id"
"""A subscriber's name, if that is not just the peer's node id. A gateway names its client."""

SEPARATOR: Final = "#"
"""Stands between the node id and the ``name`` of a `subscribe` call in a subscriber's name."""

PROGRESS: Final = b""
"""A subscriber's message that reports progress, although it has nothing to acknowledge yet."""

LATE_KEY: Final = "subscriber_late"
"""Marks the first stream to a partition that was unreachable when its subscription began."""

GAPS_KEY: Final = "subscriber_gaps"
"""Marks a client that confirms a *gap*, which is a range of messages dropped before it read them.

The client acknowledges the stream's first message once its program reaches the gap. Until then, the
broker reports the gap to each new stream. The value lists `RAISES` and `RESUMES`, if they apply.
"""

RAISES: Final = b"raises"
"""The subscriber has no ``on_gap``, so a gap raises an error in its program."""

RESUMES: Final = b"resumes"
"""The position is where this reader has stopped, and not one that a program has stored."""

GATEWAY_KEY: Final = "gateway_token"
"""A gateway's number of partitions, and a token by which a broker finds the layout of a stream."""

PARTITIONS_QUERY: Final = {"partition": b"all", PARTITIONS_KEY: b""}
"""The metadata of a ``subscribe`` stream that only asks for the number of partitions."""

BAD_REQUEST: Final = 1
"""The rejection code for an invalid topic, partition, position or layout."""

DROPPED: Final = 2
"""The rejection code for a subscriber that has lost messages."""

MISROUTED: Final = 3
"""The rejection code for a subscriber whose gateway routes unread partitions to another broker."""

OPEN_READERS_MAX: Final = 32
"""The most open readers that a `ReaderId` lists."""


class ReaderId(NamedTuple):
    """Identifies one reader, which is one call of `subscribe`, over all its streams."""

    process: bytes
    """A random token of the subscriber's node."""

    number: int
    """Readers are numbered from 1 as they begin."""

    open_numbers: tuple[int, ...] = ()
    """The open readers of the process that may have this one's name, in ascending order."""

    def overlaps(self, other: ReaderId) -> bool:
        """Whether ``other`` is another reader of the same process, and still open."""
        is_sibling = other.process == self.process and other.number != self.number
        return is_sibling and other.number in self.open_numbers

    def encode(self) -> bytes:
        """Return the value for `READER_KEY`."""
        numbers = (self.number, *self.open_numbers)
        return b" ".join([self.process, *(b"%d" % number for number in numbers)])


def reader_of(metadata: Mapping[str, bytes]) -> ReaderId | None:
    """Return the reader that opens a stream, or `None` if the metadata names no valid reader."""
    try:
        process, number, *others = metadata.get(READER_KEY, b"").split()
        return ReaderId(process, int(number), tuple(map(int, others[:OPEN_READERS_MAX])))
    except ValueError:
        return None


def bad_request(text: str) -> Rejected:
    """Return the error reply for an invalid topic, partition, position or layout."""
    return Rejected(BAD_REQUEST, text).passed_on()


def is_partitions_query(metadata: Mapping[str, bytes]) -> bool:
    """Whether a stream only asks for the number of partitions."""
    return PARTITIONS_QUERY.items() <= metadata.items()
