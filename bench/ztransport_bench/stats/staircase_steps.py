"""Judges the windows of the search for capacity, and estimates each variant's from them.

Every variant takes the same test: a short window passes if the variant keeps up, and at most 1 % of
its requests are late, lost or shed. `run/capacity_search.py` moves each variant's rate so that
`PASSING` of its windows pass, so the mean of its rates estimates that point. No window is left out.

Those rates wander, because any stall lowers them. A window's p99 shows how far from the limit it
was, so each rate is first corrected by it, as far as the run's p99s follow its rates.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import mul
from statistics import correlation, fmean

from ztransport_bench.record import Record, Run, histograms, validity
from ztransport_bench.record.scenario import scenario_of
from ztransport_bench.record.window import Window
from ztransport_bench.stats import intervals, metrics, missed_messages, terms
from ztransport_bench.stats.intervals import Estimate, Round

PASSING = 0.75
WIDENING = 1.25
"""A block starts at the rate where the last one ended, so blocks are not quite independent. In
simulations, an interval covers 95 % of the runs only if it is widened by this factor.
"""
EXCESS_MIN = -0.7
EXCESS_MAX = 1.2
"""Bounds for log(p99 / budget). A p99 that is further off says little about the limit."""
FIT_ERROR = 0.04
"""The variants' latency curves differ in shape, which can bias a fitted share by this much."""


@dataclass(frozen=True, slots=True)
class Step:
    """One window of the search, and the cause of its failure, if any."""

    workload: str
    variant: str
    round: Round
    rate: float
    failure: str | None
    p99_us: float | None
    correction: float = 1.0
    """The factor that corrects `rate` by how far the p99 was from the budget."""


def budget_of(manifest: Record) -> float | None:
    """Return the budget that the search followed. A report may later be given another."""
    return scenario_of(manifest).staircase_budget_s


def judge_step(window: Window, manifest: Record) -> Step:
    """Judge one window of the search."""
    latencies = window.histogram("response")
    return Step(
        workload=window.workload,
        variant=window.variant,
        round=metrics.round_of(window),
        rate=window.rate,
        failure=_find_failure(window, latencies, manifest),
        p99_us=latencies.value_at(0.99) / 1e3 if latencies else None,
    )


def _find_failure(
    window: Window, latencies: histograms.Histogram | None, manifest: Record
) -> str | None:
    """Return the cause for which a window fails; None if it passes."""
    # Failed, shed and late requests share one allowance, and use it up in that order.
    outcomes = metrics.outcomes([window])
    allowance = math.floor(missed_messages.LATE_SHARE * outcomes["offered"])
    allowance -= outcomes["failed"]
    if latencies is None or allowance < 0:
        return terms.FAILED
    allowance -= missed_messages.count_shed(window)
    if allowance < 0:
        return terms.SHEDS

    # The half request keeps a rounding error from selecting the reply next to the intended one.
    punctual_share = max(0, 1 - (allowance + 0.5) / latencies.count)
    budget_s = budget_of(manifest) or math.inf
    is_late = latencies.value_at(punctual_share) > 1e9 * budget_s
    is_behind = metrics.is_overloaded([window], manifest)
    if not (is_late or is_behind):
        return None

    client_busy_share = window.client_busy_share or 0
    server_busy_share = window.server_busy_share or 0
    if server_busy_share < validity.SATURATED_SHARE <= client_busy_share:
        return terms.GENERATOR_BEHIND
    return terms.OVERLOADED if is_behind else terms.P99


def steps_of(run: Run) -> list[Step]:
    """Judge a run's search. A record that does not ask for the fit keeps its capacities."""
    steps = [judge_step(window, run.manifest) for window in run.rows if window.staircase]
    budget_s = budget_of(run.manifest)
    if not (budget_s and run.scenario.staircase_fit):
        return steps
    corrected = []
    for workload in dict.fromkeys(step.workload for step in steps):
        corrected += _correct_rates([step for step in steps if step.workload == workload], budget_s)
    return corrected


