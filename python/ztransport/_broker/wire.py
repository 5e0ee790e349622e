"""The formats that broker, gateway and client share. docs/reference/broker.md describes them."""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct
from typing import Final, NamedTuple

POSITION: Final = Struct("<Q8s")
"""A subscriber's next offset, and the epoch in which it counts."""

PARTITIONS: Final = Struct("<I")
"""The number of partitions of each topic."""

POSITION_KEY: Final = "with_epoch"
PARTITIONS_KEY: Final = "with_partitions"
BLOCK_KEY: Final = "subscriber_block"

PARTITIONS_QUERY: Final = {"partition": b"all", PARTITIONS_KEY: b""}
"""The metadata of a ``subscribe`` stream that only asks for the number of partitions."""

GATEWAY_STOPPING: Final = "the gateway is stopping: use another"
"""The text of the `ShuttingDown` with which a gateway ends its streams, on both sides."""

OPEN_BLOCKS_MAX: Final = 32


class Block(NamedTuple):
    """Identifies one ``async with subscribe(…)`` block, over all streams that it opens."""

    process: bytes
    """A random token of the subscriber's node."""

    number: int
    """Blocks are numbered from 1 as they begin."""

    open_numbers: tuple[int, ...] = ()
    """The oldest blocks of the process that are open on this topic, in ascending order."""

    def has_outlived(self, number: int) -> bool:
        """Whether another block of the process is known to have ended."""
        return number < max(self.open_numbers, default=0) and number not in self.open_numbers

    def encode(self) -> bytes:
        """Return the value for `BLOCK_KEY`."""
        numbers = (self.number, *self.open_numbers)
        return b" ".join([self.process, *(b"%d" % number for number in numbers)])


def block_of(metadata: Mapping[str, bytes]) -> Block | None:
    """Return the block that opens a stream, or `None` if the metadata names no valid one."""
    try:
        process, number, *others = metadata.get(BLOCK_KEY, b"").split()
        return Block(process, int(number), tuple(map(int, others[:OPEN_BLOCKS_MAX])))
    except ValueError:
        return None


def is_partitions_query(metadata: Mapping[str, bytes]) -> bool:
    """Whether a stream only asks for the number of partitions."""
    return PARTITIONS_QUERY.items() <= metadata.items()
