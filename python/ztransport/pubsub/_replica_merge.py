"""Merges the partitions of a replica, and hands them over to the name's other replicas."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from contextlib import suppress

import ztransport as zt
from ztransport._backends import base
from ztransport.pubsub._deliveries import Receipt
from ztransport.pubsub._merge import Merge
from ztransport.pubsub._reader import OnGap, Reader
from ztransport.pubsub._replica_reader import ReplicaReader, ReplicaSource
from ztransport.pubsub._source import now


class ReplicaMerge(Merge):
    """The `Merge` of a `subscribe` call with ``shared=True``.

    A background task waits for the end of each stream, and opens the next at once. So a replica
    keeps its seats while its program is busy, and hands over the partitions that it is not using.
    """

    source: ReplicaSource
    readers: list[ReplicaReader]  # type: ignore[assignment]

    def __init__(
        self, source: ReplicaSource, position: bytes, on_gap: OnGap | None, loop: base.Loop
    ) -> None:
        super().__init__(source, position, on_gap, loop)
        self._numbers: dict[Reader, int] = {}
        self._moving: set[int] = set()
        """The numbers of the readers that wait for acknowledgements to give their partitions up."""
        self._wait_for_arrival = self._wait_unless_starved

    def _new_reader(self, partition: object, position: bytes) -> Reader:
        reader = ReplicaReader(self.source, partition, position, self._on_gap)
        self._numbers[reader] = len(self.readers)
        return reader

    @property
    def is_unsubscribing(self) -> bool:
        """The source has this flag, because the readers need it too."""
        return self.source.is_unsubscribing

    @is_unsubscribing.setter
    def is_unsubscribing(self, value: bool) -> None:
        self.source.is_unsubscribing = value

    @property
    def _may_open(self) -> bool:
        # After an error, the program may still finish its jobs, and must then give its seats up.
        return not self.is_closed

    @property
    def is_idle(self) -> bool:
        """As `Merge.is_idle`. Only `wait_for_message` notices that a program starves."""
        return super().is_idle and not self._moving

    async def _reopen(self, number: int) -> None:
        await super()._reopen(number)
        reader = self.readers[number]
        self._review([number])
        if (feed := reader.newest) is not None and number not in self._opening:
            with suppress(zt.Error):
                await feed.stream.acknowledged(1)  # Nothing is sent, so this waits for the end.
            self._ended.add(number)
            self._reopen_ended()

    def commit(self, readers: Collection[Reader]) -> None:
        """As `Merge.commit`, and give up the moving partitions that have become idle."""
        super().commit(readers)
        if self._moving:
            self._review([self._numbers[reader] for reader in readers])

    async def _resume_each(self, numbers: Collection[int]) -> None:
        try:
            await super()._resume_each(numbers)
        finally:  # A reader that has changed to another store holds nothing there.
            self._review(self._moving.intersection(numbers))

    def _review(self, numbers: Iterable[int]) -> None:
        """Pause those of these partitions that are moving, and give up the idle ones."""
        for number in numbers:
            reader = self.readers[number]
            if reader.is_moving:
                reader.hold_back()
                self._moving.add(number)
                self._ended.add(number)
                self.changed.notify()
            else:
                self._moving.discard(number)
        self._reopen_ended()

    async def _wait_unless_starved(self) -> None:
        times = (self.readers[number].starves_at for number in self._moving)
        seconds = min(times, default=math.inf) - now()
        if seconds == math.inf:
            await self.changed.wait()
        elif seconds > 0:
            await base.running().wait_bounded(self.changed.wait(), seconds, shield=False)
        else:
            for number in self._moving:
                if self.readers[number].starves_at <= now():
                    self.readers[number].relieve()
                    self._unpark(number)

    def _end_unsubscribing(self) -> None:
        super()._end_unsubscribing()
        self._review(range(len(self.readers)))

    def stop_deliveries(self) -> None:
        """End the iteration, and give up each partition once the program holds nothing of it."""
        super().stop_deliveries()
        if not self.source.is_stopping:
            self.source.is_stopping = True
            self._review(range(len(self.readers)))

    def give_back(self, receipts: Collection[Receipt]) -> None:
        """Stop holding the last messages that were taken, which the program will never get."""
        for delivery, _, cursor in receipts:
            cursor.next_offset = max(cursor.committed, min(cursor.next_offset, delivery.offset))
        self._review({self._numbers[reader] for _, reader, _ in receipts})

    def resend_acknowledgements(self) -> bool:
        """Give up every seat with a last stream, and return whether to wait for one.

        That stream also carries the committed offset, and the broker confirms it.
        """
        if self.is_closed or self.is_unsubscribing:
            return False
        if not self.source.is_leaving:
            self.source.is_leaving = True
            self._begin_leaving()
            self._review(range(len(self.readers)))
        self._reopen_ended()
        return now() < self._leave_at and any(reader.has_seat for reader in self.readers)
