"""Judges the windows of the search for capacity, and estimates each variant's from them.

Every variant takes the same test: a short window passes if the variant keeps up, and at most 1 % of
its requests are late, lost or shed. `run/capacity_search.py` moves each variant's rate so that `PASSING`
of its windows pass, so the mean of its rates estimates that point. No window is left out.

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

from ztransport_bench.analysis import (
    histograms,
    intervals,
    metrics,
    missed_messages,
    tails,
    terms,
    validity,
)
from ztransport_bench.analysis.intervals import Estimate, Round
from ztransport_bench.analysis.record import Record, Run
from ztransport_bench.analysis.scenario import scenario_of

PASSING = 0.75
WIDENING = 1.25
"""A block starts at the rate where the last one ended, so blocks are not quite independent. In
simulations, an interval covers 95 % of the runs only if it is widened by this factor.
"""
EXCESS_MIN, EXCESS_MAX = -0.7, 1.2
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


def is_step(window: Record) -> bool:
    """Whether a window belongs to the search."""
    return bool(window.get("staircase"))


def budget_of(manifest: Record) -> float | None:
    """Return the budget that the search followed. A report may later be given another."""
    budget_s: float | None = scenario_of(manifest).staircase_budget_s
    return budget_s


def judge_step(window: Record, manifest: Record) -> Step:
    """Judge a window."""
    place = window["workload"], window["variant"], metrics.round_of(window)
    rate, times = window["rate_asked"], histograms.decoded(window, "response")
    p99_us = times.value_at(0.99) / 1e3 if times else None
    return Step(*place, rate, _failure(window, times, manifest), p99_us)


def steps_of(run: Run) -> list[Step]:
    """Judge a run's search. A record that does not ask for the fit keeps its capacities."""
    steps = [judge_step(window, run.manifest) for window in run.windows if is_step(window)]
    budget_s = budget_of(run.manifest)
    if not (budget_s and run.scenario.staircase_fit):
        return steps
    fitted = []
    for workload in dict.fromkeys(step.workload for step in steps):
        fitted += _fitted([step for step in steps if step.workload == workload], budget_s)
    return fitted


def _fitted(steps: Sequence[Step], budget_s: float) -> list[Step]:
    """Correct each rate by its p99, with the slope that the variants share within their rounds."""
    names = {step.variant for step in steps}
    settled = {name for name in names if _rates([step for step in steps if step.variant == name])}
    used = [step for step in steps if step.variant in settled]
    excesses = [_excess(step, budget_s) for step in used]
    rates, tails = _centred(used, [math.log(step.rate) for step in used]), _centred(used, excesses)
    if (covariance := fmean(map(mul, rates, tails)) if used else 0) < 1e-9:
        return list(steps)
    slope = covariance / fmean(map(mul, rates, rates))
    # Where pauses decide the p99, the whole slope would only add their noise to the rates.
    weight, usual = min(1 / slope, 2 * correlation(rates, tails) ** 2), fmean(excesses)
    return [
        replace(step, correction=math.exp(weight * (usual - _excess(step, budget_s))))
        for step in steps
    ]


def _centred(steps: Sequence[Step], values: list[float]) -> list[float]:
    """Subtract each round's mean, which is the machine's speed, and then each variant's."""
    for keys in ([step.round for step in steps], [step.variant for step in steps]):
        groups = defaultdict[object, list[float]](list)
        for key, value in zip(keys, values, strict=True):
            groups[key].append(value)
        values = [value - fmean(groups[key]) for key, value in zip(keys, values, strict=True)]
    return values


def _excess(step: Step, budget_s: float) -> float:
    """Return log(p99 / budget). A window that failed within the budget counts as far beyond it."""
    if not step.p99_us or (step.failure and step.p99_us <= 1e6 * budget_s):
        return EXCESS_MAX
    return max(EXCESS_MIN, min(EXCESS_MAX, math.log(step.p99_us / 1e6 / budget_s)))


def _failure(window: Record, times: histograms.Histogram | None, manifest: Record) -> str | None:
    outcomes = metrics.outcomes([window])
    spare = math.floor(missed_messages.LATE_SHARE * outcomes["offered"]) - outcomes["failed"]
    if times is None or spare < 0:
        return terms.FAILED
    if (spare := spare - missed_messages.count_shed(window)) < 0:
        return terms.SHEDS
    budget_s = budget_of(manifest) or math.inf
    is_late = times.value_at(max(0, 1 - (spare + 0.5) / times.count)) > 1e9 * budget_s
    is_behind = metrics.is_overloaded([window], manifest)
    if not (is_late or is_behind):
        return None
    client, server = (window.get(f"{side}_busy_share") or 0 for side in ("client", "server"))
    if server < validity.SATURATED_SHARE <= client:
        return terms.GENERATOR_BEHIND
    return terms.OVERLOADED if is_behind else terms.P99


def _rates(steps: Sequence[Step]) -> dict[Round, float]:
    """Return a variant's rates; none if they never stopped falling, and so show no limit."""
    passed = sum(step.failure is None for step in steps)
    has_settled = passed and 2 * (passed + 1) >= len(steps)
    return {step.round: step.rate * step.correction for step in steps} if has_settled else {}


def estimate_capacity(steps: Sequence[Step]) -> Estimate | None:
    """Estimate the rate at which `PASSING` of a variant's windows pass; None if there is none."""
    return _widened(intervals.level(_rates(steps)))


def capacity_ratio(over: Sequence[Step], base: Sequence[Step]) -> Estimate | None:
    """Compare two variants round by round, which cancels most of the machine's drift."""
    is_fitted = any(step.correction != 1 for step in over)
    return _widened(intervals.ratio(_rates(over), _rates(base)), FIT_ERROR if is_fitted else 0)


def _widened(estimate: Estimate | None, bias: float = 0) -> Estimate | None:
    if estimate is None:
        return None
    sides = estimate.median / estimate.low, estimate.high / estimate.median
    below, above = (math.exp(math.hypot(WIDENING * math.log(side), bias)) for side in sides)
    return replace(estimate, low=estimate.median / below, high=estimate.median * above)


def limited_by(steps: Sequence[Step]) -> str | None:
    """Return the most frequent cause of a variant's failures; None if no window failed."""
    causes = Counter(step.failure for step in steps if step.failure)
    return max(causes, key=causes.__getitem__, default=None)
