"""Every round measures every cell once, in a random order. A round is a block of the statistics."""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Sequence
from dataclasses import asdict
from typing import Any, TypeVar

from ztransport_bench.analysis import bootstrap
from ztransport_bench.comparisons.contenders.protocol import Sample

Key = TypeVar("Key", bound=Hashable)
Figure = Callable[[Sample], float | None]

SEED = 0
"""Of the resampling, so that a record always gives the same intervals."""


def run(
    cells: Sequence[Key],
    rounds: int,
    seed: int,
    measure: Callable[[Key], Sample],
    tell: Callable[[str], None],
) -> dict[Key, list[Sample]]:
    """The samples of each cell, in the order of the rounds."""
    samples: dict[Key, list[Sample]] = {cell: [] for cell in cells}
    order = random.Random(seed)
    for number in range(1, rounds + 1):
        for index, cell in enumerate(order.sample(cells, len(cells)), start=1):
            tell(f"round {number}/{rounds}, {index}/{len(cells)}: {cell}")
            samples[cell].append(measure(cell))
    return samples


def stored(samples: dict[Any, list[Sample]]) -> list[dict[str, object]]:
    """The cells as a record holds them."""
    return [
        {**asdict(cell), "samples": [asdict(sample) for sample in found]}
        for cell, found in samples.items()
    ]


def loaded(cells: Any, kind: Callable[..., Key]) -> dict[Key, list[Sample]]:
    """The reverse of `stored`."""
    return {
        kind(**{name: value for name, value in cell.items() if name != "samples"}): [
            Sample(**sample) for sample in cell["samples"]
        ]
        for cell in cells
    }


def rate(sample: Sample) -> float:
    """Messages per second."""
    return sample.count / sample.seconds


def per_cpu_second(sample: Sample) -> float | None:
    """Messages per second of CPU time, on both sides together."""
    seconds = (sample.client_cpu_s or 0) + (sample.server_cpu_s or 0)
    return sample.count / seconds if seconds else None


def per_server_second(sample: Sample) -> float | None:
    """Messages per second of the server's CPU time."""
    return sample.count / sample.server_cpu_s if sample.server_cpu_s else None


def level(samples: Sequence[Sample], figure: Figure) -> bootstrap.Estimate | None:
    """The median of a figure over the rounds."""
    return bootstrap.level(_by_round(samples, figure), SEED)


def ratio(
    over: Sequence[Sample], base: Sequence[Sample], figure: Figure
) -> bootstrap.Estimate | None:
    """The median of a figure's ratios within each round."""
    return bootstrap.ratio(_by_round(over, figure), _by_round(base, figure), SEED)


def _by_round(samples: Sequence[Sample], figure: Figure) -> dict[int, float]:
    return {number: value for number, value in enumerate(map(figure, samples)) if value}
