"""Answers whether each variant carries a rate within a budget, or leaves that open.

Each variant gets a `Point`. Stronger evidence overrules weaker, so these apply in turn:

1. The short windows, or the peak throughput if the rate was not offered. Short windows meet a
   budget only if the whole interval of their p99 does.
2. The staircase of a search for capacity.
3. Sustained load.
4. A target that has answered no call. Its client has timed only its own queue.
5. A crash, or lost messages.
6. Another variant's sustained load: unless it passed, short windows alone prove nothing.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from ztransport_bench.plan.variants import VARIANTS
from ztransport_bench.record import validity
from ztransport_bench.stats import metrics, terms
from ztransport_bench.stats.statistics import Costs, Summary
from ztransport_bench.stats.sweep import Sweep
from ztransport_bench.stats.tails import Tail
from ztransport_bench.stats.terms import MEETS, MISSES, UNSURE, Division, Reason
from ztransport_bench.verdict import rate_trials
from ztransport_bench.verdict.rate_trials import Trial, Trials


@dataclass(frozen=True, slots=True)
class Point:
    """A variant's latency and CPU use at one offered rate, NaN if unknown.

    `fault` is the cause for which it cannot carry that rate, and `doubt` why the run cannot tell.
    `sustained` is the sustained load that decided, which may have run at another rate.
    """

    variant: str
    fault: str | None
    p50_us: float = math.nan
    p99_us: float = math.nan
    p99_low_us: float = math.nan
    p99_high_us: float = math.nan
    cores: float = math.nan
    server_cores: float = math.nan
    doubt: str | None = None
    sustained: Tail | None = None
    figures: tuple[float, ...] = ()
    """The figures of the `fault` or `doubt`."""
    short_p99_us: tuple[float, float] = (math.nan, math.nan)
    """The p99 of the short windows alone, and the upper end of its interval."""

    @property
    def is_encrypted(self) -> bool:
        """Whether any hop is TLS."""
        return self.variant in VARIANTS and VARIANTS[self.variant].is_encrypted

    def judged(self, budget_s: float | None) -> str:
        """Classify the p99 interval against a budget: within, over or inconclusive."""
        if self.fault is not None:
            return MISSES
        if self.doubt is not None:
            return UNSURE
        if budget_s is None or self.p99_high_us <= 1e6 * budget_s:
            return MEETS
        return MISSES if self.p99_low_us > 1e6 * budget_s else UNSURE


def at_rate(
    summary: Summary, sweep: Sweep, by_variant: Mapping[str, Trials], rate: float
) -> dict[str, Point]:
    """Judge the variants by all that was measured."""
    points = []
    is_refuted = False
    for name, trials in by_variant.items():
        breakage = rate_trials.breakage(summary, name, rate)
        if not (trials.short or sweep.throughput(name) or breakage):
            continue
        point = _judge_short_windows(sweep, name, trials, rate)
        point = replace(point, short_p99_us=(point.p99_us, point.p99_high_us))
        point = _apply_staircase(sweep, point, trials, rate)
        point = _apply_sustained_load(point, trials, rate)
        if name in summary.unanswered:
            point = _with_doubt(point, terms.NO_ANSWER)
        if breakage:
            point = _with_fault(point, breakage)
        points.append(point)
        if trials.refutation is not None:
            is_refuted = True
    points = with_shared_pauses(points, sweep.budget_s, is_refuted=is_refuted)
    return {point.variant: point for point in points}


def _judge_short_windows(sweep: Sweep, name: str, trials: Trials, rate: float) -> Point:
    """Judge a rate by the nearest offered ones, which are the same if it was offered itself."""
    lower_trials = [trial for trial in trials.short if trial.rate <= rate]
    higher_trials = [trial for trial in trials.short if trial.rate >= rate]
    below = lower_trials[-1] if lower_trials else None
    above = higher_trials[0] if higher_trials else None

    # A fault that shows only at the higher rate may begin anywhere between the two.
    if below and above and (below.fault or not above.fault):
        return _interpolate(below, above, rate)

    # A pass also holds for lower rates.
    if above:
        upper_bound = _interpolate(above, above, rate)
        if upper_bound.judged(sweep.budget_s) == MEETS:
            return Point(name, None, p99_high_us=upper_bound.p99_high_us)

    # A failure also holds for higher rates.
    point = _judge_throughput(sweep, name, rate, below)
    if below and not point.fault:
        lower_bound = _interpolate(below, below, rate)
        if lower_bound.judged(sweep.budget_s) == MISSES:
            return _with_fault(point, _point_reason(lower_bound, sweep.budget_s))
    return point


def _interpolate(below: Trial, above: Trial, rate: float) -> Point:
    """Return the point between two trials. It has the fault or the stall of the higher one."""
    low_end = _measured_point(below)
    high_end = _measured_point(above)

    def between(low: float, high: float) -> float:
        return float(np.interp(rate, (below.rate, above.rate), (low, high)))

    point = replace(
        high_end,
        p50_us=between(low_end.p50_us, high_end.p50_us),
        p99_us=between(low_end.p99_us, high_end.p99_us),
        p99_low_us=between(low_end.p99_low_us, high_end.p99_low_us),
        p99_high_us=between(low_end.p99_high_us, high_end.p99_high_us),
        cores=between(low_end.cores, high_end.cores),
        server_cores=between(low_end.server_cores, high_end.server_cores),
    )
    if above.is_stalled and not above.rejection:
        return _with_doubt(point, terms.STALLED)
    return _with_fault(point, above.fault or above.rejection)


def _measured_point(trial: Trial) -> Point:
    """Return a trial's figures, without its judgement."""
    costs = trial.costs
    point = Point(
        variant=costs.variant,
        fault=None,
        p50_us=costs.response_us[0.5] or math.nan,
        cores=costs.cores or math.nan,
        server_cores=costs.server_cores or math.nan,
    )
    p99 = trial.tail.p99_interval
    if p99:
        point = replace(point, p99_us=p99.median or math.nan)
        if p99.has_verdict:
            point = replace(point, p99_low_us=p99.low or math.nan, p99_high_us=p99.high or math.nan)
    return point


