"""Fits a run into its time limit without losing a block, which every interval needs.

A block's first round of each load is essential. The further rounds share the time that is left. If
not even the essential ones fit, the last blocks keep the processes of the one before them. That
saves the starts and new connections, and widens the intervals, whose unit is the generation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby

from ztransport_bench.run.blocks import Cell, Place

MARGIN_S = 4.0
"""The time that is kept free, for the errors of the estimates."""

Block = Sequence[Place]


class Pacing:
    """Estimates times from the latest windows. Pure: it neither measures nor reads a clock."""

    def __init__(self) -> None:
        self.restart_s = 0.0
        self._warm_s: dict[Cell, float] = {}
        """The time of a window on open connections."""
        self._cold_s: dict[Cell, float] = {}
        """The time of the first window after a restart, which may start servers and connect."""
        self._seen = set[Cell]()

    def expect(self, planned_s: Mapping[Cell, float]) -> None:
        """Assume these times until windows are measured."""
        self._warm_s = {**planned_s, **self._warm_s}

    def restarted(self, seconds: float) -> None:
        """Note a restart of all processes."""
        self.restart_s, self._seen = seconds, set()

    def measured(self, place: Place, seconds: float) -> None:
        """Note how long a window took."""
        if (cell := place.cell) in self._seen:
            self._warm_s[cell] += (seconds - self._warm_s[cell]) / 4
        else:
            self._cold_s[cell] = seconds
        self._seen.add(cell)

    def can_restart(self, blocks: Sequence[Block], left_s: float) -> bool:
        """Whether the first of the remaining blocks can have new processes."""
        warm_s = sum(self._warm_s[one.cell] for one in chain(*blocks[1:]) if not one.round)
        return self.restart_s + self._essential_s(blocks[0]) + warm_s < left_s - MARGIN_S

    def kept(
        self, places: Block, later: Sequence[Block], left_s: Callable[[], float]
    ) -> Iterator[Place]:
        """Yield those of a block's windows that fit, in whole rounds."""
        later_s = sum(self.restart_s + self._essential_s(block) for block in later)
        further_s = sum(self._warm_s[one.cell] for one in chain(places, *later) if one.round)
        spare_s = left_s() - MARGIN_S - later_s - self._essential_s(places)
        share = min(1.0, spare_s / further_s) if further_s else 1.0
        planned = Counter(_load(one) for one in {_round(one): one for one in places}.values())
        done = 0
        for (*_, number), found in groupby(places, _round):
            own = list(found)
            is_due = number <= round(share * (planned[_load(own[0])] - 1)) or share == 1
            needed_s = self._essential_s(places[done:]) + sum(self._warm_s[one.cell] for one in own)
            if not number or (is_due and needed_s + later_s < left_s() - MARGIN_S):
                yield from own
            done += len(own)

    def _essential_s(self, places: Iterable[Place]) -> float:
        cells = (one.cell for one in places if not one.round)
        return sum(self._cold_s.get(cell, self._warm_s[cell]) for cell in cells)


def _load(place: Place) -> tuple[str, float | None]:
    return place.cell.workload, place.cell.rate


def _round(place: Place) -> tuple[str, float | None, int]:
    return *_load(place), place.round
