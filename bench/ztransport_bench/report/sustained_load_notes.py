"""Says what a claim about the p99 rests on: sustained load, or windows that can hide a pause."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.analysis import terms
from ztransport_bench.analysis.decision import Evidence
from ztransport_bench.analysis.statistics import Scene
from ztransport_bench.analysis.tails import Tail
from ztransport_bench.analysis.validity import SATURATED_SHARE
from ztransport_bench.report import words

CUT = "Send a folder of files, which may repeat, or lower the rate."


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
        if tail.is_cut:
            planned = f"{tail._planned_s:.3g} s"
            yield f"That load was shortened from {planned}: its messages must fit in memory."
        if load.doubt and not load.is_stalled:
            yield f"It is too short to confirm a budget. {CUT}"


def with_background(evidence: Evidence) -> Iterator[str]:
    """State the CPU time that includes background work, for each variant that has one."""
    figures = [
        f"{words.duration(load.tail.server_cpu_us)} with {words.way(name)} at {load.rate:,.0f}/s"
        for name, trials in evidence.trials.items()
        for load in trials.sustained[:1]
        if load.tail.server_cpu_us
    ]
    if figures:
        yield (
            f"Under sustained load, which includes the background work, the server CPU time for a "
            f"{evidence.sweep.noun[:-1]} was {words.listed(figures)}."
        )
    loads = (load for trials in evidence.trials.values() for load in trials.sustained[:1])
    if any(_fills_a_core(load.tail) for load in loads):
        yield "That filled a core, so the work may be piling up: see the memory on the page."


def _fills_a_core(tail: Tail) -> bool:
    return (tail.server_cpu_us or 0) * tail.count / 1e6 >= SATURATED_SHARE * tail.seconds


def _outcome(tail: Tail, failure: terms.Reason | None) -> str:
    p99 = f"a p99 of {words.duration(tail.p99_us)}"
    if not tail.count:
        return "completed nothing"
    if tail.lost:
        counts = {"unanswered": tail.lost - tail._unsent, "unsent": tail._unsent}
        lost = words.listed([f"{count:,} {fate}" for fate, count in counts.items() if count])
        return f"left {lost}, and had {p99} for the rest"
    if failure and failure.cause == terms.SHEDS:
        return f"shed {words.percent(*failure.figures)} of the load"
    if failure and failure.cause == terms.REJECTS:
        return f"rejected {words.percent(*failure.figures)} of the load, with {p99}"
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


def legend(scene: Scene | None) -> str:
    """Set the p99 of sustained load apart from a table's; empty if these results have none."""
    figures = [
        f"{words.duration(costs.unbroken.p99_us)} with {words.way(costs.variant)}"
        for costs in (scene.costs if scene else ())
        if costs.unbroken
    ]
    if not figures:
        return ""
    return f"These short windows can hide pauses. Sustained p99: {'; '.join(figures)}."
