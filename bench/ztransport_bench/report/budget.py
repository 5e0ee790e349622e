"""The recommendation: which variants sustain a rate within a latency budget, most cheaply.

Decisions use confidence intervals, never point estimates. A variant meets the budget if its p99's
whole interval does, and is cheapest only if its server cores' interval overlaps no other.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.plan.variants import TWINS, VARIANTS
from ztransport_bench.report import words
from ztransport_bench.report.sweep import Sweep, main_sweep
from ztransport_bench.report.words import Grid

__all__ = ["Point", "advice", "at_rate", "recommendation"]

MEETS, UNSURE, MISSES = "within", "inconclusive", "over"


@dataclass(frozen=True, slots=True)
class Point:
    """A variant's latency and CPU use at one offered rate, NaN if unknown.

    `fault` is the reason why it cannot sustain that rate, if any.
    """

    variant: str
    marks: str
    fault: str | None
    p50_us: float
    p99_us: float
    p99_low_us: float
    p99_high_us: float
    cores: float
    server_cores: float
    server_low: float
    server_high: float

    @property
    def is_encrypted(self) -> bool:
        """Whether any hop is TLS."""
        return self.variant in VARIANTS and VARIANTS[self.variant].is_encrypted

    def judged(self, budget_s: float | None) -> str:
        """Classify the p99 interval against a budget: within, over or inconclusive."""
        if self.fault is not None:
            return MISSES
        if budget_s is None or self.p99_high_us <= 1e6 * budget_s:
            return MEETS
        return MISSES if self.p99_low_us > 1e6 * budget_s else UNSURE


def at_rate(summary: Summary, rate: float) -> list[Point]:
    """Interpolate each variant's figures at a rate; empty outside the measured rates."""
    sweep = main_sweep(summary)
    below = [one for one in sweep.rates if (one.rate or 0) <= rate][-1:]
    above = [one for one in sweep.rates if (one.rate or 0) >= rate][:1]
    if not below or not above:
        return []
    points, ends = [], below + above
    for variant in (one for one in sweep.variants if one not in TWINS):
        low, high = (scene.of(variant) for scene in ends)
        if low and high:
            columns = zip(_figures(ends[0], low), _figures(ends[1], high), strict=True)
            rates = [one.rate or 0 for one in ends]
            figures = (float(np.interp(rate, rates, two)) for two in columns)
            points.append(Point(variant, words.marks(high), _fault(sweep, high, rate), *figures))
    return points


def _figures(scene: Scene, costs: Costs) -> list[float]:
    """Return the numeric fields of a `Point`, in order, for one measured rate."""
    p99, server = costs.p99_us, costs.server_cores
    # For the uncertainty of CPU use, take the interval of the paired ratio to plaintext. The
    # interval of the variant's absolute CPU time also includes the drift of the machine's speed.
    paired = scene.between(costs.variant, st.PLAIN, st.SERVER_CPU)
    cpu = paired.ratio if paired else costs.server_cpu_us
    figures = [
        *(costs.response_us[0.5], costs.response_us[0.99]),
        *((p99.low, p99.high) if p99 and p99.has_verdict else (None, None)),
        *(costs.cores, server),
        *(
            (server * cpu.low / cpu.median, server * cpu.high / cpu.median)
            if server and cpu and cpu.has_verdict
            else (None, None)
        ),
    ]
    return [math.nan if one is None else one for one in figures]


def _fault(sweep: Sweep, costs: Costs, rate: float) -> str | None:
    if costs.failed or not costs.completed:
        return "messages failed"
    # Also compare with the closed-loop capacity: a rate just above it builds a backlog too slowly
    # to show in one short measurement.
    capacity = sweep.throughput(costs.variant) if sweep.is_capacity else None
    if costs.is_overloaded or costs.unfinished or (capacity and rate > capacity):
        return "overloaded"
    return None


def recommendation(summary: Summary, rate: float | None = None, p99_s: float | None = None) -> str:
    """Recommend a variant for a rate and p99 budget; by default those of the run."""
    sweep = main_sweep(summary)
    p99_s = p99_s or summary.manifest.get("p99_budget_s")
    rate = rate or (sweep.stated.rate if sweep.stated else None)
    if rate is None or not (points := at_rate(summary, rate)):
        return "Recommendation: none, as no rate was offered. Measure with --rate."
    within = f" with p99 within {words.duration(1e6 * p99_s)}" if p99_s else ""
    opening = f"Recommendation for {rate:,.0f} messages/s{within}:"
    if sweep.has_targets:
        return " ".join([opening, *_of_targets(points, p99_s), *_rejections(sweep)])
    cheapest = _cheapest([one for one in points if one.is_encrypted and one.judged(p99_s) == MEETS])
    others = [one for one in points if one not in cheapest]
    choice = _choice(cheapest, points, p99_s) if cheapest else _no_choice(sweep, points, rate)
    return " ".join([opening, choice, *_others(others, p99_s), *_rejections(sweep)])


