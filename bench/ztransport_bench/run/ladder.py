"""Chooses the offered rates of `--rate auto`, from light load up to each variant's saturation."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from itertools import count

from ztransport_bench.plan.settings import RATE_MAX

__all__ = ["ceiling", "limit", "rates"]

BASE_RATE = 1_000.0
"""Every ladder is part of one geometric series through this rate, so that runs share their rates.
Lower rates need long windows for a p99, so only a slow server gets them.
"""
SPAN_MIN, SPAN_MAX = 4, 128
"""A ladder reaches down to the slowest variant's limit divided by `SPAN_MIN`, and otherwise no
further than the fastest one's divided by `SPAN_MAX`.
"""
HEADROOM = 1.4
"""A variant may carry this many times what it achieved in calibration, since a machine's speed
varies. Without that margin, its ladder could end before any rate has failed.
"""
FINE_SPAN_MAX = 12
"""A ladder that spans at most this factor has time for two steps per doubling."""


def limit(start: float, falls_behind: Callable[[float], float | None]) -> float:
    """Find the most that a variant may carry, by doubling the offered rate from about `start`.

    `falls_behind` offers a rate, and returns what was achieved, or None if that was all of it. A
    closed loop cannot tell the limit, because a server batches more as its backlog grows.
    """
    carried = 0.0
    for rate in _series(start, 1):
        if (achieved := falls_behind(rate)) is not None and HEADROOM * achieved < rate:
            return max(carried, HEADROOM * achieved)
        carried = rate
    return carried


def rates(limits: Collection[float]) -> list[float]:
    """Return ascending rates that end with the first one above all the variants' `limits`."""
    if not (working := list(filter(None, limits))):
        return []
    most = max(working)
    lowest = min(min(working) / SPAN_MIN, max(BASE_RATE, most / SPAN_MAX))
    series = list(_series(lowest, 2 if most / lowest <= FINE_SPAN_MAX else 1))
    return [rate for rate in series if rate <= ceiling(series, most)]


def ceiling(ladder: Collection[float], most: float) -> float:
    """Return the highest rate to offer a variant that carries `most`: the first that is too high.

    Higher ones would only spend the run's time on clearing a backlog.
    """
    return min((rate for rate in ladder if rate > most), default=max(ladder))


def _series(lowest: float, steps_per_doubling: int) -> Iterator[float]:
    for step in count(math.ceil(steps_per_doubling * math.log2(lowest / BASE_RATE))):
        if (rate := BASE_RATE * 2 ** (step / steps_per_doubling)) > RATE_MAX:
            return
        yield rate if rate.is_integer() else float(f"{rate:.2g}")
