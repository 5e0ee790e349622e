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
    """Whether an error has reported a gap, and the subscriber has read nothing since."""

    jumps: int = 0
    """The offsets that were skipped since, because the topic was removed and created again."""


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
        """Subtract a partition's end when it is removed, and add its begin when it is created."""
        for loss in self._by_partition.get(partition, {}).values():
            loss.jumps += offsets

    def count(
        self, partition: str, name: str | None, start: int, position: int | None, *, raises: bool
    ) -> int:
        """Return the number of dropped messages that a stream from ``start`` must report.

        A subscriber that ``raises`` for a gap gets a new cursor, and may lose that too before its
        supervisor restarts it. That still counts as the same gap, or it would never run again.
        """
        loss = self._by_partition.get(partition, {}).get(name)
        if loss is None or (raises and loss.is_known):
            return 0
        return max(0, start - loss.jumps - max(loss.offset, position or 0))

    def forget(self, partition: str, name: str | None) -> None:
        """Forget a name's loss, if it has one."""
        if (partition, name) in self._order:
            del self._order[partition, name], self._by_partition[partition][name]
            if not self._by_partition[partition]:
                del self._by_partition[partition]
