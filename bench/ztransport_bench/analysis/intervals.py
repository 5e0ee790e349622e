"""Geometric means and percentiles with 95 % intervals, and what may be said of a ratio.

Windows of one generation of processes share their memory layout and their connections, so they are
not independent, however many there are. The generation is therefore the unit of every interval:
Student's t with a cluster-robust standard error for means, and for percentiles a standard error
from resampling whole generations. No window is dropped for its value.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from ztransport_bench.analysis import histograms
from ztransport_bench.analysis.histograms import Histogram

__all__ = [
    "BLOCKS_MIN",
    "DIFFERENCE",
    "INCONCLUSIVE",
    "NOT_RESOLVED",
    "RESOLVED",
    "TIE",
    "TIE_SHARE",
    "TOO_FEW",
    "Estimate",
    "Percentile",
    "Round",
    "Values",
    "finding",
    "level",
    "noise_floor",
    "percentiles",
    "quotient",
    "ratio",
    "verdict",
]

BLOCKS_MIN = 6
"""With fewer, the spread itself is too uncertain for a verdict."""
TIE_SHARE = 0.05
"""Two variants tie if the whole interval of their difference lies within this."""
DIFFERENCE_MIN = 1.01
RESAMPLES = 400
LOG_WIDTH_MAX = math.log(1e3)
DIFFERENCE, TIE, INCONCLUSIVE = "difference", "tie", "inconclusive"
RESOLVED, NOT_RESOLVED, TOO_FEW = "resolved", "not resolved", "too few blocks"
"""The values of `verdict` in JSON and CSV. `finding` also tells a tie from no conclusion."""
T_975 = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228)
"""The 97.5 % quantile of Student's t, for 1 to 10 degrees of freedom."""

Floats = npt.NDArray[np.float64]


class Round(NamedTuple):
    """Where a window stands. Windows are paired only within a round."""

    generation: int
    block: int
    number: int = 0


Values = Mapping[Round, float]


@dataclass(frozen=True, slots=True)
class Estimate:
    """A figure and its 95 % interval; with a single generation, the range of its values.

    `median` is the figure. In a run's summary it is a geometric mean, which estimates the median of
    values whose noise is multiplicative, or a percentile of all messages.
    """

    median: float
    low: float
    high: float
    blocks: int
    generations: int = 0

    @property
    def has_verdict(self) -> bool:
        """Whether there were enough repetitions to rely on the interval."""
        return self.blocks >= BLOCKS_MIN and self.generations > 1

    @property
    def excludes_one(self) -> bool:
        """Whether the interval of a ratio excludes equality."""
        return not self.low <= 1 <= self.high

    def scaled(self, factor: float) -> Estimate:
        """The same times a constant."""
        low, high = self.low * factor, self.high * factor
        return replace(self, median=self.median * factor, low=low, high=high)

    def raised(self, exponent: float) -> Estimate:
        """The same to a power."""
        low, high = sorted((self.low**exponent, self.high**exponent))
        return replace(self, median=self.median**exponent, low=low, high=high)


def level(values: Values) -> Estimate | None:
    """The geometric mean of values above zero; None where there is none."""
    if not values:
        return None
    logs = {place: math.log(value) for place, value in sorted(values.items())}
    mean, residuals = math.fsum(logs.values()) / len(logs), defaultdict[int, float](float)
    for place, log in logs.items():
        residuals[place.generation] += log - mean
    blocks, count = len({place.block for place in logs}), len(residuals)
    if count == 1:
        return Estimate(math.exp(mean), min(values.values()), max(values.values()), blocks, count)
    error = math.hypot(*residuals.values()) / len(logs) * math.sqrt(count / (count - 1))
    return _around(math.exp(mean), error, blocks, count)


def ratio(over: Values, base: Values) -> Estimate | None:
    """The geometric mean of over/base in the rounds that have both; None where none has."""
    return level({place: over[place] / base[place] for place in over.keys() & base.keys()})


