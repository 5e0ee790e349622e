"""What a broker needs from its store."""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, Protocol

from ztransport.topics._records import (
    Batch,
    Changes,
    ClosedTopic,
    Head,
    StoredPartition,
    StoreRecord,
    Totals,
)

READ_BYTES: Final = 128 << 10
"""A read ends with the batch that reaches this size."""


class StorageError(OSError):
    """The store is damaged or cannot be written, so its broker must stop."""


class Refused(Exception):
    """A transaction was not written, but a later one may be. The text says why."""


class Damaged(Exception):
    """The messages from the offset of a read up to `end` are lost."""

    def __init__(self, end: int) -> None:
        super().__init__(end)
        self.end = end


class Failure:
    """The first `StorageError` of a store. Any thread may report one."""

    def __init__(self) -> None:
        self.error: StorageError | None = None
        self._callback: Callable[[], object] | None = None

    def watch(self, callback: Callable[[], object] | None) -> None:
        """Set the function that the first report calls."""
        self._callback = callback

    def report(self, text: str) -> StorageError:
        """Return the error to raise."""
        if self.error is None:
            self.error = StorageError(text)
            if self._callback is not None:
                self._callback()
        return self.error


class Contents(NamedTuple):
    """What a broker reads from its store when it starts."""

    record: StoreRecord
    has_epoch: bool
    """False for a new store or a restored one, whose offsets may have been used before."""
    open_partitions: Iterable[StoredPartition]
    closed_topics: int
    closed_totals: Totals


class Store(Protocol):
    """Keeps batches and records. Reads see only what has been committed."""

    is_durable: bool
    overhead: int
    """The bytes that a message costs besides its payload, if it is alone in its batch."""
    failure: Failure

    def load(self) -> Contents:
        """Return the store's own record, and the partitions that were open."""

    def closed_topics(self, after: bytes, count: int) -> list[ClosedTopic]:
        """Return up to ``count`` closed topics, in the order of their names."""

    def closed_partitions(self, topic: bytes) -> list[StoredPartition]:
        """Return the partitions of a closed topic, or none if there is no such topic."""

    def has_partition(self, partition: int) -> bool:
        """Whether a partition has this id."""

    def heads(self, partition: int, offset: int, count: int) -> list[Head]:
        """Describe up to ``count`` batches, from the one that has ``offset``."""

    def read(self, partition: int, offset: int, end: int) -> list[bytes]:
        """Return some messages from ``offset`` on, in batches up to ``end``. Raises `Damaged`."""

    def prepare_read(self, partition: int, offset: int, end: int) -> Callable[[], list[bytes]]:
        """Return a function that does a `read`, and that one other thread may call."""

    def prepare(self, batches: list[Batch], changes: Changes | None) -> Callable[[], None]:
        """Return a function that commits one transaction, and that one other thread may call.

        That function raises `Refused` or `StorageError` if it fails.
        """

    def space(self) -> float:
        """Return the bytes that the store can still take."""

    def plan_tidying(self) -> bool:
        """Call this once a second. Return whether a commit is due, even an empty one."""

    def close(self) -> None: ...
