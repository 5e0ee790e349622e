"""Geometric means and percentiles with 95 % confidence intervals, and tests of ratios.

A generation is one start of all processes. Its measurements share memory layout and connections, so
they are not independent, however many there are. The generation is therefore the sampling unit:
means use Student's t with a cluster-robust standard error, and percentiles the quantiles from
resampling whole generations. No outlier is dropped.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import NormalDist
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from ztransport_bench.record import histograms
from ztransport_bench.record.histograms import Histogram
from ztransport_bench.stats import terms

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
    "widening",
]

BLOCKS_MIN = 6
"""The fewest blocks (repetitions of the experiment) that allow a verdict on significance. With
fewer, the variance estimate is too uncertain.
"""
TIE_SHARE = 0.05
"""The equivalence margin: two variants tie if their ratio's whole interval is this close to 1."""
DIFFERENCE_MIN = 1.01
"""A ratio must be farther from 1 than this factor to count as a difference."""
_DECISIVE_SPAN = 1.2
"""An interval whose ends are within this factor bounds a cost, even without a verdict."""
RESAMPLES = 400
LOG_WIDTH_MAX = math.log(1e3)

# The results of `finding`.
DIFFERENCE = "difference"
TIE = "tie"
INCONCLUSIVE = "inconclusive"

# The results of `verdict`, for JSON and CSV. "Not resolved" is either a tie or inconclusive.
RESOLVED = "resolved"
NOT_RESOLVED = "not resolved"
TOO_FEW = "too few blocks"

_TAIL = 0.025
"""The probability beyond each end of a 95 % interval."""
_T_975 = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201)
"""The 97.5 % quantile of Student's t, for 1 to 11 degrees of freedom."""

Floats = npt.NDArray[np.float64]


class Round(NamedTuple):
    """Identifies a round: one measurement of each variant, taken back to back.

    Ratios between variants only pair measurements of the same round.
    """

    generation: int
    block: int
    number: int = 0


Values = Mapping[Round, float]


