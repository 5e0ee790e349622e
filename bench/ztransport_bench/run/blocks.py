"""The seeded random order of a run's windows, in blocks that consist of rounds.

A round has one window of each variant, in random order. The machine's speed drifts, so only the
windows of one round are compared with each other.
"""

from __future__ import annotations

import random
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from ztransport_bench.plan.variants import REFERENCE

__all__ = ["CLOSED", "OPEN", "Cell", "Place", "Series", "plan", "schedule_seed"]

Load = Literal["open", "closed"]
OPEN: Load = "open"
CLOSED: Load = "closed"
SEED_BITS = 52  # exact in every JSON reader, even with a generator's index added
REFERENCE_EVERY = 2
"""Every nth closed-loop round also has a window of the reference echo."""


@dataclass(frozen=True, slots=True)
class Cell:
    """The variant, workload and load that one window measures."""

    variant: str
    workload: str
    load: Load
    rate: float | None = None


@dataclass(frozen=True, slots=True)
class Series:
    """The rounds of a workload in each block: at one open-loop rate, or in closed loop if None."""

    workload: str
    rate: float | None
    rounds: int = 1
    variants: Container[str] | None = None
    """The variants to include, counting the reference as one; None for all."""
    blocks: Container[int] | None = None
    """The numbers of the blocks that include this series; None for all."""


@dataclass(frozen=True, slots=True)
class Place:
    """A window's slot in the schedule: `order` counts within its block, `round` in its series."""

    block: int
    order: int
    cell: Cell
    round: int = 0

    def is_in_round_of(self, other: Place) -> bool:
        """Whether two slots of the same block belong to the same round."""
        own, theirs = ((one.cell.workload, one.cell.rate, one.round) for one in (self, other))
        return own == theirs


def plan(
    variants: Sequence[str], series: Sequence[Series], blocks: int, seed: int
) -> Iterator[Place]:
    """Yield all slots in running order. A block's order depends only on the seed and its number."""
    for block in range(blocks):
        rng = random.Random(f"{seed}/{block}")
        own = (one for one in series if one.blocks is None or block in one.blocks)
        cells = (found for one in own for found in _rounds(variants, one, rng))
        for order, (number, cell) in enumerate(cells):
            yield Place(block, order, cell, number)


def _rounds(
    variants: Sequence[str], series: Series, rng: random.Random
) -> Iterator[tuple[int, Cell]]:
    load = CLOSED if series.rate is None else OPEN
    for number in range(series.rounds):
        has_reference = load == CLOSED and number % REFERENCE_EVERY == 0
        names = [*variants, *[REFERENCE.name] * has_reference]
        names = [one for one in names if series.variants is None or one in series.variants]
        for name in rng.sample(names, len(names)):
            yield number, Cell(name, series.workload, load, series.rate)


def schedule_seed(place: Place, seed: int) -> int:
    """Return the seed of a window's Poisson arrivals, shared by the variants of one block."""
    drawn = random.Random(f"{seed}/{place.block}/{place.cell.workload}/{place.cell.rate}")
    return drawn.getrandbits(SEED_BITS)