def _judge_throughput(sweep: Sweep, name: str, rate: float, below: Trial | None) -> Point:
    """Judge a rate that was not offered. A throughput can refute it, but shows no latency."""
    point = Point(name, None)
    costs = sweep.in_closed_loop(name)
    peak = sweep.throughput(name)
    if not (costs and peak):
        return _with_doubt(point, terms.NOT_OFFERED)
    if rejection := rate_trials.too_many_rejections(sweep, costs.rejected, costs.offered):
        return _with_fault(point, rejection)
    if rate >= validity.SATURATED_SHARE * peak:
        was_exhausted = below and below.costs.is_overloaded and below.costs.server_is_saturated
        if was_exhausted or _is_exhausted(sweep, costs):
            return _with_fault(point, Reason(terms.REACHED, (peak,)))
        return _with_doubt(point, terms.REACHED, peak, costs.in_flight or 0)
    if rejection := rate_trials.rejects_more(sweep.closed, name):
        return _with_fault(point, rejection)
    if sweep.budget_s:
        return _with_doubt(point, terms.NOT_OFFERED)
    return point


def _is_exhausted(sweep: Sweep, costs: Costs) -> bool:
    """Whether a throughput is the peak of the server's side.

    At a fixed concurrency it is not, even on a full core: with more in flight, more is batched.
    """
    if costs.limited_by is None:  # Only a closed loop names its limit.
        return costs.server_is_saturated
    other_limits = (metrics.GENERATOR, metrics.IN_FLIGHT)
    return sweep.is_capacity and not any(limit in costs.limited_by for limit in other_limits)


def _apply_staircase(sweep: Sweep, point: Point, trials: Trials, rate: float) -> Point:
    """Rule out a rate above the capacity. Below it, a staircase promises no p99."""
    capacity = trials.searched
    if capacity and rate <= capacity.median:
        # The staircase overrules a guess from the throughput, but only sustained load can pass.
        guesses = (terms.REACHED, terms.NOT_OFFERED)
        if point.fault in guesses or point.doubt in guesses:
            return _with_doubt(point, terms.NOT_SUSTAINED)
        return point
    if not trials.steps or sweep.is_looser:  # A looser budget may allow more than the search found.
        return point
    if capacity is None:
        return _with_fault(point, trials.first_failure)
    if rate > capacity.high or point.judged(sweep.budget_s) == MISSES:
        return _with_fault(point, Reason(terms.CAPACITY, (capacity.median,)))
    return _with_doubt(point, terms.CAPACITY, capacity.median)


def _apply_sustained_load(point: Point, trials: Trials, rate: float) -> Point:
    """A failed load decides for all higher rates, and a passed one bounds the p99 of lower ones."""
    load = _find_deciding_load(trials, rate)
    if load is None:
        return point

    if load.doubt and load.rate >= rate:
        point = replace(point, sustained=load.tail)
        # A fault of the short windows stands, unless the machine stalled at this very rate.
        stalled_at_rate = load.is_stalled and load.rate == rate
        if point.fault and not stalled_at_rate:
            return point
        return _with_doubt(point, load.doubt.cause)

    p99_us = load.tail.p99_us or math.nan
    under_load = _with_fault(replace(point, p99_high_us=p99_us, sustained=load.tail), load.fault)
    if load.rate <= rate:
        return replace(under_load, p99_us=p99_us, p99_low_us=p99_us)

    # A failure at a higher rate says nothing of this one, and a pass erases no fault that it had.
    has_fault = any(trial.fault for trial in trials.short if trial.rate == rate)
    if load.failure or has_fault:
        return point
    return replace(under_load, p99_us=min(point.p99_us, p99_us))


