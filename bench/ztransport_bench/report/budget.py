"""The recommendation: which encrypted variant carries a rate within a latency budget, and why.

A variant that fails, is overloaded, saturates its core or rejects what another serves is never
offered. It meets a budget only if the whole interval of its p99 does. The module `_choice`
decides among the rest.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from ztransport_bench.analysis import intervals, metrics, validity
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.plan.variants import TWINS, VARIANTS
from ztransport_bench.report import _choice, words
from ztransport_bench.report.sweep import (
    CLUSTER_ECHO,
    CLUSTER_LARGE,
    MAIN_WORKLOADS,
    Sweep,
    main_sweep,
    sweep_of,
)
from ztransport_bench.report.words import Grid

__all__ = ["Point", "advice", "at_rate", "recommendation"]

MEETS, UNSURE, MISSES = "within", "inconclusive", "over"
FAILED, OVERLOADED, SATURATED = "messages failed", "overloaded", "saturated"


@dataclass(frozen=True, slots=True)
class Point:
    """A variant's latency and CPU use at one offered rate, NaN if unknown.

    `fault` is the reason why it cannot sustain that rate, and `doubt` why the run cannot tell.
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


def at_rate(summary: Summary, rate: float) -> list[Point]:
    """Interpolate each variant's figures at a rate; empty outside the measured rates."""
    return _at_rate(summary, main_sweep(summary), rate)


def _at_rate(summary: Summary, sweep: Sweep, rate: float) -> list[Point]:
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
            fault = _fault(sweep, high, rate) or _rejects_more(ends[-1], variant)
            has_failed = _has_failed(summary, variant, rates[-1])
            points.append(Point(variant, FAILED if has_failed else fault, **figures))
    return points


