"""The highest of several offered rates that each variant carries within a latency budget.

A rate passes by the p99 of all its requests. The limit is uncertain if that p99's interval spans
the budget on either side of it, if only disturbed windows failed, or if a lower rate failed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from ztransport_bench.analysis.statistics import Costs, Summary
from ztransport_bench.report import _choice, _points, _unbroken, words
from ztransport_bench.report._points import MISSES, OVERLOADED, UNSURE, Point
from ztransport_bench.report.sweep import Sweep
from ztransport_bench.report.words import UNKNOWN, Grid


@dataclass(frozen=True, slots=True)
class Step:
    """One variant at one rate: why it failed, and why another run may judge it otherwise."""

    rate: float
    costs: Costs
    failure: str | None
    doubt: str | None


@dataclass(frozen=True, slots=True)
class Limit:
    """A variant's steps, in ascending order of rate."""

    variant: str
    steps: list[Step]
    budget_s: float | None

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
    def noise(self) -> str | None:
        """The evidence that noise decided the limit; None if the limit is clear."""
        if lower := [step for step in self.steps if step.failure and step.rate < self.rate]:
            return f"the lower rate of {lower[-1].rate:,.0f}/s failed ({lower[-1].failure})"
        unsure = (step for step in (self.passed, self.failed) if step and step.doubt)
        return next((f"{step.rate:,.0f}/s is uncertain ({step.doubt})" for step in unsure), None)

    @property
    def is_refuted(self) -> bool:
        """Whether unbroken load only ever failed, although the short windows met the budget.

        They are then no evidence for the lower rates either.
        """
        checks = [step for step in self.steps if step.costs.unbroken]
        if not checks or not all(step.failure for step in checks):
            return False
        short = checks[0].costs.overall
        return not (self.budget_s and short and (short.p99_us or 0) > 1e6 * self.budget_s)


def is_asked(summary: Summary, sweep: Sweep, budget_s: float | None) -> bool:
    """Whether a run asks how much load fits: it has several rates, or a budget and no one rate."""
    asked = summary.manifest["scenario"].get("rates_asked", ())
    return len(sweep.rates) > 1 and (len(asked) > 1 or (not asked and budget_s is not None))


def limits(
    summary: Summary, sweep: Sweep, budget_s: float | None, *, with_unbroken: bool = True
) -> dict[str, Limit]:
    """Judge each variant at each rate that it was offered."""
    found: dict[str, Limit] = {}
    # An open loop batches more than a closed one, so the latter's capacity must not cap a ladder.
    sweep = replace(sweep, is_capacity=False)
    for scene in sweep.rates:
        rate, rows = scene.rate or 0, {costs.variant: costs for costs in scene.costs}
        if with_unbroken:
            points = _points.at_rate(summary, sweep, rate, budget_s)
        else:
            points = _points.interleaved(summary, sweep, rate)
        for point in points:
            costs = rows[point.variant]
            step = Step(rate, costs, *_judged(point, costs, budget_s))
            found.setdefault(point.variant, Limit(point.variant, [], budget_s)).steps.append(step)
    return found


def _judged(point: Point, costs: Costs, budget_s: float | None) -> tuple[str | None, str | None]:
    """Return the failure and the doubt of a `Step`."""
    tail = point.unbroken or costs.overall
    if point.fault or tail is None:
        is_rare = tail and tail.is_overloaded and not (costs.is_overloaded or point.unbroken)
        return point.fault, "most windows kept up" if is_rare and not costs.failed else None
    status = point.judged(budget_s)
    doubt = _spread(point) if status == UNSURE else None
    if budget_s is None or (tail.p99_us or math.inf) <= 1e6 * budget_s:
        return None, doubt
    undisturbed = costs.response_us[0.99] or (0 if costs.invalid_windows else math.inf)
    is_disturbed = undisturbed <= 1e6 * budget_s or not costs.valid
    if status == MISSES and is_disturbed and not point.unbroken:
        doubt = "other programs disturbed it"
    return f"p99 {words.duration(tail.p99_us)}", doubt


def _spread(point: Point) -> str:
    if math.isnan(point.p99_high_us):
        return _points.why(point, UNSURE)
    return f"p99 from {words.duration(point.p99_low_us)} to {words.duration(point.p99_high_us)}"


def _leaders(summary: Summary, sweep: Sweep, budget_s: float | None) -> tuple[Sweep, list[str]]:
    """Return the sweep that compares costs, and the variants that no other clearly outdoes.

    Only the interleaved windows count: unbroken load is a harder test, which one variant takes.
    """
    found = limits(summary, sweep, budget_s, with_unbroken=False)
    names = sweep.candidates(list(found))
    best = max((found[name].rate for name in names), default=0)
    stated = min(best, (sweep.stated.rate or 0) if sweep.stated else 0)
    scene = next((scene for scene in sweep.rates if scene.rate == stated), sweep.rates[0])
    leaders = [name for name in names if found[name].possible_rate >= best]
    working = [name for name in leaders if found[name].steps[0].failure != _points.FAILED]
    return replace(sweep, stated=scene), working or leaders


