"""Says what a claim about the p99 rests on: sustained load, or windows that can hide a pause."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.record.validity import SATURATED_SHARE
from ztransport_bench.report.format import words
from ztransport_bench.stats import terms
from ztransport_bench.stats.sweep import Sweep
from ztransport_bench.stats.tails import Tail
from ztransport_bench.verdict.judged import Evidence

CUT = "Send a folder of files, which may repeat, or lower the rate."
"""The remedy for a sustained load that was shortened so that its messages fit in memory."""


def observed(evidence: Evidence, variant: str) -> Iterator[str]:
    """Describe each sustained load of a variant, the one at the lowest rate in full."""
    for number, load in enumerate(evidence.trials[variant].sustained):
        tail = load.tail
        outcome = _describe_outcome(tail, load.failure)
        if number > 0:
            yield f"At {load.rate:,.0f}/s it {outcome}."
            continue
        if tail.count:
            outcome += f"; the slowest of {tail.count:,} {evidence.sweep.noun} took "
            outcome += words.duration(tail.slowest_us)
        opening = f"In {tail.seconds:.3g} s of sustained load at {load.rate:,.0f}/s"
        yield f"{opening}, {words.way(variant, evidence.sweep.tls_owner)} {outcome}."
        if tail.is_cut:
            planned = f"{tail.planned_s:.3g} s"
            yield f"That load was shortened from {planned}: its messages must fit in memory."
        if load.doubt and not load.is_stalled:
            yield "It is too short to confirm a budget."
            if tail.is_cut:
                yield CUT


def with_background(evidence: Evidence) -> Iterator[str]:
    """State the CPU time that includes background work, at each variant's lowest sustained rate."""
    loads = {
        variant: trials.sustained[0]
        for variant, trials in evidence.trials.items()
        if trials.sustained
    }
    figures = []
    for variant, load in loads.items():
        if load.tail.server_cpu_us:
            cpu_time = words.duration(load.tail.server_cpu_us)
            name = words.way(variant, evidence.sweep.tls_owner)
            figures.append(f"{cpu_time} with {name} at {load.rate:,.0f}/s")
    if figures:
        singular_noun = evidence.sweep.singular_noun
        yield (
            "Under sustained load, which includes the background work, the server CPU time for a "
            f"{singular_noun} was {words.listed(figures)}."
        )
    if any(_fills_a_core(load.tail) for load in loads.values()):
        yield "That filled a core, so the work may be piling up: see the memory on the page."


def _fills_a_core(tail: Tail) -> bool:
    cpu_s = (tail.server_cpu_us or 0) * tail.count / 1e6
    return cpu_s >= SATURATED_SHARE * tail.seconds


def _describe_outcome(tail: Tail, failure: terms.Reason | None) -> str:
    p99 = f"a p99 of {words.duration(tail.p99_us)}"
    if not tail.count:
        return "completed nothing"
    if tail.lost:
        counts = {"unanswered": tail.lost - tail.unsent, "unsent": tail.unsent}
        lost = words.listed([f"{count:,} {fate}" for fate, count in counts.items() if count])
        return f"left {lost}, and had {p99} for the rest"
    if failure and failure.cause == terms.SHEDS:
        return f"shed {words.percent(*failure.figures)} of the load"
    if failure and failure.cause == terms.REJECTS:
        return f"rejected {words.percent(*failure.figures)} of the load, with {p99}"
    return f"fell behind, with {p99}" if tail.is_overloaded else f"had {p99}"


def caveat(evidence: Evidence, variant: str) -> Iterator[str]:
    """Qualify a p99 within the budget if it had no sustained load, or short windows missed it."""
    budget_s = evidence.sweep.budget_s
    short_trials = evidence.trials[variant].short
    if not (budget_s and short_trials):
        return
    nearest = min(short_trials, key=lambda trial: abs(trial.rate - (evidence.rate or 0)))
    if not evidence.points[variant].sustained:
        name = words.way(variant, evidence.sweep.tls_owner)
        yield (
            f"The p99 of {name} was within {words.duration(1e6 * budget_s)} in "
            f"windows of {words.duration(1e6 * nearest.tail.window_s)}, but those can hide a "
            "pause: measure with --rate and --p99 to check."
        )
    elif nearest.failure:
        yield (
            f"Its short windows alone had a p99 of {words.duration(nearest.tail.p99_us)}, but a "
            "few stalls decide that, and the sustained load overrules them."
        )


def tail_notes(sweep: Sweep) -> Iterator[str]:
    """State the sustained p99s, since the table's short windows can hide pauses."""
    rows = sweep.stated.costs if sweep.stated else []
    figures = []
    for costs in rows:
        if costs.sustained:
            p99 = words.duration(costs.sustained.p99_us)
            figures.append(f"{p99} with {words.way(costs.variant, sweep.tls_owner)}")
    if figures:
        yield f"These short windows can hide pauses. The sustained p99 was {words.listed(figures)}."
