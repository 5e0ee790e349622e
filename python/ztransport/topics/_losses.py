"""Remembers the offsets at which subscribers were evicted, until each is notified.

A *loss* is one such record, for one subscriber and partition. The subscriber's next stream reports
the messages that were dropped since that offset as a *gap*.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

LOSSES_MAX: Final = 65_536
"""The most evictions that are remembered, over all subscribers and partitions, to bound memory."""


@dataclass(slots=True)
class _Loss:
    offset: int
    """The first offset that the subscriber lacks."""

    is_known: bool
    """Whether the subscriber has raised an error for an earlier gap, and has read nothing since.
    This loss then raises no second error.
    """

    jumps: int = 0
    """How far the offsets have jumped since the eviction, because the topic was removed and created
    again. Those offsets had no messages, so they do not count as dropped.
    """


class Losses:
    """The evictions in a broker's partitions, which outlive the removal of an empty topic."""

    def __init__(self) -> None:
        self._by_partition: dict[str, dict[str | None, _Loss]] = {}
        self._order: dict[tuple[str, str | None], None] = {}

    def note(self, partition: str, name: str | None, offset: int, *, is_known: bool) -> None:
        """Remember the offset of an evicted cursor, unless an earlier loss is not reported yet."""
        self._by_partition.setdefault(partition, {}).setdefault(name, _Loss(offset, is_known))
        self._order[partition, name] = None
        if len(self._order) > LOSSES_MAX:
            self.forget(*next(iter(self._order)))

    def shift(self, partition: str, offsets: int) -> None:
        """Add to the `_Loss.jumps` of a partition's evicted subscribers.

        The caller passes minus the end of a queue that it removes, and the begin of one that it
        creates. The sum is the number of offsets that were skipped in between.
        """
        for loss in self._by_partition.get(partition, {}).values():
            loss.jumps += offsets

    def count(
        self, partition: str, name: str | None, start: int, position: int | None, *, raises: bool
    ) -> int:
        """Return how many dropped messages to report to a subscriber that resumes at ``start``.

        A subscriber that ``raises`` for a gap gets a new cursor, which may be evicted too before
        its supervisor restarts it. That counts as the same gap, or the program would never run
        again.
        """
        loss = self._by_partition.get(partition, {}).get(name)
        if loss is None or (raises and loss.is_known):
            return 0
        return max(0, start - loss.jumps - max(loss.offset, position or 0))

    def forget(self, partition: str, name: str | None) -> None:
        """Forget a subscriber's eviction from a partition, so that no later stream reports it."""
        if (partition, name) in self._order:
            del self._order[partition, name], self._by_partition[partition][name]
            if not self._by_partition[partition]:
                del self._by_partition[partition]
