"""Which way to encrypt meets a latency budget at a rate, between the rates that were measured."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene, Summary
from ztransport_bench.plan.variants import VARIANTS
from ztransport_bench.report import answer, words
from ztransport_bench.report.words import Grid

__all__ = ["Point", "advice", "at_rate"]


@dataclass(frozen=True, slots=True)
class Point:
    """A variant at a rate. The bounds of `cores` include the noise of the control."""

    variant: str
    p50_us: float
    p99_us: float
    cores: float
    cores_low: float
    cores_high: float
    marks: str


def at_rate(summary: Summary, rate: float) -> list[Point]:
    """Every variant, interpolated linearly. Outside the measured rates there is none."""
    scenes = answer.main_sweep(summary).rates
    below = [one for one in scenes if (one.rate or 0) <= rate][-1:]
    above = [one for one in scenes if (one.rate or 0) >= rate][:1]
    if not below or not above:
        return []
    ends = below + above
    points = []
    for variant in (costs.variant for costs in below[0].costs):
        low, high = (_measured(scene, variant) for scene in ends)
        if low and high:
            rates = [one.rate or 0 for one in ends]
            p50, p99, cores, least, most = (
                float(np.interp(rate, rates, two)) for two in zip(low[0], high[0], strict=True)
            )
            points.append(Point(variant, p50, p99, cores, least, most, high[1]))
    return points


def _measured(scene: Scene, variant: str) -> tuple[list[float], str] | None:
    costs = scene.of(variant)
    if costs is None or costs.cpu_us is None or costs.cores is None:
        return None
    p50, p99, cpu, floor = (
        costs.response_us[0.5],
        costs.response_us[0.99],
        costs.cpu_us,
        scene.floors[st.CPU] or 1,
    )
    if p50 is None or p99 is None:
        return None
    spread = min(cpu.low / cpu.median, 1 / floor), max(cpu.high / cpu.median, floor)
    return [p50, p99, costs.cores, *(costs.cores * one for one in spread)], words.marks(costs)


def advice(summary: Summary, rate: float, p99_ms: float) -> str:
    """A table at a rate, and the cheapest encrypted variant within the budget, or the tied ones."""
    if not (points := at_rate(summary, rate)):
        rates = ", ".join(words.count(one.rate) for one in answer.main_sweep(summary).rates)
        return (
            f"There is no p99 at {rate:,.0f} messages/s; the measured rates are {rates or 'none'}. "
            f"Measure again with --rate {rate:.0f}."
        )
    within = [one for one in points if one.p99_us <= 1e3 * p99_ms and "!" not in one.marks]
    rows = [
        [
            words.way(one.variant),
            *map(words.duration, (one.p50_us, one.p99_us)),
            f"{one.cores:.2f}{one.marks}",
            "within" if one in within else "over",
        ]
        for one in points
    ]
    headers = [f"at {rate:,.0f} messages/s", "p50", "p99", "cores", f"p99 budget of {p99_ms:g} ms"]
    encrypted = [
        one for one in within if one.variant in VARIANTS and VARIANTS[one.variant].is_encrypted
    ]
    return "\n".join([*words.aligned(Grid(headers, rows)), "", _choice(encrypted)])


def _choice(points: list[Point]) -> str:
    if not points:
        return "No encrypted variant meets the budget."
    best = min(points, key=lambda one: one.cores)
    tied = [words.way(one.variant) for one in points if one.cores_low <= best.cores_high]
    if len(tied) > 1:
        return f"These meet the budget and tie in CPU: {'; '.join(tied)}."
    return f"Cheapest within the budget: {tied[0]}."