def quotient(over: Estimate, base: Estimate) -> Estimate:
    """The ratio of two estimates from separate runs (Welch's interval)."""
    value, blocks = over.median / base.median, min(over.blocks, base.blocks)
    count = min(over.generations, base.generations)
    if count < 2:
        return Estimate(value, over.low / base.high, over.high / base.low, blocks, count)
    variances = [(_error(one) ** 2, one.generations - 1) for one in (over, base)]
    total = sum(variance for variance, _ in variances)
    freedom = total**2 / (sum(variance**2 / own for variance, own in variances) or math.inf)
    return _around(value, math.sqrt(total), blocks, max(count, 1 + math.floor(freedom)))


@dataclass(frozen=True, slots=True)
class Percentile:
    """A percentile of all messages in µs, and its logarithm in each resample of the generations."""

    value: float
    logs: Floats
    blocks: int
    generations: int

    def over(self, base: Percentile) -> Percentile:
        """The ratio to that of another variant, whose generations were resampled alike."""
        counts = min(self.blocks, base.blocks), min(self.generations, base.generations)
        return Percentile(self.value / base.value, self.logs - base.logs, *counts)

    def estimate(self) -> Estimate:
        """The value with its interval."""
        count, known = self.generations, self.logs[np.isfinite(self.logs)]
        if count < 2 or not known.size:
            return Estimate(self.value, self.value, self.value, self.blocks, 1)
        error = float(known.std()) * math.sqrt(count / (count - 1))
        return _around(self.value, error, self.blocks, count)


def percentiles(
    by_generation: Sequence[Histogram | None], shares: Sequence[float], blocks: int, seed: int
) -> dict[float, Percentile]:
    """The percentiles that have enough samples. The same seed and length resample alike."""
    whole, count = histograms.merged(by_generation), len(by_generation)
    values = {share: us for share in shares if (us := histograms.percentile_us(whole, share))}
    if not values:
        return {}
    weights = np.random.default_rng([seed, count]).multinomial(
        count, [1 / count] * count, RESAMPLES
    )
    resampled = histograms.resampled(by_generation, weights, list(values))
    measured = sum(one is not None for one in by_generation)
    return {
        share: Percentile(us, np.log(ns), blocks, measured)
        for (share, us), ns in zip(values.items(), resampled, strict=True)
    }


def noise_floor(control: Estimate | None) -> float | None:
    """The far end of a control's interval, as a ratio of at least 1."""
    if control is None or not control.has_verdict:
        return None
    return max(control.high, 1 / control.low, 1.0)


def finding(estimate: Estimate, control: Estimate | None = None) -> str:
    """Whether a ratio is a difference, a tie or inconclusive.

    A difference must exclude 1 from its interval, and exceed both 1 % and what the control shows.
    """
    if not estimate.has_verdict:
        return INCONCLUSIVE
    least = max(DIFFERENCE_MIN, _size(control) if control else 1)
    if estimate.excludes_one and _size(estimate) > least:
        return DIFFERENCE
    is_near = estimate.low >= 1 - TIE_SHARE and estimate.high <= 1 + TIE_SHARE
    return TIE if is_near else INCONCLUSIVE


def verdict(estimate: Estimate, control: Estimate | None = None) -> str:
    """Whether a ratio is a difference, in the words of JSON and CSV."""
    if not estimate.has_verdict:
        return TOO_FEW
    return RESOLVED if finding(estimate, control) == DIFFERENCE else NOT_RESOLVED


def _size(one: Estimate) -> float:
    return max(one.median, 1 / one.median)


def _t(freedom: int) -> float:
    """Beyond the table, the first terms of the Cornish-Fisher expansion are within 0.02 %."""
    if freedom <= len(T_975):
        return T_975[freedom - 1]
    return 1.96 + 2.3723 / freedom + 2.8225 / freedom**2 + 2.556 / freedom**3


def _around(value: float, error: float, blocks: int, generations: int) -> Estimate:
    """An interval from the standard error of the logarithm."""
    width = math.exp(min(LOG_WIDTH_MAX, _t(generations - 1) * error))
    return Estimate(value, value / width, value * width, blocks, generations)


def _error(one: Estimate) -> float:
    return math.log(one.high / one.median) / _t(one.generations - 1)
