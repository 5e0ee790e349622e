"""The recommendation: which encrypted variant carries a rate within a latency budget, and why.

`_points` judges the variants at one rate and `_ladder` at several, and `_choice` decides among
those that pass. Only unbroken load supports a promise about the p99.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from ztransport_bench.analysis.statistics import Summary
from ztransport_bench.plan.variants import TWINS
from ztransport_bench.report import _choice, _ladder, _points, _unbroken, words
from ztransport_bench.report._points import FAILED, MEETS, MISSES, OVERLOADED, UNSURE, Point
from ztransport_bench.report.sweep import (
    CLUSTER_ECHO,
    CLUSTER_LARGE,
    MAIN_WORKLOADS,
    Sweep,
    main_sweep,
    sweep_of,
)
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
    budget_s = summary.manifest.get("p99_budget_s")
    return _points.at_rate(summary, main_sweep(summary), rate, budget_s)


def next_check(summary: Summary) -> tuple[str, str, float] | None:
    """Return the workload, variant and rate that still need unbroken load for the run's verdict."""
    sweep, budget_s = main_sweep(summary), summary.manifest.get("p99_budget_s")
    unchecked = _ladder.unchecked if _ladder.is_asked(summary, sweep, budget_s) else _unchecked
    return next(((sweep.workload, *check) for check in unchecked(summary, sweep, budget_s)), None)


def _unchecked(summary: Summary, sweep: Sweep, budget_s: float | None) -> list[tuple[str, float]]:
    """List each target, or else the most promising variant, unless it has had unbroken load."""
    rate = _stated_rate(sweep)
    points = {point.variant: point for point in _points.at_rate(summary, sweep, rate, budget_s)}
    candidates = sweep.candidates(list(points))
    names = [name for name in candidates if points[name].fault != FAILED]
    if sweep.has_targets:
        return [(name, rate) for name in names if not points[name].unbroken]
    if any(points[name].unbroken for name in candidates):
        return []
    carrying = [name for name in names if not points[name].fault]
    hopeful = [name for name in names if points[name].judged(budget_s) != MISSES]
    return [(name, rate) for name in _choice.choose(sweep, hopeful or carrying or names).best[:1]]


def recommendation(summary: Summary, rate: float | None = None, p99_s: float | None = None) -> str:
    """Recommend a variant for a rate and p99 budget; by default those of the run."""
    sweep, advice = main_sweep(summary), list[str]()
    p99_s = p99_s or summary.manifest.get("p99_budget_s")
    if not rate and _ladder.is_asked(summary, sweep, p99_s):
        return " ".join([*_ladder.sentences(summary, sweep, p99_s), *_rejections(sweep)])
    rate = rate or _stated_rate(sweep)
    points = _points.at_rate(summary, sweep, rate, p99_s)
    # In an interrupted round, a variant must not win because it was the first to be measured.
    is_partial = len(points) < len({*sweep.variants} - {*TWINS})
    if not points or (is_partial and not summary.manifest["complete"]):
        points, p99_s = list(_points.by_throughput(summary, sweep, rate)), None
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
    able = _able(offered, p99_s)
    if sweep.has_targets:
        yield _of_targets(list(able.values()), load)
    elif not able:
        yield _no_choice(sweep, offered, rate, load)
    else:
        yield from _of_choice(summary, sweep, able, rate, p99_s)
        return
    checked = (list(_unbroken.observed(sweep, name)) for name in sweep.candidates(sweep.variants))
    # Variants share their handler, so describing one is enough. Targets share nothing.
    for sentences in list(filter(None, checked))[: None if sweep.has_targets else 1]:
        yield from sentences
    for point in [point for point in able.values() if not point.unbroken][:1]:
        yield from _caveat(sweep, point, p99_s)


def _of_choice(
    summary: Summary, sweep: Sweep, able: dict[str, Point], rate: float, p99_s: float | None
) -> Iterator[str]:
    """Name the cheapest of the `able` variants, with the evidence for its p99 and its cost."""
    choice = _choice.choose(sweep, list(able))
    best = max((able[name] for name in choice.best), key=lambda point: bool(point.unbroken))
    yield _choice.verdict(sweep, choice.best, list(able))
    if rate != _stated_rate(sweep):
        yield f"It carries {rate:,.0f} {sweep.noun} a second."
    if p99_s and best.unbroken:
        subject = f"With {words.way(best.variant)}, the" if choice.best[1:] else "Its"
        yield f"{subject} p99 stays within {words.duration(1e6 * p99_s)}."
    yield from _unbroken.observed(sweep, best.variant)
    yield from _caveat(sweep, best, p99_s)
    yield from _choice.reasons(sweep, choice)
    if sweep.workload != CLUSTER_LARGE:
        yield from _at_large_size(summary, choice, list(able))


