"""Says what became of the messages that missed: how many, in which way, and under which load."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ztransport_bench.report.format import words
from ztransport_bench.stats import missed_messages, terms
from ztransport_bench.stats.statistics import Costs, Scene, Summary
from ztransport_bench.verdict.judged import Evidence

LOADS_MAX = 3
"""The most loads that get a sentence. A server that fails at every rate needs no list of all."""


def reason(evidence: Evidence, variant: str, failure: terms.Reason | None) -> str:
    """Format a reason. For messages that missed, name only the fates that they really met."""
    if failure is None or failure.cause != terms.MISSED:
        return words.reason(failure)
    tails = []
    for load in evidence.trials[variant].sustained:
        if load.failure == failure:
            tails += [tail for tail in (load.costs.overall, load.costs.sustained) if tail]
    windows = missed_messages.Windows(window for tail in tails for window in tail.windows)
    fates = _count_by_fate(missed_messages.count_windows(windows, evidence.sweep.budget_s))
    return f"{words.percent(*failure.figures)} {words.listed(list(fates)) or failure.cause}"


def sentences(summary: Summary, evidence: Evidence, variant: str, rate: float | None) -> list[str]:
    """Count a variant's misses at the judged rate, and in any other load that lost messages."""
    sweep = evidence.sweep
    scenes = [*summary.scenes, *summary.sustained_loads]
    scenes.sort(key=lambda scene: scene.rate != rate)  # The judged rate comes first.
    texts = []
    for scene in scenes:
        costs = scene.of(variant)
        if costs is None:
            continue
        is_judged = scene.rate == rate and scene.workload == sweep.workload
        # At an offered rate, mere overload leaves messages unfinished.
        has_losses = costs.failed or (costs.unfinished and not scene.rate)
        if not (is_judged or has_losses):
            continue
        budget_s = sweep.budget_s if is_judged else None
        at_rate = f" at {scene.rate:,.0f}/s" if scene.rate and not is_judged else ""
        for load, count in _count_by_load(scene, costs, budget_s, summary):
            if fates := _count_by_fate(count):
                messages = f"{count.offered:,.0f} {sweep.noun}"
                texts.append(f"Of {messages} in {load}{at_rate}, {_describe_fates(fates)}.")
    return texts[:LOADS_MAX]


def _count_by_load(
    scene: Scene, costs: Costs, budget_s: float | None, summary: Summary
) -> Iterator[tuple[str, missed_messages.Count]]:
    """Yield the name of each kind of load that a variant had in a scene, and its misses."""
    if not scene.rate:
        missed = costs.failed + costs.unfinished
        count = missed_messages.Count(costs.offered, missed, stalled=0, failed=costs.failed)
        yield "the closed loop", count
    if tail := costs.sustained:
        count = missed_messages.count_windows(tail.windows, budget_s)
        yield f"{tail.seconds:.3g} s of sustained load", count
    # A sustained load at a rate of its own is a scene without short windows.
    is_only_sustained = any(scene is sustained for sustained in summary.sustained_loads)
    if costs.overall and not is_only_sustained:
        yield "the short windows", missed_messages.count_windows(costs.overall.windows, budget_s)


def _count_by_fate(count: missed_messages.Count) -> dict[str, int]:
    """Split the missed messages by what became of them, without the fates that none met."""
    fates = {
        "failed": count.failed,
        "unanswered": count.missed - count.failed - count.unsent - count.shed - count.late,
        "unsent": count.unsent,
        "shed": count.shed,
        "late": count.late,
    }
    return {fate: round(number) for fate, number in fates.items() if round(number) > 0}


def _describe_fates(fates: Mapping[str, int]) -> str:
    """Format the counts as a clause: "3 failed and 1 was late"."""
    clauses = []
    for fate, number in fates.items():
        if fate == "failed":
            clauses.append(f"{number:,} failed")
        elif number == 1:
            clauses.append(f"1 was {fate}")
        else:
            clauses.append(f"{number:,} were {fate}")
    return words.listed(clauses)
