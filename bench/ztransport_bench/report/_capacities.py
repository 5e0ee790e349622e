"""The sentences and tables on how much load each variant carries."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.analysis import _points, _reasons, _staircase
from ztransport_bench.analysis._capacity import Capacity, Search
from ztransport_bench.analysis._ladder import Limit, Step
from ztransport_bench.analysis.statistics import Costs
from ztransport_bench.analysis.sweep import Sweep
from ztransport_bench.report import _sustained_load, words
from ztransport_bench.report._added_costs import NO_COST
from ztransport_bench.report.words import UNKNOWN, Grid

STAIRCASE = (
    "At these rates three of four short windows pass, so some requests are late. They compare the "
    "variants and promise no p99. Rates drift with the machine more than shares do."
)
LADDER = "Every row is judged by short windows, which can hide a pause."


def within(sweep: Sweep) -> str:
    """Name the budget, as the end of a clause; empty if there is none."""
    return f" with p99 within {words.duration(1e6 * sweep.budget_s)}" if sweep.budget_s else ""


def shares(search: Search) -> Iterator[str]:
    """State each variant's share of the baseline's capacity, if a staircase found any."""
    found = {name: search.capacity(name) for name in search.steps if name != search.baseline}
    known = [(words.named(name), share(own)) for name, own in found.items() if own.share]
    if known:
        (name, first), *others = known
        parts = [f"{name} carries {first}", *map(" ".join, others)]
        whole = f"{words.way(search.baseline)}'s capacity{within(search.sweep)}"
        yield f"Of {whole}, {words.listed(parts)}."
    if equal := [words.named(name) for name in found if _may_be_equal(search, name)]:
        yield f"For {words.listed(equal)}, the interval includes 100 %: {NO_COST}."


def _may_be_equal(search: Search, variant: str) -> bool:
    ratio = _staircase.ratio(search.steps[variant], search.steps.get(search.baseline, []))
    return ratio is not None and ratio.has_verdict and not ratio.excludes_one


def share(own: Capacity) -> str:
    """Format a share of the baseline's capacity, with its bounds if it has both."""
    if own.share is None:
        return UNKNOWN
    low, high = own.share_low, own.share_high
    bounds = f" ({100 * low:,.0f} to {100 * high:,.0f})" if low and high and low < high else ""
    return f"{100 * own.share:,.0f} %{bounds}"


def cells(own: Capacity | None) -> list[str]:
    """Format a capacity's rate and share."""
    if own is None or own.rate is None:
        return ["none" if own else UNKNOWN, UNKNOWN]
    return [words.count(own.rate), share(own)]


def limit(search: Search, variant: str, opening: str) -> Iterator[str]:
    """State a variant's highest listed rate, or that it has no rate at all."""
    sweep, name = search.sweep, words.way(variant)
    if search.steps:
        if search.capacity(variant).rate is None:
            yield f"No rate passed{within(sweep)} for {name}: {_limited_by(search, variant)}."
        return
    own = search.limits[variant]
    failure = _failure(own.failed) if own.failed else "no higher one was offered"
    if search.refutation(variant):
        yield f"No rate is shown to pass{within(sweep)} for {name}."
    elif own.passed is None:
        yield f"No rate is shown to pass{within(sweep)} for {name}: {failure}."
    else:
        highest = f"{own.rate:,.0f} {sweep.noun} a second"
        yield f"{opening} highest rate{within(sweep)} in short windows is {highest}; {failure}."
        yield from _noise(own)


def _failure(step: Step) -> str:
    return f"{step.rate:,.0f}/s failed ({words.reason(step.failure)})"


def _noise(own: Limit) -> Iterator[str]:
    if step := own.noisy:
        cause = f"{step.rate:,.0f}/s is uncertain ({words.reason(step.doubt)})"
        cause = f"the lower rate of {_failure(step)}" if step.rate < own.rate else cause
        yield f"Noise decided that: {cause}, so another run may find a different limit."


def planning(search: Search, variant: str) -> Iterator[str]:
    """State the rate to plan with, and the sustained load that it rests on."""
    sweep, most = search.sweep, search.capacity(variant).rate
    failed = [rate for rate, _ in sweep._sustained(variant)]
    if rate := search.sustained_rate(variant):
        yield f"Plan with {rate:,.0f} {sweep.noun} a second for {words.named(variant)}."
    elif failed and failed[0] <= (most or failed[0]):
        lower = f"--rate {failed[0] / 2:.0f}"
        yield f"No rate to plan with: sustained load failed. Look for pauses, or try {lower}."
    elif most:
        yield "No rate to plan with: short windows can hide a pause, and sustained load is missing."
    yield from _sustained_load.observed(sweep, variant)


def table(search: Search) -> Grid:
    """Tabulate each variant's capacity, all by the same test."""
    sweep = search.sweep
    budget = within(sweep).replace(" with", ",", 1)
    if search.steps:
        headers = [f"capacity{budget}", "share (95 %)", f"{sweep.noun}/s", "limited by"]
        return Grid(headers, [_staircase_row(search, name) for name in search.steps])
    headers = [f"{sweep.noun}/s{budget}", "highest passed", "next failed", "decided by"]
    return Grid(headers, list(map(_ladder_row, search.limits.values())))


def remark(search: Search) -> str:
    """Say how to read the `table`."""
    return STAIRCASE if search.steps else LADDER


def _staircase_row(search: Search, name: str) -> list[str]:
    own, rate = search.capacity(name), _staircase.rate(search.steps[name])
    shown = words.supported(rate, 2) if rate else "none"
    return [words.way(name), share(own), shown, _limited_by(search, name)]


def _limited_by(search: Search, name: str) -> str:
    cause = _staircase.limited_by(search.steps[name]) or "nothing failed"
    return {_reasons.GENERATOR_BEHIND: "load generator", _reasons.SHEDS: "shedding"}.get(
        cause, cause
    )


def _ladder_row(own: Limit) -> list[str]:
    rates = (f"{step.rate:,.0f}" if step else "none" for step in (own.passed, own.failed))
    failure = words.reason(own.failed.failure) if own.failed else ""
    decider = "load generator" if failure == _reasons.GENERATOR_BEHIND else failure
    return [words.way(own.variant), *rates, "noise" if own.noisy else decider]


def p99_by_rate(sweep: Sweep) -> Grid:
    """Tabulate the p99 of all requests in the short windows, with a row for each offered rate."""
    rows = [
        [f"{rate:,.0f}/s", *(_p99(sweep, scene.of(name), rate) for name in sweep.columns)]
        for scene in sweep.rates
        if (rate := scene.rate)
    ]
    return Grid(["p99 latency at", *map(words.heading, sweep.columns)], rows)


def _p99(sweep: Sweep, costs: Costs | None, rate: float) -> str:
    if costs is None or (tail := costs.overall) is None:
        return UNKNOWN
    if sweep.falls_behind(costs, rate):
        return _reasons.OVERLOADED
    if shed := _points.sheds(tail):
        return words.reason(shed)
    return "failed" if tail.lost else words.duration(tail.p99_us)
