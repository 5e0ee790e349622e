"""Says what a claim about the p99 rests on: sustained load, or windows that can hide a pause."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.analysis import _points
from ztransport_bench.analysis._tails import Tail
from ztransport_bench.analysis.statistics import Costs, Scene
from ztransport_bench.analysis.sweep import Sweep
from ztransport_bench.report import words

MARK = "*"


def observed(sweep: Sweep, variant: str) -> Iterator[str]:
    """Describe each sustained load of a variant, the one at the lowest rate in full."""
    checks = sweep._sustained(variant)
    for rate, tail in checks[:1]:
        load = f"In {tail.seconds:.3g} s of sustained load at {rate:,.0f}/s, {words.way(variant)}"
        if tail.count:
            slowest = f"{tail.count:,} {sweep.noun} took {words.duration(tail.slowest_us)}"
            yield f"{load} {_outcome(tail)}; the slowest of {slowest}."
        else:
            yield f"{load} completed nothing."
    for rate, tail in checks[1:]:
        yield f"At {rate:,.0f}/s it {_outcome(tail)}."


def _outcome(tail: Tail) -> str:
    p99 = f"a p99 of {words.duration(tail.p99_us)}"
    if tail.lost:
        return f"left {tail.lost:,} unanswered, and had {p99} for the rest"
    if shed := _points.sheds(tail):
        return f"shed {words.percent(*shed.figures)} of the load"
    return f"fell behind, with {p99}" if tail.is_overloaded else f"had {p99}"


def caveat(costs: Costs | None, budget_s: float | None, *, is_checked: bool) -> Iterator[str]:
    """Qualify a p99 within the budget: it was not checked, or the short windows contradict it."""
    if costs is None or (tail := costs.overall) is None or budget_s is None:
        return
    if not is_checked:
        yield (
            f"The p99 of {words.way(costs.variant)} was within {words.duration(1e6 * budget_s)} in "
            f"windows of {words.duration(1e6 * tail.window_s)}, but those can hide a pause: "
            "measure with --rate and --p99 to check."
        )
    elif _points.over_budget(tail, budget_s):
        yield f"Earlier, its short windows had a p99 of {words.duration(tail.p99_us)}."


def cell(costs: Costs) -> str:
    """Format the p99 that a budget is judged by, with a mark if it is of sustained load."""
    if costs.unbroken:
        return f"{MARK}{words.duration(costs.unbroken.p99_us)}"
    return words.supported_duration(costs.overall.p99_interval if costs.overall else None)


def legend(scene: Scene | None) -> str:
    """Explain the mark of `cell`; empty if these results have none."""
    if scene is None or not any(costs.unbroken for costs in scene.costs):
        return ""
    return f"{MARK} marks sustained load. The rest comes from short windows, which can hide pauses."
