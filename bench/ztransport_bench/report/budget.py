"""The advice for a rate and a latency budget of the reader's choice, as the notebook prints it."""

from __future__ import annotations

import math

from ztransport_bench.analysis import _points, decision
from ztransport_bench.analysis._points import MEETS, MISSES, UNSURE, Point
from ztransport_bench.analysis._reasons import FAILED, OVERLOADED
from ztransport_bench.analysis.statistics import Summary
from ztransport_bench.analysis.sweep import main_sweep
from ztransport_bench.report import _capacities, _recommendation, words
from ztransport_bench.report.words import Grid

__all__ = [
    "FAILED",
    "MEETS",
    "MISSES",
    "OVERLOADED",
    "UNSURE",
    "Point",
    "advice",
    "at_rate",
    "recommendation",
]


def at_rate(summary: Summary, rate: float) -> list[Point]:
    """Interpolate each variant's figures at a rate; empty outside the measured rates."""
    return _points.at_rate(summary, main_sweep(summary), rate)


def recommendation(summary: Summary, rate: float | None = None, p99_s: float | None = None) -> str:
    """Recommend a variant for a rate and p99 budget; by default those of the run."""
    return _recommendation.text(summary, decision.decide(summary, rate, p99_s))


def advice(summary: Summary, rate: float, p99_ms: float) -> str:
    """Format the recommendation for a rate, followed by all variants' figures at that rate."""
    decided = decision.decide(summary, rate, p99_ms / 1e3)
    found = decided._evidence
    statuses = decision.judged(found.points, p99_ms / 1e3)
    rows = [
        [
            words.way(one.variant),
            *map(words.duration, (one.p50_us, one.p99_us, one.p99_high_us)),
            "unknown" if math.isnan(one.server_cores) else f"{one.server_cores:.2f}",
            words.reason(_points.reason(one, MISSES)) if one.fault else statuses[one.variant],
        ]
        for one in found.points
    ]
    headers = [f"at {rate:,.0f} messages/s", "p50", "p99", "up to", "server cores", "budget"]
    parts = [words.wrapped(_recommendation.text(summary, decided))]
    if rows:
        parts.append(words.aligned(words.narrowed(Grid(headers, rows), ["server cores"])))
    if len(found.sweep.rates) > 1:
        remark = words.wrapped(_capacities.remark(found.search))
        parts.append([*words.aligned(_capacities.table(found.search)), *remark])
    return "\n\n".join("\n".join(lines) for lines in parts)
