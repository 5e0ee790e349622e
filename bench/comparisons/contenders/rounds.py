"""Runs a comparison in rounds (repetitions), each with one sample per cell (configuration).

A sample is the sum of short measurement windows, which alternate with those of the cells that it is
compared with. So changes in the machine's speed affect all of them alike.
"""

from __future__ import annotations

import random
import statistics
from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from typing import Any, Generic, TypeVar

from comparisons import bootstrap
from comparisons.contenders.protocol import Sample

Key = TypeVar("Key", bound=Hashable)
Figure = Callable[[Sample], float | None]
Measure = Callable[[Key, float], Sample]
"""A function that measures one configuration for the given number of seconds."""

SEED = 0
"""The bootstrap's seed. It is fixed, so that stored results always give the same intervals."""


@dataclass(frozen=True, slots=True)
class Scene(Generic[Key]):
    """Configurations that are compared, and so are measured in turns of `window_s` seconds each.

    With `window_s` None, each is measured in one piece and without a warm-up.
    """

    cells: Sequence[Key]
    window_s: float | None


def run_scenes(
    scenes: Sequence[Scene[Key]],
    opened: Callable[[Sequence[Key], int], AbstractContextManager[Measure[Key]]],
    *,
    rounds: int,
    seconds: float,
    seed: int,
    tell: Callable[[str], None],
) -> dict[Key, list[Sample]]:
    """Measure every configuration for about `seconds` in each of `rounds` repetitions.

    Returns one sample per configuration and repetition. ``opened(cells, round)`` keeps the
    connections of one `Scene` open while its configurations take turns.
    """
    samples: dict[Key, list[Sample]] = {cell: [] for scene in scenes for cell in scene.cells}
    order = random.Random(seed)
    for number in range(1, rounds + 1):
        for index, scene in enumerate(order.sample(scenes, len(scenes)), start=1):
            tell(f"round {number}/{rounds}, {index}/{len(scenes)}: {scene.cells[0]}")
            with opened(scene.cells, number) as measure:
                windows = _alternate(scene, seconds, measure, order)
            for cell, cell_windows in windows.items():
                samples[cell].append(total(cell_windows))
    return samples


def _alternate(
    scene: Scene[Key], seconds: float, measure: Measure[Key], order: random.Random
) -> dict[Key, list[Sample]]:
    if scene.window_s is None:
        return {cell: [measure(cell, seconds)] for cell in scene.cells}
    count = max(1, round(seconds / scene.window_s))
    windows: dict[Key, list[Sample]] = {cell: [] for cell in scene.cells}
    for _ in range(count + 1):
        for cell in order.sample(scene.cells, len(scene.cells)):
            windows[cell].append(measure(cell, seconds / count))
    # Discard each configuration's first measurement, which only warms up its connection.
    return {cell: cell_windows[1:] for cell, cell_windows in windows.items()}


def has_p99(samples: Sequence[Sample]) -> bool:
    """Whether every sample has enough calls for a p99. Using only those that do would bias it."""
    return all(sample.p99_us is not None for sample in samples)


def total(windows: Sequence[Sample]) -> Sample:
    """Combine measurements into one: sum counts and times, and take the median of percentiles."""

    def known(name: str) -> list[float]:
        return [value for window in windows if (value := getattr(window, name)) is not None]

    def combined(combine: Callable[[list[float]], float], name: str) -> float | None:
        return combine(values) if (values := known(name)) else None

    return Sample(
        count=sum(window.count for window in windows),
        payload_bytes=sum(window.payload_bytes for window in windows),
        seconds=sum(window.seconds for window in windows),
        client_cpu_s=combined(sum, "client_cpu_s"),
        server_cpu_s=combined(sum, "server_cpu_s"),
        p50_us=combined(statistics.median, "p50_us"),
        p99_us=combined(statistics.median, "p99_us") if has_p99(windows) else None,
        negotiated=windows[-1].negotiated,
        extra=windows[-1].extra,
    )


def stored(samples: dict[Any, list[Sample]]) -> list[dict[str, object]]:
    """Convert the samples of each configuration to the list that a JSON result file stores."""
    return [
        {**asdict(cell), "samples": [asdict(sample) for sample in cell_samples]}
        for cell, cell_samples in samples.items()
    ]


def loaded(cells: Any, kind: Callable[..., Key]) -> dict[Key, list[Sample]]:
    """Rebuild each configuration's samples from a JSON result file; `kind` is the keys' class."""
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
    """Messages per second of CPU time, of client and server together."""
    seconds = (sample.client_cpu_s or 0) + (sample.server_cpu_s or 0)
    return sample.count / seconds if seconds else None


def per_server_second(sample: Sample) -> float | None:
    """Messages per second of the server's CPU time."""
    return sample.count / sample.server_cpu_s if sample.server_cpu_s else None


def per_client_second(sample: Sample) -> float | None:
    """Messages per second of the client's CPU time."""
    return sample.count / sample.client_cpu_s if sample.client_cpu_s else None


def server_micros(sample: Sample) -> float | None:
    """The server's CPU time for a message, in µs."""
    return 1e6 * sample.server_cpu_s / sample.count if sample.server_cpu_s else None


def server_percent(sample: Sample) -> float | None:
    """The server's CPU time in percent of one core."""
    return 100 * sample.server_cpu_s / sample.seconds if sample.server_cpu_s else None


def level(samples: Sequence[Sample], figure: Figure) -> bootstrap.Estimate | None:
    """Estimate the median of `figure` over the samples, one of which comes from each repetition."""
    return bootstrap.level(_by_round(samples, figure), SEED)


def ratio(
    over: Sequence[Sample], base: Sequence[Sample], figure: Figure
) -> bootstrap.Estimate | None:
    """Estimate the median of the ratios over/base of `figure`, pairing samples by repetition."""
    return bootstrap.ratio(_by_round(over, figure), _by_round(base, figure), SEED)


def difference(
    over: Sequence[Sample], base: Sequence[Sample], figure: Figure
) -> bootstrap.Estimate | None:
    """Estimate the median of the differences over - base, pairing samples by repetition."""
    more, less = _by_round(over, figure), _by_round(base, figure)
    paired = more.keys() & less.keys()
    return bootstrap.level({number: more[number] - less[number] for number in paired}, SEED)


def _by_round(samples: Sequence[Sample], figure: Figure) -> dict[int, float]:
    return {number: value for number, value in enumerate(map(figure, samples)) if value}