def unchecked(summary: Summary, sweep: Sweep, budget_s: float | None) -> list[tuple[str, float]]:
    """List the variants and rates that the answer would name, but that had no unbroken load."""
    found, (priced, leaders) = limits(summary, sweep, budget_s), _leaders(summary, sweep, budget_s)
    names = list(found) if sweep.has_targets else _choice.choose(priced, leaders).best[:1]
    # Every target gets its first check before any gets a second.
    own = sorted((found[name] for name in names), key=lambda limit: limit.is_refuted)
    steps = (limit.passed or limit.steps[0] for limit in own)
    return [
        (step.costs.variant, step.rate)
        for step in steps
        if not step.costs.unbroken and step.failure != _points.FAILED
    ]


def sentences(summary: Summary, sweep: Sweep, budget_s: float | None) -> Iterator[str]:
    """Recommend the cheapest of the variants that carry the most, and state its limit."""
    found, (priced, leaders) = limits(summary, sweep, budget_s), _leaders(summary, sweep, budget_s)
    if not found:
        yield "No recommendation: too little was measured."
    elif sweep.has_targets or not any(map(sweep.is_encrypted, leaders)):
        for limit in found.values():
            yield from _of_limit(sweep, limit, budget_s, f"For {words.way(limit.variant)}, the")
    else:
        choice = _choice.choose(priced, leaders)
        limit = found[choice.best[0]]
        if is_able := limit.passed and not limit.is_refuted:
            yield _choice.verdict(priced, choice.best, leaders)
        opening = f"For {words.way(limit.variant)}, the" if choice.best[1:] else "Its"
        yield from _of_limit(sweep, limit, budget_s, opening)
        if is_able:
            yield from _choice.reasons(priced, choice)


def _of_limit(sweep: Sweep, limit: Limit, budget_s: float | None, opening: str) -> Iterator[str]:
    within = f" with p99 within {words.duration(1e6 * budget_s)}" if budget_s else ""
    passed, failed = None if limit.is_refuted else limit.passed, limit.failed
    failure = f"{failed.rate:,.0f}/s failed ({failed.failure})" if failed else "none failed"
    if passed is None:
        yield f"No rate is shown to pass{within} for {words.way(limit.variant)}: {failure}."
    else:
        above = failure if failed else "no higher one was offered"
        highest = f"{passed.rate:,.0f} {sweep.noun} a second"
        yield f"{opening} highest rate{within} is {highest}; {above}."
    if limit.noise and not limit.is_refuted:
        yield f"Noise decided that: {limit.noise}, so another run may find a different limit."
    yield from _unbroken.observed(sweep, limit.variant)
    if passed:
        yield from _unbroken.caveat(passed.costs, budget_s, is_checked=bool(passed.costs.unbroken))


def limit_grid(summary: Summary, sweep: Sweep, budget_s: float | None) -> Grid:
    """Tabulate each variant's highest rate that passed, and the next one with its failure."""

    def rate(step: Step | None) -> str:
        return f"{_unbroken.MARK * bool(step.costs.unbroken)}{step.rate:,.0f}" if step else "none"

    rows = [
        [
            words.way(name),
            "not shown" if limit.is_refuted else rate(limit.passed),
            rate(limit.failed),
            _decider(limit),
        ]
        for name, limit in limits(summary, sweep, budget_s).items()
    ]
    within = f", p99 within {words.duration(1e6 * budget_s)}" if budget_s else ""
    return Grid([f"{sweep.noun}/s{within}", "highest passed", "next failed", "decided by"], rows)


def _decider(limit: Limit) -> str:
    if limit.noise and not limit.is_refuted:
        return "noise"
    failure = (limit.failed.failure if limit.failed else None) or ""
    return "load generator" if failure == _points.GENERATOR_BEHIND else failure


def rate_grid(sweep: Sweep, variants: Sequence[str]) -> Grid:
    """Tabulate the p99 of all requests, with a row for each offered rate."""
    rows = [
        [
            f"{scene.rate:,.0f}/s",
            *(_p99(sweep, scene.of(name), scene.rate or 0) for name in variants),
        ]
        for scene in sweep.rates
    ]
    return Grid(["p99 latency at", *map(words.heading, variants)], rows)


def _p99(sweep: Sweep, costs: Costs | None, rate: float) -> str:
    if costs is None or (tail := costs.unbroken or costs.overall) is None:
        return UNKNOWN
    is_behind = tail.is_overloaded if costs.unbroken else sweep.falls_behind(costs, rate)
    text = OVERLOADED if is_behind else "failed" if tail.lost else words.duration(tail.p99_us)
    return _unbroken.MARK * bool(costs.unbroken) + text