def _able(offered: Sequence[Point], p99_s: float | None) -> dict[str, Point]:
    """Return the variants that may be recommended.

    All variants run the same handler. Once unbroken load has failed for one, another must not win
    by its short windows, which would hide the same pause.
    """
    is_refuted = any(point.unbroken and point.judged(p99_s) != MEETS for point in offered)
    meeting = (point for point in offered if point.judged(p99_s) == MEETS)
    return {point.variant: point for point in meeting if point.unbroken or not is_refuted}


def _caveat(sweep: Sweep, point: Point, p99_s: float | None) -> Iterator[str]:
    costs = sweep.stated.of(point.variant) if sweep.stated else None
    return _unbroken.caveat(costs, p99_s, is_checked=bool(point.unbroken))


def _at_large_size(summary: Summary, choice: _choice.Choice, able: list[str]) -> Iterator[str]:
    large = sweep_of(summary, CLUSTER_LARGE)
    points = _points.interleaved(summary, large, _stated_rate(large))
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


def _no_choice(sweep: Sweep, encrypted: Sequence[Point], rate: float, load: str) -> str:
    if not encrypted:
        return "No recommendation: no encrypted variant was measured."
    # An overloaded open loop may achieve more than a closed loop with few messages in flight.
    scenes = filter(None, (sweep.closed, *sweep.rates))
    rows = [own for scene in scenes for one in encrypted if (own := scene.of(one.variant))]
    reached = ((one.throughput.median, one.variant) for one in rows if one.throughput)
    capacity, best = max(reached, default=(0.0, ""))
    is_known = any(_points.is_exhausted(sweep, one) for one in rows if one.variant == best)
    if not is_known or capacity >= rate or not all(one.fault for one in encrypted):
        return f"No encrypted variant is shown to carry {load}."
    return (
        f"No encrypted variant carries {load}. One server with {words.way(best)} reached "
        f"{words.count(capacity)}/s, so plan for {math.ceil(rate / capacity):,} or more."
    )


def _ruled_out(points: Sequence[Point], p99_s: float | None) -> Iterator[str]:
    for status, opening in ((UNSURE, "Inconclusive for"), (MISSES, "Ruled out:")):
        own = [one for one in points if one.judged(p99_s) == status]
        if named := [f"{words.way(one.variant)} ({_points.why(one, status)})" for one in own]:
            yield f"{opening} {'; '.join(named)}."


def _rejections(sweep: Sweep) -> Iterator[str]:
    rows = sweep.stated.costs if sweep.stated else []
    if share := max(map(_points.rejected, rows), default=0):
        yield f"Up to {words.percent(share)} of the replies were rejections."


def advice(summary: Summary, rate: float, p99_ms: float) -> str:
    """Format the recommendation for a rate, followed by all variants' figures at that rate."""
    sweep, p99_s = main_sweep(summary), p99_ms / 1e3
    points = _points.at_rate(summary, sweep, rate, p99_s)
    points = points or list(_points.by_throughput(summary, sweep, rate))
    able = _able(points, p99_s)

    def status(point: Point) -> str:
        judged = point.judged(p99_s)
        return UNSURE if judged == MEETS and point.variant not in able else judged

    rows = [
        [
            words.way(one.variant),
            *map(words.duration, (one.p50_us, one.p99_us, one.p99_high_us)),
            "unknown" if math.isnan(one.server_cores) else f"{one.server_cores:.2f}",
            one.fault or status(one),
        ]
        for one in points
    ]
    headers = [f"at {rate:,.0f} messages/s", "p50", "p99", "up to", "server cores"]
    table = words.narrowed(Grid([*headers, "budget"], rows), ["server cores"])
    chosen = words.wrapped(recommendation(summary, rate, p99_s))
    lines = [*chosen, "", *words.aligned(table)]
    if len(sweep.rates) > 1:
        lines += ["", *words.aligned(_ladder.limit_grid(summary, sweep, p99_s))]
        lines += words.wrapped(_unbroken.legend(sweep.rates))
    return "\n".join(lines)