def _find_deciding_load(trials: Trials, rate: float) -> Trial | None:
    """Return the lowest sustained load that failed, or that ran at least at `rate`."""
    for load in trials.sustained:
        if load.failure or load.rate >= rate:
            return load
    return None


def with_shared_pauses(
    points: Sequence[Point], budget_s: float | None, *, is_refuted: bool = False
) -> list[Point]:
    """Once sustained load has failed for one variant, let no other win by its short windows.

    All variants run the same handler, so those windows would hide the same pause.
    """
    all_loads_passed = all(point.judged(budget_s) == MEETS for point in points if point.sustained)
    if all_loads_passed and not is_refuted:
        return list(points)
    revised = []
    for point in points:
        if not point.sustained and point.judged(budget_s) == MEETS:
            revised.append(_with_doubt(point, terms.NOT_SUSTAINED))
        else:
            revised.append(point)
    return revised


def _with_fault(point: Point, fault: Reason | None) -> Point:
    """Replace a point's fault or doubt. None clears both."""
    if fault is None:
        return replace(point, fault=None, doubt=None, figures=())
    return replace(point, fault=fault.cause, doubt=None, figures=fault.figures)


def _with_doubt(point: Point, cause: str, *figures: float) -> Point:
    return replace(point, fault=None, doubt=cause, figures=figures)


def divide_by_status(points: Sequence[Point], budget_s: float | None) -> Division:
    """Divide the variants into those within the budget, over it, and inconclusive."""
    division = Division(able=[], failed={}, unsure={})
    for point in points:
        status = point.judged(budget_s)
        if status == MEETS:
            division.able.append(point.variant)
        elif status == MISSES:
            division.failed[point.variant] = _point_reason(point, budget_s)
        else:
            division.unsure[point.variant] = _point_reason(point, budget_s)
    return division


def _point_reason(point: Point, budget_s: float | None) -> Reason:
    """Return the reason why a point is over its budget, or inconclusive."""
    if cause := point.fault or point.doubt:
        return Reason(cause, point.figures)
    if math.isnan(point.p99_high_us):
        return Reason(terms.FEW_SAMPLES if math.isnan(point.p99_us) else terms.FEW_BLOCKS)
    if point.judged(budget_s) == MISSES:
        return Reason(terms.P99, (point.p99_us,))
    return Reason(terms.P99_UP_TO, (point.p99_high_us,))


def failed_by_noise(
    failed: Sequence[Point], trials: Mapping[str, Trials], rate: float
) -> dict[str, Reason]:
    """Return the variants that failed only in disturbed short windows, or in a few of them."""
    doubts = {}
    for point in failed:
        short = trials[point.variant].short
        is_late_or_overloaded = point.fault in (None, terms.OVERLOADED)
        if point.sustained or not is_late_or_overloaded or not short:
            continue
        nearest = min(short, key=lambda trial: abs(trial.rate - rate))
        if nearest.doubt and nearest.doubt.cause in (terms.DISTURBED, terms.MOSTLY_KEPT_UP):
            doubts[point.variant] = nearest.doubt
    return doubts


def failed_by_pause(failed: Sequence[Point]) -> list[str]:
    """Return the variants that failed their sustained load only by late or missed messages.

    All variants run the same handler. It is chance if one load met its pause and another did not.
    """
    return [
        point.variant for point in failed if point.sustained and point.fault in (None, terms.MISSED)
    ]


def find_shortfall(sweep: Sweep, points: Sequence[Point], rate: float) -> tuple[str, float] | None:
    """If no variant reaches a rate, return the one with the highest peak, and that throughput."""
    # A staircase shows that less than the peak throughput fits the budget, so that would mislead.
    if sweep.steps or not all(point.fault for point in points):
        return None
    fastest = None
    peak = 0.0
    for point in points:
        for costs in _costs_under_all_loads(sweep, point.variant):
            if costs.throughput and costs.throughput.median >= peak:
                fastest = point.variant
                peak = costs.throughput.median
    if fastest is None or peak >= rate:
        return None
    if any(_is_exhausted(sweep, costs) for costs in _costs_under_all_loads(sweep, fastest)):
        return fastest, peak
    return None


def _costs_under_all_loads(sweep: Sweep, variant: str) -> list[Costs]:
    """An overloaded open loop may achieve more than a closed loop with few messages in flight."""
    results = []
    for scene in (sweep.closed, *sweep.rates):
        costs = scene.of(variant) if scene else None
        if costs:
            results.append(costs)
    return results