@dataclass(frozen=True, slots=True)
class Estimate:
    """A point estimate and its 95 % confidence interval.

    `median` is the point estimate. In a run's summary it is a percentile of all messages, or a
    geometric mean, which estimates the median of values with multiplicative noise. The CPU time of
    a user's handler or bodies is the mean over all messages. If the processes were started only
    once (one generation), `low` and `high` are just the range of the values.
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
        """Whether the confidence interval of this ratio excludes 1, the value for no difference."""
        return not self.low <= 1 <= self.high

    def scaled(self, factor: float) -> Estimate:
        """Multiply the estimate and its bounds by a positive constant."""
        low = self.low * factor
        high = self.high * factor
        return replace(self, median=self.median * factor, low=low, high=high)

    def raised(self, exponent: float) -> Estimate:
        """Raise the estimate and its bounds to a power."""
        low, high = sorted((self.low**exponent, self.high**exponent))
        return replace(self, median=self.median**exponent, low=low, high=high)


def level(values: Values) -> Estimate | None:
    """Estimate the geometric mean of positive values, with its interval; None if empty."""
    if not values:
        return None
    logs = {key: math.log(value) for key, value in sorted(values.items())}
    mean_log = math.fsum(logs.values()) / len(logs)
    residuals = defaultdict[int, float](float)
    for key, log in logs.items():
        residuals[key.generation] += log - mean_log
    mean = math.exp(mean_log)
    blocks = len({key.block for key in logs})
    generations = len(residuals)
    if generations == 1:
        return Estimate(mean, min(values.values()), max(values.values()), blocks, generations)
    error = math.hypot(*residuals.values()) / len(logs) * _small_sample_factor(generations)
    return _with_interval(mean, error, blocks, generations)


def ratio(over: Values, base: Values) -> Estimate | None:
    """Estimate the geometric mean of the paired ratios over/base; None if they share no key."""
    return level({key: over[key] / base[key] for key in over.keys() & base.keys()})


def pooled(
    values: Values,
    counts: Values,
    base_values: Values | None = None,
    base_counts: Values | None = None,
) -> Estimate | None:
    """Estimate the mean over all messages, from each round's mean and number of messages.

    With a base's values and counts, estimate the ratio to its mean over the same rounds.
    Unlike a geometric mean, this includes the rare messages that cost far more than the others.
    """
    # The result is the product of each side's mean raised to its exponent.
    sides = [(values, counts, 1)]
    shared_rounds = set(values)
    if base_values is not None and base_counts is not None:
        sides.append((base_values, base_counts, -1))
        shared_rounds &= base_values.keys()
    if not shared_rounds:
        return None
    rounds = sorted(shared_rounds)

    value = 1.0
    residuals = defaultdict[int, float](float)
    for means, weights, exponent in sides:
        total = math.fsum(means[key] * weights[key] for key in rounds)
        mean = total / math.fsum(weights[key] for key in rounds)
        value *= mean**exponent
        for key in rounds:
            residuals[key.generation] += exponent * (means[key] - mean) * weights[key] / total

    blocks = len({key.block for key in rounds})
    generations = len(residuals)
    if generations == 1:
        observed = [value]
        for key in rounds:
            factors = [means[key] ** exponent for means, _, exponent in sides]
            observed.append(math.prod(factors))
        return Estimate(value, min(observed), max(observed), blocks, generations)
    error = math.hypot(*residuals.values()) * _small_sample_factor(generations)
    return _with_interval(value, error, blocks, generations)


def difference(ratio: Estimate, base: Estimate) -> Estimate:
    """Turn a paired ratio to `base` into a difference from it."""
    added = base.median * (ratio.median - 1)
    # The machine's speed scales the difference, so the base's error adds to the ratio's.
    drift = (base.high - base.low) / 2 * abs(ratio.median - 1)
    below = math.hypot(base.median * (ratio.low - ratio.median), drift)
    above = math.hypot(base.median * (ratio.high - ratio.median), drift)
    return replace(ratio, median=added, low=added - below, high=added + above)


def quotient(over: Estimate, base: Estimate) -> Estimate:
    """The ratio of two estimates from separate runs (Welch's interval)."""
    value = over.median / base.median
    blocks = min(over.blocks, base.blocks)
    generations = min(over.generations, base.generations)
    if generations < 2:
        return Estimate(value, over.low / base.high, over.high / base.low, blocks, generations)
    over_variance = _standard_error(over) ** 2
    base_variance = _standard_error(base) ** 2
    variance = over_variance + base_variance
    # The Welch-Satterthwaite equation gives the degrees of freedom.
    divisor = over_variance**2 / (over.generations - 1) + base_variance**2 / (base.generations - 1)
    freedom = variance**2 / divisor if divisor else 0.0
    effective_generations = max(generations, 1 + math.floor(freedom))
    return _with_interval(value, math.sqrt(variance), blocks, effective_generations)


@dataclass(frozen=True, slots=True)
class Percentile:
    """A latency percentile in µs, and its logarithm in each bootstrap resample."""

    value: float
    logs: Floats
    blocks: int
    generations: int

    def over(self, base: Percentile) -> Percentile:
        """Divide by another variant's percentile, which must use the same resamples."""
        return Percentile(
            value=self.value / base.value,
            logs=self.logs - base.logs,
            blocks=min(self.blocks, base.blocks),
            generations=min(self.generations, base.generations),
        )

    def estimate(self) -> Estimate:
        """Return the value with a 95 % interval from the resamples' quantiles."""
        generations = self.generations
        finite_logs = self.logs[np.isfinite(self.logs)]
        if generations < 2 or not finite_logs.size:
            return Estimate(self.value, self.value, self.value, self.blocks, 1)
        # Few generations understate the spread, so the quantiles are widened as by Student's t.
        tail = NormalDist().cdf(-_student_t(generations - 1) * _small_sample_factor(generations))
        low, high = map(float, np.exp(np.quantile(finite_logs, [tail, 1 - tail])))
        return Estimate(
            self.value, min(low, self.value), max(high, self.value), self.blocks, generations
        )


def percentiles(
    by_generation: Sequence[Histogram | None], shares: Sequence[float], blocks: int, seed: int
) -> dict[float, Percentile]:
    """Bootstrap those quantiles in `shares` that have enough samples.

    `by_generation` has one histogram for each start of the processes. The resamples depend only on
    the seed and the number of histograms, so the results of two variants can be paired.
    """
    whole = histograms.merged(by_generation)
    values_us = {}
    for share in shares:
        if value_us := histograms.percentile_us(whole, share):
            values_us[share] = value_us
    if not values_us:
        return {}
    # A resample draws generations with replacement. Its weights say how often each was drawn.
    count = len(by_generation)
    generator = np.random.default_rng([seed, count])
    weights = generator.multinomial(count, [1 / count] * count, RESAMPLES)
    resampled = histograms.resampled(by_generation, weights, list(values_us))
    generations = sum(histogram is not None for histogram in by_generation)
    return {
        share: Percentile(values_us[share], np.log(resampled_ns / 1e3), blocks, generations)
        for share, resampled_ns in zip(values_us, resampled, strict=True)
    }


def noise_floor(control: Estimate | None) -> float | None:
    """Return the largest ratio that noise alone could explain (at least 1), or None if unknown.

    `control` is the ratio between two identical configurations (an A/A control). The result is the
    bound of its interval that is farther from 1, inverted if it is below 1.
    """
    if control is None or not control.has_verdict:
        return None
    return max(control.high, 1 / control.low, 1.0)


def finding(estimate: Estimate, control: Estimate | None = None) -> str:
    """Classify a ratio as a difference, a tie or inconclusive.

    A difference has an interval that excludes 1, and exceeds both 1 % and the effect in `control`,
    the ratio between two identical configurations.
    """
    if not estimate.has_verdict:
        return INCONCLUSIVE
    threshold = max(DIFFERENCE_MIN, _effect_size(control) if control else 1)
    if estimate.excludes_one and _effect_size(estimate) > threshold:
        return DIFFERENCE
    is_near = estimate.low >= 1 - TIE_SHARE and estimate.high <= 1 + TIE_SHARE
    return TIE if is_near else INCONCLUSIVE


def is_noise(estimate: Estimate, finding: str) -> bool:
    """Whether a ratio with this finding is too uncertain to be shown as a single number.

    With too few blocks for a finding, an interval that excludes 1 counts as a difference.
    """
    is_undecided = finding == INCONCLUSIVE if estimate.has_verdict else not estimate.excludes_one
    is_wide = estimate.high > _DECISIVE_SPAN * estimate.low
    return is_undecided and estimate.generations > 1 and is_wide


def cost(finding: str, cost_ratio: float) -> str:
    """Give a difference its direction: cheaper or dearer."""
    if finding != DIFFERENCE:
        return finding
    return terms.DEARER if cost_ratio > 1 else terms.CHEAPER


def verdict(estimate: Estimate, control: Estimate | None = None) -> str:
    """Classify a ratio for JSON and CSV output: "resolved" means a significant difference."""
    if not estimate.has_verdict:
        return TOO_FEW
    return RESOLVED if finding(estimate, control) == DIFFERENCE else NOT_RESOLVED


def _effect_size(ratio: Estimate) -> float:
    """Return the factor by which a ratio differs from 1, in either direction."""
    return max(ratio.median, 1 / ratio.median)


def _small_sample_factor(generations: int) -> float:
    """Return Bessel's correction for a standard error from this many generations."""
    return math.sqrt(generations / (generations - 1))


def _student_t(freedom: int, tail: float = _TAIL) -> float:
    """Return the value that Student's t exceeds with the probability `tail`.

    Outside the table `_T_975`, a Cornish-Fisher expansion turns the normal quantile into that of t.
    The expansion is too low for a small tail with one or two degrees of freedom.
    """
    if tail == _TAIL and freedom <= len(_T_975):
        return _T_975[freedom - 1]
    z = NormalDist().inv_cdf(1 - tail)
    return z + (z**3 + z) / 4 / freedom + (5 * z**5 + 16 * z**3 + 3 * z) / 96 / freedom**2


def widening(ratio: Estimate, among: int) -> float:
    """Return the factor that widens an interval for being one `among` many (Bonferroni)."""
    freedom = max(1, ratio.generations - 1)
    return max(1.0, _student_t(freedom, _TAIL / among) / _student_t(freedom))


def _with_interval(value: float, error: float, blocks: int, generations: int) -> Estimate:
    """Build a 95 % interval around `value` from the standard error of its logarithm."""
    width = math.exp(min(LOG_WIDTH_MAX, _student_t(generations - 1) * error))
    return Estimate(value, value / width, value * width, blocks, generations)


def _standard_error(estimate: Estimate) -> float:
    """Recover the standard error of an estimate's logarithm from its interval."""
    return math.log(estimate.high / estimate.low) / 2 / _student_t(estimate.generations - 1)
