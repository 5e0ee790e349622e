"""Judges each variant at one offered rate.

Only a missed rate, failures or latency rule a variant out. A full core does not, because servers
batch more as the load grows. Sustained load decides where it was measured. Elsewhere, a variant
meets a budget only if the whole interval of its p99 does. A request that is shed counts as late.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from ztransport_bench.analysis import _reasons, intervals, metrics, validity
from ztransport_bench.analysis._reasons import FAILED, OVERLOADED, Reason
from ztransport_bench.analysis._tails import LATE_SHARE, Tail
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.analysis.sweep import Sweep
from ztransport_bench.plan.variants import TWINS, VARIANTS

MEETS, UNSURE, MISSES = "within", "inconclusive", "over"


@dataclass(frozen=True, slots=True)
class Point:
    """A variant's latency and CPU use at one offered rate, NaN if unknown.

    `fault` is the cause for which it cannot carry that rate, and `doubt` why the run cannot tell.
    `unbroken` is the sustained load that decided, which may have run at a lower rate and failed.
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
    unbroken: Tail | None = None
    _figures: tuple[float, ...] = ()
    """The figures of the `fault` or `doubt`."""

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


def reason(point: Point, status: str) -> Reason:
    """Return the reason why a point is over its budget, or inconclusive."""
    if cause := point.fault or point.doubt:
        return Reason(cause, point._figures)
    if math.isnan(point.p99_us):
        return Reason(_reasons.FEW_SAMPLES)
    if math.isnan(point.p99_high_us):
        return Reason(_reasons.FEW_BLOCKS)
    if status == MISSES:
        return Reason(_reasons.P99, (point.p99_us,))
    return Reason(_reasons.P99_UP_TO, (point.p99_high_us,))


def _with_fault(point: Point, fault: Reason | None) -> Point:
    if fault is None:
        return replace(point, fault=None, _figures=())
    return replace(point, fault=fault.cause, _figures=fault.figures)


def at_rate(summary: Summary, sweep: Sweep, rate: float) -> list[Point]:
    """Judge the variants by all that was measured; empty outside the measured rates."""
    return [_checked(sweep, point, rate) for point in interleaved(summary, sweep, rate)]


def interleaved(summary: Summary, sweep: Sweep, rate: float) -> list[Point]:
    """Interpolate the figures of the interleaved windows, which treat all variants alike."""
    below = [one for one in sweep.rates if (one.rate or 0) <= rate][-1:]
    above = [one for one in sweep.rates if (one.rate or 0) >= rate][:1]
    if not below or not above:
        return []
    points, ends = [], below + above
    for variant in (one for one in sweep.variants if one not in TWINS):
        low, high = (scene.of(variant) for scene in ends)
        if low and high:
            rates, (first, last) = [scene.rate or 0 for scene in ends], map(_figures, (low, high))
            figures: dict[str, Any] = {
                name: float(np.interp(rate, rates, (first[name], last[name]))) for name in first
            }
            fault = (
                (Reason(FAILED) if _has_failed(summary, variant, rates[-1]) else None)
                or _fault(sweep, high, rates[-1], rate)
                or _rejects_more(ends[-1], variant)
                or (sheds(high.overall) if sweep.budget_s else None)
            )
            points.append(_with_fault(Point(variant, None, **figures), fault))
    return points


def _checked(sweep: Sweep, point: Point, rate: float) -> Point:
    """Let sustained load decide: that at this rate, or else a failed one at a lower rate."""
    if not (loads := [one for one in sweep._sustained(point.variant) if one[0] <= rate]):
        return point
    offered, tail = loads[-1]
    p99 = math.nan if tail.p99_us is None else tail.p99_us
    checked = replace(point, p99_us=p99, p99_low_us=p99, p99_high_us=p99, unbroken=tail)
    if point.fault != FAILED:
        scene = next((one for one in sweep.rates if one.rate == offered), None)
        fault = (
            _rejects_more(scene, point.variant)
            or (Reason(OVERLOADED) if tail.is_overloaded else None)
            or (sheds(tail) if sweep.budget_s else None)
        )
        checked = _with_fault(checked, fault)
    return checked if offered == rate or checked.judged(sweep.budget_s) == MISSES else point


def sheds(tail: Tail | None) -> Reason | None:
    """Return the share of requests that got `Overloaded`, if no budget allows so many."""
    if tail is None or tail.shed <= LATE_SHARE * tail.count:
        return None
    return Reason(_reasons.SHEDS, (tail.shed / (tail.count + tail.lost or tail.shed),))


