"""What a store keeps. The order of each record's fields is part of the format on disk."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from ztransport._broker.wire import OFFSET_BITS

ID_MAX: Final = (1 << 63 - OFFSET_BITS) - 1
"""The highest id of a partition. An id and an offset together are the key of a batch."""


@dataclass(slots=True)
class Head:
    """Describes a batch."""

    end: int
    time: float
    total: int
    """The payload bytes that the partition has had up to `end`."""


@dataclass(slots=True)
class Batch(Head):
    """One partition's messages of one commit."""

    partition: int
    messages: list[bytes]


class Standing(IntEnum):
    """Whether messages wait for a name."""

    HELD = 0
    GIVEN_UP = 1
    UNSUBSCRIBED = 2
    """The name's offset then only marks what it has had."""


class NameRecord(NamedTuple):
    """A subscriber's name in one partition."""

    key: str
    offset: int
    """The committed offset. Below the partition's `begin`, it is the whole record of a loss."""
    created_at: float
    start: float | None = None
    """The time from which the name chose to read, or `None` for the default start."""
    is_whole: bool | None = None
    """Whether the name reads every partition, or `None` if its client has not said."""
    has_read: bool = True
    """False for a declared name that has never subscribed to this partition."""
    standing: Standing = Standing.HELD
    reported: int | None = None
    """The offset up to which the name has confirmed the report of its losses."""
    ceiling: int | None = None
    """The partition's end at the broker's first start after the name's last stream. A position
    without a stamp that is beyond it shows that the store was restored from a backup.
    """
    reader: str | None = None
    """The replica that reads the partition, if the name is shared."""
    shared_offset: int = 0
    """The offset that the replicas have acknowledged, without the name's other processes."""


class PartitionRecord(NamedTuple):
    """A partition, without its messages and names."""

    id: int
    topic: str
    number: int
    siblings: int
    """The number of partitions of each topic when this one was created."""
    created_at: float
    origin: int
    """The offset of the partition's first message ever."""
    begin: int
    begin_total: int
    end: int
    """A lower bound, because a commit of messages does not write this record."""
    consumed: int
    """The highest offset that any name has reached."""
    consumed_at: float | None = None
    stored_at: float | None = None
    active_at: float = 0.0
    """When a name's stream last began or ended."""
    name_count: int = 0
    run: int = 0
    """The run of the broker that wrote this record."""
    stamp: int | None = None
    """The stamp of that run's positions, if it has issued any."""
    earlier_stamps: tuple[tuple[int, int], ...] = ()
    """The stamps of earlier runs, each with the partition's end after that run."""
    skipped: tuple[tuple[int, int], ...] = ()
    """The ranges of offsets below `consumed` that nobody has acknowledged."""
    skipped_and_deleted: int = 0


class Totals(NamedTuple):
    """Describes closed partitions, so that nobody has to open them for it."""

    partitions: int = 0
    messages: int = 0
    payload_bytes: int = 0
    unread: int = 0
    holders: int = 0
    """The number of names for which messages wait, counted in each partition."""


class ClosedTopic(NamedTuple):
    """An entry in the index of closed topics."""

    name: bytes
    active_at: float
    totals: Totals


class StoredPartition(NamedTuple):
    """All that is needed to open a partition."""

    record: PartitionRecord
    names: list[NameRecord]
    last: Head | None
    """The last batch, or `None` if the partition keeps no message."""


class StoreRecord(NamedTuple):
    """The store as a whole."""

    epoch: str = ""
    serial: int = 0
    """The number of commits that have written this record."""
    run: int = 0
    """The number of times that the store has been opened."""
    time: float = 0.0
    partitions: int = 1
    """The number of partitions of each topic."""
    origin: int = 0
    """Where new partitions start: at the highest end of any removed one, to reuse no offset."""
    partition_count: int = 0
    """The number of partitions that exist, in open and closed topics."""
    last_id: int = 0
    copy_mark: str = ""
    """How far a gateway has copied the first broker's names into this store."""
    epoch_since: float = 0.0
    """When the epoch began. Any older partition has been restored from a backup."""


class LogChanges(NamedTuple):
    """What has changed in a partition since its last commit."""

    record: PartitionRecord
    closed: Totals | None
    """The partition's totals if it is closed, and `None` if it is open."""
    names: list[NameRecord]
    forgotten: list[str]
    has_cut: bool
    """Whether batches before the record's `begin` are still to be deleted."""


class Changes(NamedTuple):
    """What a commit writes besides messages."""

    store: StoreRecord
    logs: list[LogChanges]
    removed: list[PartitionRecord]
