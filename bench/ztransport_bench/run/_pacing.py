"""Fits a run into its time limit without losing a block, which every interval needs.

A block's first round of each load is essential. The further rounds share the time that is left. If
not even the essential ones fit, the last blocks keep the processes of the one before them. That
saves the starts and new connections, and widens the intervals, whose unit is the generation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby
from statistics import fmean

from ztransport_bench.run.blocks import Cell, Place

MARGIN_S = 4.0
"""The time that is kept free, for the errors of the estimates."""
LEAD_WEIGHT = 2.0
"""The leading workload gives the answer, so its share of rounds is this many times the others'."""

Block = Sequence[Place]


class Pacing:
    """Estimates times from the latest windows. Pure: it neither measures nor reads a clock."""

    def __init__(self, lead: Container[str]) -> None:
        self.restart_s, self._lead = 0.0, lead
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
        spare_s = left_s() - MARGIN_S - later_s - self._essential_s(places)
        shares = self._shares([one.cell for one in chain(places, *later) if one.round], spare_s)
        planned = Counter(_load(one) for one in {_round(one): one for one in places}.values())
        done = 0
        for (*_, number), found in groupby(places, _round):
            own = list(found)
            share = shares[own[0].cell.workload in self._lead]
            is_due = number <= round(share * (planned[_load(own[0])] - 1)) or share == 1
            needed_s = self._essential_s(places[done:]) + sum(self._warm_s[one.cell] for one in own)
            if not number or (is_due and needed_s + later_s < left_s() - MARGIN_S):
                yield from own
            done += len(own)

    def _shares(self, further: Sequence[Cell], spare_s: float) -> tuple[float, float]:
        """Return the shares of these windows that fit: of the other workloads, and of the lead."""
        lead_s = sum(self._warm_s[cell] for cell in further if cell.workload in self._lead)
        other_s = sum(self._warm_s[cell] for cell in further) - lead_s
        lead = min(1.0, spare_s / (lead_s + other_s / LEAD_WEIGHT)) if further else 1.0
        return min(1.0, (spare_s - lead * lead_s) / other_s) if other_s else 1.0, lead

    def _essential_s(self, places: Iterable[Place]) -> float:
        """Estimate the first rounds. A load that has not run yet connects like those that have."""
        known = [seconds - self._warm_s[cell] for cell, seconds in self._cold_s.items()]
        extra_s = max(0.0, fmean(known or [0.0]))
        cells = (one.cell for one in places if not one.round)
        return sum(self._cold_s.get(cell, self._warm_s[cell] + extra_s) for cell in cells)


def _load(place: Place) -> tuple[str, float | None]:
    return place.cell.workload, place.cell.rate


def _round(place: Place) -> tuple[str, float | None, int]:
    return *_load(place), place.round