def _of_targets(points: Sequence[Point], p99_s: float | None) -> Iterator[str]:
    """Name the external endpoints that meet the p99 budget.

    None is called cheapest, because their CPU use is unknown.
    """
    met = [one for one in points if one.judged(p99_s) == MEETS]
    named = [f"{words.way(one.variant)} (p50 {words.duration(one.p50_us)})" for one in met]
    yield f"met by {'; '.join(named)}." if met else "no target is shown to meet it."
    yield from _others([one for one in points if one not in met], p99_s)


def _cheapest(points: Sequence[Point]) -> list[Point]:
    """Return the variant that needs the fewest server cores, and any not measurably costlier."""
    best = min(points, key=lambda one: one.server_cores, default=None)
    return [one for one in points if best and not one.server_low > best.server_high]


def _choice(cheapest: Sequence[Point], points: Sequence[Point], p99_s: float | None) -> str:
    first, *others = cheapest
    named = [f"{words.way(first.variant)} ({first.server_cores:.2f} server cores)"]
    named += [f"{words.way(one.variant)} ({one.server_cores:.2f})" for one in others]
    if others:
        return f"{' or '.join(named)}; no encrypted variant is measurably cheaper."
    rivals = sum(one.is_encrypted and one.judged(p99_s) == MEETS for one in points) > 1
    return f"{named[0]}, the {'cheapest' if rivals else 'only'} encrypted variant that meets it."


def _no_choice(sweep: Sweep, points: Sequence[Point], rate: float) -> str:
    if not (encrypted := [one for one in points if one.is_encrypted]):
        return "no encrypted variant was measured."
    best = max(encrypted, key=lambda one: sweep.throughput(one.variant) or 0)
    capacity = sweep.throughput(best.variant)
    if not capacity or capacity >= rate or not all(one.fault for one in encrypted):
        return "no encrypted variant is shown to meet it."
    return (
        f"no encrypted variant carries it. One server with {words.way(best.variant)} reached "
        f"{words.count(capacity)}/s, so plan for {math.ceil(rate / capacity):,} or more."
    )


def _others(points: Sequence[Point], p99_s: float | None) -> Iterator[str]:
    openings = {
        MEETS: "Server cores of others that meet it:",
        UNSURE: "Inconclusive for",
        MISSES: "Not met by",
    }
    for status, opening in openings.items():
        own = [one for one in points if one.judged(p99_s) == status]
        if named := [f"{words.way(one.variant)} ({_why(one, status)})" for one in own]:
            yield f"{opening} {'; '.join(named)}."


def _why(point: Point, status: str) -> str:
    if status == MEETS:
        return f"{point.server_cores:.2f}"
    if point.fault or math.isnan(point.p99_high_us):
        return point.fault or "too few samples for p99"
    if status == MISSES:
        return f"p99 {words.duration(point.p99_us)}"
    return f"p99 up to {words.duration(point.p99_high_us)}"


def _rejections(sweep: Sweep) -> Iterator[str]:
    rows = sweep.stated.costs if sweep.stated else []
    if share := max((one.rejected / max(1, one.offered) for one in rows), default=0):
        yield f"Up to {words.percent(share)} of the replies were rejections."


def advice(summary: Summary, rate: float, p99_ms: float) -> str:
    """Format all variants' figures at a rate as a table, followed by the recommendation."""
    if not (points := at_rate(summary, rate)):
        rates = ", ".join(words.count(one.rate) for one in main_sweep(summary).rates)
        return (
            f"There is no p99 at {rate:,.0f} messages/s; the measured rates are {rates or 'none'}. "
            f"Measure again with --rate {rate:.0f}."
        )
    rows = [
        [
            words.way(one.variant),
            *map(words.duration, (one.p50_us, one.p99_us, one.p99_high_us)),
            ("unknown" if math.isnan(one.server_cores) else f"{one.server_cores:.2f}") + one.marks,
            one.fault or one.judged(p99_ms / 1e3),
        ]
        for one in points
    ]
    headers = [f"at {rate:,.0f} messages/s", "p50", "p99", "up to", "server cores", "budget"]
    chosen = words.wrapped(recommendation(summary, rate, p99_ms / 1e3))
    return "\n".join([*words.aligned(Grid(headers, rows)), "", *chosen])
