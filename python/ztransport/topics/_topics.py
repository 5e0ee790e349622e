"""The public interface of a broker's topics."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

import ztransport as zt
from ztransport._public import public
from ztransport.topics import _declarations
from ztransport.topics._partition import PARTITIONS_MAX, Partition, partition_for, partition_of
from ztransport.topics._table import Table


@public("ztransport.topics")
class Topics:
    """All topics of a broker, each created on first use.

    Topics with messages live as long as this object, so another broker of the same process can take
    them over after a graceful shutdown.
    """

    def __init__(
        self,
        *,
        partitions: int = 1,
        topics_max: int = 256,
        queue_messages_max: int = 131_072,
        queue_bytes_max: int = 64 << 20,
        subscriptions_max: int = 1_024,
        subscribers: Mapping[str, Iterable[str]] | None = None,
    ) -> None:
        """Every partition keeps at most ``queue_messages_max`` and ``queue_bytes_max``.

        ``subscribers`` declares names by topic, as in ``{"orders": ["billing", "shop#mailer"]}``.
        Every partition keeps its messages for each of them from the first one on. Each counts as
        absent until it connects.

        Raises `ConfigurationError` for a number below 1, more than 4,096 partitions of a topic, or
        a declaration that is invalid or exceeds ``topics_max`` or ``subscriptions_max``.
        """
        bounds = (topics_max, queue_messages_max, queue_bytes_max, subscriptions_max)
        if min(bounds) < 1 or not 1 <= partitions <= PARTITIONS_MAX:
            raise zt.ConfigurationError(
                f"a topic must have 1 to {PARTITIONS_MAX} partitions, "
                "and its bounds must be at least 1"
            )
        self.partitions = partitions
        """The number of partitions of each topic."""
        self.epoch = os.urandom(8)
        """Eight random bytes. Offsets are comparable only within one epoch."""
        declared = _declarations.checked(
            {} if subscribers is None else subscribers, topics_max, subscriptions_max
        )
        self._table = Table(partitions, topics_max, bounds[1:], declared)

    @contextmanager
    def using(self, topic: bytes, metadata: Mapping[str, bytes]) -> Iterator[Partition]:
        """Yield the partition that a topic's name and metadata select; a new topic is created.

        An empty topic is removed when its last user exits, so that mistyped and obsolete names do
        not count towards ``topics_max``.
        """
        queue = self._table.acquire(name := bytes(topic), partition_of(metadata, self.partitions))
        try:
            yield partition_for(queue)
        finally:
            self._table.release(name)

    def partition(self, topic: bytes, metadata: Mapping[str, bytes]) -> Partition:
        """Return the partition for a topic's name, in UTF-8, and metadata.

        The topic is kept from then on. Raises `Rejected` for an invalid name or partition,
        `LimitExceeded` for a topic beyond ``topics_max``, and `Overloaded` if memory is full.
        """
        number = partition_of(metadata, self.partitions)
        return partition_for(self._table.acquire(bytes(topic), number))

    def __iter__(self) -> Iterator[Partition]:
        return map(partition_for, self._table.queues())


def table_of(topics: Topics) -> Table:
    """Return the implementation of a set of topics."""
    return topics._table
