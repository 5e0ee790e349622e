"""The time budget of a run, which fits it into its limit without losing a block.

A block's first round of each load is essential, and so are those that a p99 needs. The further
rounds share the time that is left. If not even the essential ones fit, the last blocks keep the
processes of the one before them. That saves the starts and new connections, and widens the
intervals, whose unit is the generation.

With `--duration`, the plan has been sized for its time, so only the rounds are left to decide.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby
from statistics import fmean

from ztransport_bench.plan.workloads import Profile
from ztransport_bench.run.blocks import Cell, Place
from ztransport_bench.stats.intervals import BLOCKS_MIN

MARGIN_S = 4.0
"""The time that is kept free, for the errors of the estimates."""
LEAD_WEIGHT = 2.0
"""The leading workload gives the answer, so its share of rounds is this many times the others'."""
REPEATS_SHARE_MAX = 0.5
"""The fraction of a run's spare time that may go to repeating disturbed measurements. The rest is
for calibration and for measurements that overrun.
"""
REPEATS_LATE_S = 1.0
"""How far repeats may exceed `--duration`, whose last block leaves no time over."""
CALIBRATION_S = 25.0
SEARCH_BLOCK_S = 22.5
SEARCH_FACTOR = 1.5
"""A run with a staircase aims at `CALIBRATION_S`, plus `SEARCH_BLOCK_S` per block and workload,
so a cluster ends within four minutes even after three sustained loads. A slow server gets this
factor times its other windows instead. The staircase has the time that those leave.
"""
PLAN_WEIGHT_S = 30.0
"""The progress line trusts the plan as much as this many seconds of the run's own pace."""

Block = Sequence[Place]


