"""Medians with bootstrap confidence intervals, for measurements with independent repetitions.

The comparisons with other systems use these; the correlated measurements of `bench run` need the
module `intervals`. Ratios are paired within a repetition (a round), and whole rounds are resampled
(Efron and Tibshirani, An Introduction to the Bootstrap, chapter 13: percentile intervals). No
outlier is dropped.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from ztransport_bench.stats.intervals import BLOCKS_MIN, Estimate, Floats

__all__ = [
    "BLOCKS_MIN",
    "RESAMPLES",
    "Estimate",
    "level",
    "ratio",
]

RESAMPLES = 10_000
LOW_PERCENT = 2.5
HIGH_PERCENT = 97.5


def ratio(over: Mapping[int, float], base: Mapping[int, float], seed: int) -> Estimate | None:
    """Estimate the median of the paired ratios over/base; None if they share no key.

    The mappings hold positive values by block (repetition) number. The resamples depend only on the
    seed and the number of blocks, so an interval does not depend on which others are computed.
    """
    blocks = sorted(over.keys() & base.keys())
    if not blocks:
        return None
    logs = np.array([math.log(over[block] / base[block]) for block in blocks])
    return _exponentiate(_estimate_median(logs, seed))


def level(values: Mapping[int, float], seed: int) -> Estimate | None:
    """Estimate the median of one value per repetition, with its interval; None if empty."""
    if not values:
        return None
    return _estimate_median(np.array([values[block] for block in sorted(values)]), seed)


def _estimate_median(values: Floats, seed: int) -> Estimate:
    if len(values) < BLOCKS_MIN:
        low = float(values.min())
        high = float(values.max())
    else:
        medians = np.median(values[_resample_indices(seed, len(values))], axis=1)
        low, high = map(float, np.percentile(medians, [LOW_PERCENT, HIGH_PERCENT]))
    # Each repetition of a comparison starts new processes, so it is a generation.
    return Estimate(float(np.median(values)), low, high, len(values), generations=len(values))


@functools.lru_cache(maxsize=8)
def _resample_indices(seed: int, count: int) -> npt.NDArray[np.int64]:
    """Draw `count` indices with replacement, in one row for each resample."""
    return np.random.default_rng([seed, count]).integers(0, count, size=(RESAMPLES, count))


def _exponentiate(logs: Estimate) -> Estimate:
    median, low, high = map(math.exp, (logs.median, logs.low, logs.high))
    return Estimate(median, low, high, logs.blocks, logs.generations)