def _figures(costs: Costs) -> dict[str, float]:
    """Return the numeric fields of a `Point` for one measured rate."""
    p99 = costs.p99_us if costs.p99_us and costs.p99_us.has_verdict else None
    figures = {
        "p50_us": costs.response_us[0.5],
        "p99_us": costs.response_us[0.99],
        "p99_low_us": p99.low if p99 else None,
        "p99_high_us": p99.high if p99 else None,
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


def _fault(sweep: Sweep, costs: Costs, rate: float) -> str | None:
    # Also compare with the closed-loop capacity: a rate just above it builds a backlog too slowly
    # to show in one short measurement.
    capacity = sweep.throughput(costs.variant) if sweep.is_capacity else None
    if costs.is_overloaded or costs.unfinished or (capacity and rate > capacity):
        is_generator = costs.generator_is_saturated and not costs.server_is_saturated
        return "the load generator fell behind" if is_generator else OVERLOADED
    return SATURATED if costs.server_is_saturated else None


def _rejects_more(scene: Scene | None, variant: str) -> str | None:
    """Describe a variant's rejections if another variant serves clearly more of the same load.

    Rejections count as replies, so a proxy that sheds load would otherwise look fast.
    """
    if scene is None or (own := scene.of(variant)) is None:
        return None
    # Two shares of n messages differ by 2 / sqrt(n) in under 1 % of all samples.
    margin = intervals.TIE_SHARE + 2 / math.sqrt(max(1, own.offered))
    served = (one for one in scene.costs if one.completed and not (one.failed or one.unfinished))
    if any(_rejected(own) > _rejected(one) + margin for one in served):
        return f"rejects {words.percent(_rejected(own))}"
    return None


def _rejected(costs: Costs) -> float:
    return costs.rejected / max(1, costs.offered)


def _by_throughput(summary: Summary, sweep: Sweep, rate: float) -> Iterator[Point]:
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
        elif _is_exhausted(sweep, costs) or any(_overloads(scene, variant) for scene in lower):
            yield Point(variant, f"reached {words.count(most)}/s")
        else:
            held = f"with {costs.in_flight:,} in flight" if costs.in_flight else "in closed loop"
            yield Point(variant, None, doubt=f"reached {words.count(most)}/s {held}")


def _overloads(scene: Scene, variant: str) -> bool:
    costs = scene.of(variant)
    return costs is not None and costs.is_overloaded and costs.server_is_saturated


def recommendation(summary: Summary, rate: float | None = None, p99_s: float | None = None) -> str:
    """Recommend a variant for a rate and p99 budget; by default those of the run."""
    sweep, advice = main_sweep(summary), list[str]()
    p99_s, rate = p99_s or summary.manifest.get("p99_budget_s"), rate or _stated_rate(sweep)
    points = _at_rate(summary, sweep, rate)
    # In an interrupted round, a variant must not win because it was the first to be measured.
    is_partial = len(points) < len({*sweep.variants} - {*TWINS})
    if not points or (is_partial and not summary.manifest["complete"]):
        points, p99_s = list(_by_throughput(summary, sweep, rate)), None
        advice.append(_how_to_measure(summary, sweep, rate))
    if not points:
        return " ".join(["No recommendation: too little was measured.", *advice])
    offered = [point for point in points if point.is_encrypted or sweep.has_targets]
    choice = _choice_sentences(summary, _nearest(sweep, rate), offered, rate, p99_s)
    return " ".join([*choice, *_ruled_out(offered, p99_s), *_rejections(sweep), *advice])


def _stated_rate(sweep: Sweep) -> float:
    return (sweep.stated.rate if sweep.stated else None) or 0.0


def _nearest(sweep: Sweep, rate: float) -> Sweep:
    """State the measured rate that is nearest to `rate`, since costs depend on the rate."""
    nearest = min(sweep.rates, key=lambda scene: abs((scene.rate or 0) - rate), default=None)
    return replace(sweep, stated=nearest)


def _how_to_measure(summary: Summary, sweep: Sweep, rate: float) -> str:
    """Name the options that measure the same workload at a rate."""
    option = f"--rate {rate:.0f}" if rate else "--rate"
    if summary.manifest["scenario"].get("custom"):
        return f"For latency, repeat the run with {option}."
    if sweep.workload == CLUSTER_ECHO:
        return f"For latency, measure with --pattern cluster {option}."
    if sweep.workload in ("", *MAIN_WORKLOADS):
        return f"For latency, measure with {option}."
    return f"For latency, measure with --workload {sweep.workload} {option}."


def _choice_sentences(
    summary: Summary, sweep: Sweep, offered: Sequence[Point], rate: float, p99_s: float | None
) -> Iterator[str]:
    load = f"{rate:,.0f} {sweep.noun} a second" if rate else "the load"
    if p99_s:
        load += f" with p99 within {words.duration(1e6 * p99_s)}"
    able = {point.variant: point for point in offered if point.judged(p99_s) == MEETS}
    if sweep.has_targets:
        yield _of_targets(list(able.values()), load)
    elif not able:
        yield _no_choice(sweep, offered, rate, load)
    else:
        choice = _choice.choose(sweep, list(able))
        yield _choice.verdict(sweep, choice.best, list(able))
        if rate != _stated_rate(sweep):
            yield f"It carries {rate:,.0f} {sweep.noun} a second."
        if p99_s:
            yield f"Its p99 stays within {words.duration(1e6 * p99_s)}."
        yield from _choice.reasons(sweep, choice)
        if sweep.workload != CLUSTER_LARGE:
            yield from _at_large_size(summary, choice, list(able))


def _at_large_size(summary: Summary, choice: _choice.Choice, able: list[str]) -> Iterator[str]:
    large = sweep_of(summary, CLUSTER_LARGE)
    points = _at_rate(summary, large, _stated_rate(large))
    carrying = [point.variant for point in points if point.variant in able and not point.fault]
    return _choice.at_large_size(choice, large, carrying)


def _of_targets(able: Sequence[Point], load: str) -> str:
    """Name the external endpoints that meet the budget. Their CPU use is unknown."""
    named = [
        words.way(point.variant)
        if math.isnan(point.p50_us)
        else f"{words.way(point.variant)} (p50 {words.duration(point.p50_us)})"
        for point in able
    ]
    if not named:
        return f"No target is shown to carry {load}."
    return f"Use {' or '.join(named)}: {'each' if named[1:] else 'it'} carries {load}."


def _is_exhausted(sweep: Sweep, costs: Costs) -> bool:
    """Whether a throughput is the capacity of the server's side.

    At a fixed concurrency it is not, even on a full core: with more in flight, more is batched.
    """
    if costs.limited_by is None:  # an open loop
        return costs.server_is_saturated
    others = metrics.GENERATOR, metrics.IN_FLIGHT
    return sweep.is_capacity and not any(limit in costs.limited_by for limit in others)


def _no_choice(sweep: Sweep, encrypted: Sequence[Point], rate: float, load: str) -> str:
    if not encrypted:
        return "No recommendation: no encrypted variant was measured."
    # An overloaded open loop may achieve more than a closed loop with few messages in flight.
    scenes = filter(None, (sweep.closed, *sweep.rates))
    rows = [own for scene in scenes for one in encrypted if (own := scene.of(one.variant))]
    reached = ((one.throughput.median, one.variant) for one in rows if one.throughput)
    capacity, best = max(reached, default=(0.0, ""))
    is_known = any(_is_exhausted(sweep, one) for one in rows if one.variant == best)
    if not is_known or capacity >= rate or not all(one.fault for one in encrypted):
        return f"No encrypted variant is shown to carry {load}."
    return (
        f"No encrypted variant carries {load}. One server with {words.way(best)} reached "
        f"{words.count(capacity)}/s, so plan for {math.ceil(rate / capacity):,} or more."
    )


def _ruled_out(points: Sequence[Point], p99_s: float | None) -> Iterator[str]:
    for status, opening in ((UNSURE, "Inconclusive for"), (MISSES, "Ruled out:")):
        own = [one for one in points if one.judged(p99_s) == status]
        if named := [f"{words.way(one.variant)} ({_why(one, status)})" for one in own]:
            yield f"{opening} {'; '.join(named)}."


def _why(point: Point, status: str) -> str:
    if reason := point.fault or point.doubt:
        return reason
    if math.isnan(point.p99_us):
        return "too few samples for p99: raise --seconds"
    if math.isnan(point.p99_high_us):
        return "too few blocks for p99"
    if status == MISSES:
        return f"p99 {words.duration(point.p99_us)}"
    return f"p99 up to {words.duration(point.p99_high_us)}"


def _rejections(sweep: Sweep) -> Iterator[str]:
    rows = sweep.stated.costs if sweep.stated else []
    if share := max(map(_rejected, rows), default=0):
        yield f"Up to {words.percent(share)} of the replies were rejections."


def advice(summary: Summary, rate: float, p99_ms: float) -> str:
    """Format the recommendation for a rate, followed by all variants' figures at that rate."""
    sweep = main_sweep(summary)
    rows = [
        [
            words.way(one.variant),
            *map(words.duration, (one.p50_us, one.p99_us, one.p99_high_us)),
            "unknown" if math.isnan(one.server_cores) else f"{one.server_cores:.2f}",
            one.fault or one.judged(p99_ms / 1e3),
        ]
        for one in at_rate(summary, rate) or _by_throughput(summary, sweep, rate)
    ]
    headers = [f"at {rate:,.0f} messages/s", "p50", "p99", "up to", "server cores"]
    table = words.narrowed(Grid([*headers, "budget"], rows), ["server cores"])
    chosen = words.wrapped(recommendation(summary, rate, p99_ms / 1e3))
    return "\n".join([*chosen, "", *words.aligned(table)])
