"""Judges each variant at one offered rate.

Only a missed rate, failures or latency rule a variant out. A full core does not, because servers
batch more as the load grows. Unbroken load decides where it was measured. Elsewhere, a variant
meets a budget only if the whole interval of its p99 does.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from ztransport_bench.analysis import intervals, metrics, validity
from ztransport_bench.analysis._tails import Tail
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.plan.variants import TWINS, VARIANTS
from ztransport_bench.report import words
from ztransport_bench.report.sweep import Sweep

MEETS, UNSURE, MISSES = "within", "inconclusive", "over"
FAILED, OVERLOADED = "messages failed", "overloaded"
GENERATOR_BEHIND = "the load generator fell behind"


@dataclass(frozen=True, slots=True)
class Point:
    """A variant's latency and CPU use at one offered rate, NaN if unknown.

    `fault` is the reason why it cannot sustain that rate, and `doubt` why the run cannot tell.
    `unbroken` is the unbroken load that decided, which may have run at a lower rate and failed.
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


def at_rate(summary: Summary, sweep: Sweep, rate: float, budget_s: float | None) -> list[Point]:
    """Judge the variants by all that was measured; empty outside the measured rates."""
    points = interleaved(summary, sweep, rate)
    return [_checked(sweep, point, rate, budget_s) for point in points]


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
            fault = _fault(sweep, high, rates[-1], rate) or _rejects_more(ends[-1], variant)
            has_failed = _has_failed(summary, variant, rates[-1])
            points.append(Point(variant, FAILED if has_failed else fault, **figures))
    return points


def _checked(sweep: Sweep, point: Point, rate: float, budget_s: float | None) -> Point:
    """Let unbroken load decide: that at this rate, or else a failed one at a lower rate."""
    for scene in reversed(sweep.rates):
        costs = scene.of(point.variant)
        if (scene.rate or 0) > rate or costs is None or (tail := costs.unbroken) is None:
            continue
        fault = FAILED if point.fault == FAILED else _rejects_more(scene, point.variant)
        p99 = math.nan if tail.p99_us is None else tail.p99_us
        checked = replace(
            point,
            fault=fault or (OVERLOADED if tail.is_overloaded else None),
            p99_us=p99,
            p99_low_us=p99,
            p99_high_us=p99,
            unbroken=tail,
        )
        return checked if scene.rate == rate or checked.judged(budget_s) == MISSES else point
    return point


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


def _fault(sweep: Sweep, costs: Costs, offered: float, rate: float) -> str | None:
    """Say why a variant cannot carry `rate`, from its `costs` at the next `offered` one."""
    # Also compare with the closed-loop capacity: a rate just above it builds a backlog too slowly
    # to show in one short measurement.
    capacity = sweep.throughput(costs.variant) if sweep.is_capacity else None
    is_behind = sweep.falls_behind(costs, offered)
    has_lost = costs.overall and costs.overall.lost
    if is_behind or has_lost or (capacity and rate > capacity):
        is_generator = costs.generator_is_saturated and not costs.server_is_saturated
        return GENERATOR_BEHIND if is_generator else OVERLOADED
    return None


def _rejects_more(scene: Scene | None, variant: str) -> str | None:
    """Describe a variant's rejections if another variant serves clearly more of the same load.

    Rejections count as replies, so a proxy that sheds load would otherwise look fast.
    """
    if scene is None or (own := scene.of(variant)) is None:
        return None
    # Two shares of n messages differ by 2 / sqrt(n) in under 1 % of all samples.
    margin = intervals.TIE_SHARE + 2 / math.sqrt(max(1, own.offered))
    served = (one for one in scene.costs if one.completed and not (one.failed or one.unfinished))
    if any(rejected(own) > rejected(one) + margin for one in served):
        return f"rejects {words.percent(rejected(own))}"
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
            yield Point(variant, _rejects_more(sweep.closed, variant))
        elif is_exhausted(sweep, costs) or any(_overloads(scene, variant) for scene in lower):
            yield Point(variant, f"reached {words.count(most)}/s")
        else:
            held = f"with {costs.in_flight:,} in flight" if costs.in_flight else "in closed loop"
            yield Point(variant, None, doubt=f"reached {words.count(most)}/s {held}")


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


def why(point: Point, status: str) -> str:
    """Give the reason why a point is over its budget, or inconclusive."""
    if reason := point.fault or point.doubt:
        return reason
    if math.isnan(point.p99_us):
        return "too few samples for p99: raise --seconds"
    if math.isnan(point.p99_high_us):
        return "too few blocks for p99"
    if status == MISSES:
        return f"p99 {words.duration(point.p99_us)}"
    return f"p99 up to {words.duration(point.p99_high_us)}"