def _correct_rates(steps: Sequence[Step], budget_s: float) -> list[Step]:
    """Correct each rate by its p99, with the slope that the variants share within their rounds."""
    settled_variants = set()
    for variant in {step.variant for step in steps}:
        if _has_settled([step for step in steps if step.variant == variant]):
            settled_variants.add(variant)
    settled = [step for step in steps if step.variant in settled_variants]
    if not settled:
        return list(steps)

    # Fit a line to log(p99) over log(rate), by least squares.
    excesses = [_excess(step, budget_s) for step in settled]
    rate_deviations = _subtract_means(settled, [math.log(step.rate) for step in settled])
    p99_deviations = _subtract_means(settled, excesses)
    covariance = fmean(map(mul, rate_deviations, p99_deviations))
    if covariance < 1e-9:  # The p99 does not rise with the rate.
        return list(steps)
    slope = covariance / fmean(map(mul, rate_deviations, rate_deviations))

    # Where pauses decide the p99, the whole slope would only add their noise to the rates.
    weight = min(1 / slope, 2 * correlation(rate_deviations, p99_deviations) ** 2)
    mean_excess = fmean(excesses)
    return [
        replace(step, correction=math.exp(weight * (mean_excess - _excess(step, budget_s))))
        for step in steps
    ]


def _subtract_means(steps: Sequence[Step], values: list[float]) -> list[float]:
    """Subtract each round's mean, which is the machine's speed, and then each variant's."""
    values = _subtract_group_means([step.round for step in steps], values)
    return _subtract_group_means([step.variant for step in steps], values)


def _subtract_group_means(keys: Sequence[object], values: list[float]) -> list[float]:
    groups = defaultdict[object, list[float]](list)
    for key, value in zip(keys, values, strict=True):
        groups[key].append(value)
    return [value - fmean(groups[key]) for key, value in zip(keys, values, strict=True)]


def _excess(step: Step, budget_s: float) -> float:
    """Return log(p99 / budget). A window that failed within the budget counts as far beyond it."""
    if not step.p99_us or (step.failure and step.p99_us <= 1e6 * budget_s):
        return EXCESS_MAX
    return max(EXCESS_MIN, min(EXCESS_MAX, math.log(step.p99_us / 1e6 / budget_s)))


def _has_settled(steps: Sequence[Step]) -> bool:
    """Whether about half of a variant's windows passed. If not, its rates never stopped falling."""
    passed = sum(step.failure is None for step in steps)
    return passed > 0 and 2 * (passed + 1) >= len(steps)


def _rates_by_round(steps: Sequence[Step]) -> dict[Round, float]:
    """Return a variant's corrected rates; none if they have not settled, and so show no limit."""
    if not _has_settled(steps):
        return {}
    return {step.round: step.rate * step.correction for step in steps}


def estimate_capacity(steps: Sequence[Step]) -> Estimate | None:
    """Estimate the rate at which `PASSING` of a variant's windows pass; None if there is none."""
    return _widen(intervals.level(_rates_by_round(steps)))


def capacity_ratio(over: Sequence[Step], base: Sequence[Step]) -> Estimate | None:
    """Compare two variants round by round, which cancels most of the machine's drift."""
    ratio = intervals.ratio(_rates_by_round(over), _rates_by_round(base))
    is_fitted = any(step.correction != 1 for step in over)
    return _widen(ratio, FIT_ERROR if is_fitted else 0)


def _widen(estimate: Estimate | None, bias: float = 0) -> Estimate | None:
    """Widen an interval by `WIDENING` on a log scale, and add `bias` as an independent error."""
    if estimate is None:
        return None

    def widen_side(factor: float) -> float:
        return math.exp(math.hypot(WIDENING * math.log(factor), bias))

    low = estimate.median / widen_side(estimate.median / estimate.low)
    high = estimate.median * widen_side(estimate.high / estimate.median)
    return replace(estimate, low=low, high=high)


def limited_by(steps: Sequence[Step]) -> str | None:
    """Return the most frequent cause of a variant's failures; None if no window failed."""
    causes = Counter(step.failure for step in steps if step.failure)
    return max(causes, key=lambda cause: causes[cause], default=None)
