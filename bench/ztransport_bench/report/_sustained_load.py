"""Says what a claim about the p99 rests on: sustained load, or windows that can hide a pause."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.analysis import _reasons
from ztransport_bench.analysis._tails import Tail
from ztransport_bench.analysis.decision import Evidence
from ztransport_bench.analysis.statistics import Costs, Scene
from ztransport_bench.report import words

MARK = "*"


def observed(evidence: Evidence, variant: str) -> Iterator[str]:
    """Describe each sustained load of a variant, the one at the lowest rate in full."""
    for number, load in enumerate(evidence.trials[variant].sustained):
        tail, outcome = load.tail, _outcome(load.tail, load.failure)
        if number:
            yield f"At {load.rate:,.0f}/s it {outcome}."
            continue
        if tail.count:
            outcome += f"; the slowest of {tail.count:,} {evidence.sweep.noun} took "
            outcome += words.duration(tail.slowest_us)
        opening = f"In {tail.seconds:.3g} s of sustained load at {load.rate:,.0f}/s"
        yield f"{opening}, {words.way(variant)} {outcome}."


def _outcome(tail: Tail, failure: _reasons.Reason | None) -> str:
    p99 = f"a p99 of {words.duration(tail.p99_us)}"
    if not tail.count:
        return "completed nothing"
    if tail.lost:
        return f"left {tail.lost:,} unanswered, and had {p99} for the rest"
    if failure and failure.cause == _reasons.SHEDS:
        return f"shed {words.percent(*failure.figures)} of the load"
    return f"fell behind, with {p99}" if tail.is_overloaded else f"had {p99}"


def caveat(evidence: Evidence, variant: str) -> Iterator[str]:
    """Qualify a p99 within the budget: it was not checked, or the short windows contradict it."""
    budget_s, short = evidence.sweep.budget_s, evidence.trials[variant].short
    if not (budget_s and short):
        return
    nearest = min(short, key=lambda trial: abs(trial.rate - (evidence.rate or 0)))
    if not evidence.points[variant].unbroken:
        yield (
            f"The p99 of {words.way(variant)} was within {words.duration(1e6 * budget_s)} in "
            f"windows of {words.duration(1e6 * nearest.tail.window_s)}, but those can hide a "
            "pause: measure with --rate and --p99 to check."
        )
    elif nearest.failure:
        yield f"Earlier, its short windows had a p99 of {words.duration(nearest.tail.p99_us)}."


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