class Pacing:
    """Decides what there is time for, from the plan and the latest windows."""

    def __init__(
        self,
        profile: Profile,
        blocks: Sequence[Block],
        expected_s: Callable[[Cell], float],
        clock: Callable[[], float],
        started: float,
    ) -> None:
        self._profile = profile
        self._lead = () if profile.duration_s else profile.lead
        self._margin_s = 0.0 if profile.duration_s else MARGIN_S
        self._later_s = 0.0
        """The essential time of the blocks after the current one."""
        self._p99_workloads = set[str]()
        """The workloads that need all their open-loop rounds, to have the samples for a p99."""
        if self._lead:
            self._p99_workloads = {name for name, row in profile.rows.items() if row.messages}
        self._clock = clock
        cells = {place.cell for place in chain(*blocks)}
        self._cell_s = {cell: expected_s(cell) for cell in cells}
        """The planned time of a window."""
        self._warm_s = dict(self._cell_s)
        """The time of a window on open connections."""
        self._cold_s: dict[Cell, float] = {}
        """The time of the first window after a restart, which may start servers and connect."""
        self._seen = set[Cell]()
        """The cells that have had a window since the last restart."""
        self._start_s = profile.start_s * len(profile.variants)
        if profile.custom and profile.custom.handler:  # Slow start-ups overlap at best.
            self._start_s += profile.custom.handler.start_s
        self._start_s *= profile.starts_per_generation
        self._restart_s = self._start_s
        self._planned_s = sum(map(self._expected_s, chain(*blocks)))
        self._left_s = self._planned_s
        """The planned time of the windows that are still to come."""
        self._planned_at = clock()
        # If calibration finds slow windows, the run still gets time for the blocks of a verdict.
        for_verdict = list(chain(*blocks[:BLOCKS_MIN]))
        if profile.has_time_limit:
            for_verdict = [place for place in for_verdict if place.round == 0]
        verdict_at = clock() + sum(map(self._expected_s, for_verdict))
        self._end = max(started + profile.seconds_expected, verdict_at) + profile.spare_s
        usual_s = SEARCH_BLOCK_S * len(profile.workloads) * len(blocks)
        self._search_end = started + CALIBRATION_S + max(usual_s, SEARCH_FACTOR * self._left_s)

    def _expected_s(self, place: Place) -> float:
        """Return a window's planned time. A block's first one includes the processes' start."""
        if place.order == 0:
            return self._cell_s[place.cell] + self._start_s
        return self._cell_s[place.cell]

    def _is_essential(self, place: Place) -> bool:
        if place.round == 0:
            return True
        return bool(place.cell.rate) and place.cell.workload in self._p99_workloads

    def _warm_essential_s(self, places: Iterable[Place]) -> float:
        return sum(self._warm_s[place.cell] for place in places if self._is_essential(place))

    def end_at(self, end: float) -> None:
        """Set the time by which the last block must end, in place of the profile's limit."""
        self._end = end

    def postpone(self, seconds: float) -> None:
        """Move the end, because work that was to follow the blocks has been done among them."""
        self._end += seconds

    def is_out_of_time(self, block: int) -> bool:
        """Whether to give a block up. With `--duration`, a late verdict is better than none."""
        blocks_needed = BLOCKS_MIN if self._profile.duration_s else 1
        return block >= blocks_needed and self.allowed_s() < 0

    def late_s(self, places: Block, later: Sequence[Block]) -> float:
        """Estimate by how much even the essential rounds of these blocks will exceed the limit."""
        return self._essential_s(places) + self._later_blocks_s(later) - self.allowed_s()

    def allowed_s(self) -> float:
        """Return the time until the run's limit, which is negative once that has passed."""
        return self._end - self._clock() if self._profile.has_time_limit else math.inf

    def remaining_s(self) -> float:
        """Estimate the time until the last block ends, for the progress line."""
        if self._profile.is_rate_sweep:
            return max(0.0, self._left_s, self._search_end - self._clock())
        if self._profile.duration_s:
            return max(self._later_s, self.allowed_s())
        spent_s = self._clock() - self._planned_at + PLAN_WEIGHT_S
        done_s = self._planned_s - self._left_s + PLAN_WEIGHT_S
        return max(0.0, min(self._left_s * spent_s / done_s, self.allowed_s()))

    def end_of_search(self, turns: int) -> float:
        """Return when the first of these turns of staircases must end."""
        now = self._clock()
        return now + (self._search_end - now - self._left_s) / turns

    def can_repeat(self, place: Place) -> bool:
        """Whether there is time to measure a disturbed window again."""
        if self._profile.duration_s:
            return self.allowed_s() + REPEATS_LATE_S - self._later_s > self._warm_s[place.cell]
        kept_s = (1 - REPEATS_SHARE_MAX) * self._profile.spare_s
        return self._end - self._clock() - self._left_s - self._cell_s[place.cell] > kept_s

    def restarted(self, seconds: float) -> None:
        """Note a restart of all processes."""
        self._restart_s = seconds * self._profile.starts_per_generation
        self._seen.clear()

    def measured(self, place: Place, seconds: float) -> None:
        """Note how long a window took."""
        cell = place.cell
        if cell in self._seen:
            # A moving average, so that one slow window changes the estimate only a little.
            self._warm_s[cell] += (seconds - self._warm_s[cell]) / 4
        else:
            self._cold_s[cell] = seconds
        self._seen.add(cell)
        self._left_s -= self._expected_s(place)

    def can_restart(self, blocks: Sequence[Block]) -> bool:
        """Whether the first of the remaining blocks can have new processes."""
        if self._profile.duration_s:
            return True
        warm_s = self._warm_essential_s(chain(*blocks[1:]))
        return self._restart_s + self._essential_s(blocks[0]) + warm_s < self.allowed_s() - MARGIN_S

    def kept(self, places: Block, later: Sequence[Block]) -> Iterator[Place]:
        """Yield those of a block's windows that fit, in whole rounds.

        Each round is decided when it is due, from the times of the windows before it.
        """
        self._later_s = self._later_blocks_s(later)
        reserved_s = self._later_s + self._margin_s
        spare_s = self.allowed_s() - reserved_s - self._essential_s(places)
        further = [place.cell for place in chain(places, *later) if not self._is_essential(place)]
        lead_share, other_share = self._shares(further, spare_s)
        rounds = {(_load(place), place.round) for place in places}
        rounds_by_load = Counter(load for load, _ in rounds)
        left_after_s = self._left_s - sum(map(self._expected_s, places))
        position = 0
        for _, run_of_places in groupby(places, _round):
            in_round = list(run_of_places)
            first = in_round[0]
            share = lead_share if first.cell.workload in self._lead else other_share
            further_rounds = rounds_by_load[_load(first)] - 1
            is_in_share = share == 1 or first.round <= round(share * further_rounds)
            round_s = sum(self._warm_s[place.cell] for place in in_round)
            needed_s = self._essential_s(places[position:]) + round_s + reserved_s
            if self._is_essential(first) or (is_in_share and needed_s < self.allowed_s()):
                yield from in_round
            position += len(in_round)
        self._left_s = left_after_s  # The dropped rounds are no longer to come either.

    def _shares(self, further: Sequence[Cell], spare_s: float) -> tuple[float, float]:
        """Return the shares of these windows that fit: of the leading workloads, and the others."""
        if not further:
            return 1.0, 1.0
        lead_s = sum(self._warm_s[cell] for cell in further if cell.workload in self._lead)
        other_s = sum(self._warm_s[cell] for cell in further) - lead_s
        lead_share = min(1.0, spare_s / (lead_s + other_s / LEAD_WEIGHT))
        if not other_s:
            return lead_share, 1.0
        return lead_share, min(1.0, (spare_s - lead_share * lead_s) / other_s)

    def _later_blocks_s(self, blocks: Sequence[Block]) -> float:
        """Estimate the essential rounds of blocks that have not begun, and their restarts."""
        seconds = 0.0
        for block in blocks:
            if self._profile.restarts_at(block[0].block):
                seconds += self._restart_s + self._essential_s(block)
            else:
                seconds += self._warm_essential_s(block)
        return seconds

    def _essential_s(self, places: Block) -> float:
        """Estimate the essential rounds on new processes, where each cell must connect first."""
        connecting_s = [cold_s - self._warm_s[cell] for cell, cold_s in self._cold_s.items()]
        # A cell that has not run yet is taken to connect like those that have.
        usual_s = max(0.0, fmean(connecting_s)) if connecting_s else 0.0
        cells = dict.fromkeys(place.cell for place in places if place.round == 0)
        cold_s = sum(self._cold_s.get(cell, self._warm_s[cell] + usual_s) for cell in cells)
        warm_s = sum(self._warm_s[cell] for cell in cells)
        return cold_s - warm_s + self._warm_essential_s(places)


def _load(place: Place) -> tuple[str, float | None]:
    return place.cell.workload, place.cell.rate


def _round(place: Place) -> tuple[str, float | None, int]:
    return *_load(place), place.round
