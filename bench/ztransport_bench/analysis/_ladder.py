"""The highest of several offered rates that each variant carries within a latency budget.

A rate passes by the p99 of all its requests in the short windows, which every variant has. The
limit is uncertain if that p99's interval spans the budget on either side of it, if only disturbed
windows failed, or if a lower rate failed.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from ztransport_bench.analysis import _points, _reasons
from ztransport_bench.analysis._points import MISSES, UNSURE, Point
from ztransport_bench.analysis._reasons import Reason
from ztransport_bench.analysis.statistics import Costs, Summary
from ztransport_bench.analysis.sweep import Sweep


@dataclass(frozen=True, slots=True)
class Step:
    """One variant at one rate: why it failed, and why another run may judge it otherwise."""

    rate: float
    costs: Costs
    failure: Reason | None
    doubt: Reason | None


@dataclass(frozen=True, slots=True)
class Limit:
    """A variant's steps, in ascending order of rate."""

    variant: str
    steps: tuple[Step, ...]

    @property
    def passed(self) -> Step | None:
        """The highest step that passed."""
        return next((step for step in reversed(self.steps) if not step.failure), None)

    @property
    def rate(self) -> float:
        """The highest rate that passed, or 0."""
        return self.passed.rate if self.passed else 0.0

    @property
    def failed(self) -> Step | None:
        """The step above the highest that passed."""
        return next((step for step in self.steps if step.rate > self.rate), None)

    @property
    def possible_rate(self) -> float:
        """The highest rate that did not fail clearly, or 0."""
        return max((step.rate for step in self.steps if step.doubt or not step.failure), default=0)

    @property
    def noisy(self) -> Step | None:
        """The step that shows that noise decided the limit; None if the limit is clear."""
        lower = [step for step in self.steps if step.failure and step.rate < self.rate]
        unsure = (step for step in (self.passed, self.failed) if step and step.doubt)
        return lower[-1] if lower else next(unsure, None)


def limits(summary: Summary, sweep: Sweep) -> dict[str, Limit]:
    """Judge each variant at each rate that it was offered."""
    found: dict[str, list[Step]] = {}
    # An open loop batches more than a closed one, so the latter's capacity must not cap a ladder.
    sweep = replace(sweep, is_capacity=False)
    for scene in sweep.rates:
        rate, rows = scene.rate or 0, {costs.variant: costs for costs in scene.costs}
        for point in _points.interleaved(summary, sweep, rate):
            costs = rows[point.variant]
            step = Step(rate, costs, *_judged(point, costs, sweep.budget_s))
            found.setdefault(point.variant, []).append(step)
    return {name: Limit(name, tuple(steps)) for name, steps in found.items()}


def _judged(
    point: Point, costs: Costs, budget_s: float | None
) -> tuple[Reason | None, Reason | None]:
    """Return the failure and the doubt of a `Step`."""
    tail, status = costs.overall, point.judged(budget_s)
    if point.fault or tail is None:
        is_rare = tail and tail.is_overloaded and not (costs.is_overloaded or costs.failed)
        return _points.reason(point, MISSES), Reason(_reasons.MOSTLY_KEPT_UP) if is_rare else None
    if shed := _points.sheds(tail):
        return shed, None
    doubt = _spread(point) if status == UNSURE else None
    if not (late := _points.over_budget(tail, budget_s)):
        return None, doubt
    undisturbed = costs.response_us[0.99] or (0 if costs.invalid_windows else math.inf)
    if status == MISSES and (undisturbed <= 1e6 * (budget_s or 0) or not costs.valid):
        doubt = Reason(_reasons.DISTURBED)
    return late, doubt


def _spread(point: Point) -> Reason:
    if math.isnan(point.p99_high_us):
        return _points.reason(point, UNSURE)
    return Reason(_reasons.P99_SPAN, (point.p99_low_us, point.p99_high_us))