def over_budget(tail: Tail, budget_s: float | None) -> Reason | None:
    """Return the p99 of all requests if it exceeds the budget."""
    if budget_s is None or (tail.p99_us or 0) <= 1e6 * budget_s:
        return None
    return Reason(_reasons.P99, (tail.p99_us or 0,))


def failure_of(sustained: Tail, budget_s: float | None) -> Reason | None:
    """Return the reason why a sustained load failed; None if it passed."""
    if sustained.is_overloaded:
        return Reason(OVERLOADED)
    if sustained.lost or not sustained.count:
        return Reason(FAILED)
    return sheds(sustained) or over_budget(sustained, budget_s)


def _figures(costs: Costs) -> dict[str, float]:
    """Return the numeric fields of a `Point` for one measured rate."""
    p99 = costs.overall.p99_interval if costs.overall else None
    figures = {
        "p50_us": costs.response_us[0.5],
        "p99_us": p99.median if p99 else None,
        "p99_low_us": p99.low if p99 and p99.has_verdict else None,
        "p99_high_us": p99.high if p99 and p99.has_verdict else None,
        "cores": costs.cores,
        "server_cores": costs.server_cores,
    }
    return {name: math.nan if value is None else value for name, value in figures.items()}


def _has_failed(summary: Summary, variant: str, rate: float) -> bool:
    """Whether a variant lost messages in any workload, other than at rates above `rate`."""
    return any(
        costs.failed or not costs.completed or (costs.unfinished and scene.rate is None)
        for scene in summary.scenes
        if (scene.rate or 0) <= rate and (costs := scene.of(variant))
    )


def _fault(sweep: Sweep, costs: Costs, offered: float, rate: float) -> Reason | None:
    """Say why a variant cannot carry `rate`, from its `costs` at the next `offered` one."""
    # Also compare with the closed-loop capacity: a rate just above it builds a backlog too slowly
    # to show in one short measurement.
    capacity = sweep.throughput(costs.variant) if sweep.is_capacity else None
    is_behind = sweep.falls_behind(costs, offered)
    has_lost = costs.overall and costs.overall.lost
    if is_behind or has_lost or (capacity and rate > capacity):
        is_generator = costs.generator_is_saturated and not costs.server_is_saturated
        return Reason(_reasons.GENERATOR_BEHIND if is_generator else OVERLOADED)
    return None


def _rejects_more(scene: Scene | None, variant: str) -> Reason | None:
    """Return a variant's rejections if another variant serves clearly more of the same load.

    Rejections count as replies, so a proxy that sheds load would otherwise look fast.
    """
    if scene is None or (own := scene.of(variant)) is None:
        return None
    # Two shares of n messages differ by 2 / sqrt(n) in under 1 % of all samples.
    margin = intervals.TIE_SHARE + 2 / math.sqrt(max(1, own.offered))
    served = (one for one in scene.costs if one.completed and not (one.failed or one.unfinished))
    if any(rejected(own) > rejected(one) + margin for one in served):
        return Reason(_reasons.REJECTS, (rejected(own),))
    return None


def rejected(costs: Costs) -> float:
    """The share of a variant's messages that the server rejected."""
    return costs.rejected / max(1, costs.offered)


def by_throughput(summary: Summary, sweep: Sweep, rate: float) -> Iterator[Point]:
    """Judge the variants at a rate that was not offered, by their throughput alone."""
    lower = [scene for scene in sweep.rates if (scene.rate or 0) <= rate]
    for variant in (name for name in sweep.variants if name not in TWINS):
        costs, most = sweep.in_closed_loop(variant), sweep.throughput(variant)
        if _has_failed(summary, variant, rate):
            yield Point(variant, FAILED)
        elif costs is None or not most:
            continue
        elif rate < validity.SATURATED_SHARE * most:
            yield _with_fault(Point(variant, None), _rejects_more(sweep.closed, variant))
        elif is_exhausted(sweep, costs) or any(_overloads(scene, variant) for scene in lower):
            yield Point(variant, _reasons.REACHED, _figures=(most,))
        else:
            figures = (most, costs.in_flight or 0)
            yield Point(variant, None, doubt=_reasons.REACHED, _figures=figures)


def _overloads(scene: Scene, variant: str) -> bool:
    costs = scene.of(variant)
    return costs is not None and costs.is_overloaded and costs.server_is_saturated


def is_exhausted(sweep: Sweep, costs: Costs) -> bool:
    """Whether a throughput is the capacity of the server's side.

    At a fixed concurrency it is not, even on a full core: with more in flight, more is batched.
    """
    if costs.limited_by is None:  # an open loop
        return costs.server_is_saturated
    others = metrics.GENERATOR, metrics.IN_FLIGHT
    return sweep.is_capacity and not any(limit in costs.limited_by for limit in others)
