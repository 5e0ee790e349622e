"""Says what became of the messages that missed: how many, in which way, and under which load."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ztransport_bench.analysis import missed_messages, terms
from ztransport_bench.analysis.decision import Evidence
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.report import words

LOADS_MAX = 3
"""A server that fails at every rate needs no list of them all."""


def reason(evidence: Evidence, variant: str, found: terms.Reason | None) -> str:
    """Format a reason. For messages that missed, name only the ways in which they did."""
    if found is None or found.cause != terms.MISSED:
        return words.reason(found)
    loads = (one.costs for one in evidence.trials[variant].sustained if one.failure == found)
    tails = [tail for costs in loads for tail in (costs.overall, costs.unbroken) if tail]
    windows = missed_messages.Windows(window for tail in tails for window in tail._windows)
    ways = [*_ways(missed_messages.count_windows(windows, evidence.sweep.budget_s))]
    return f"{words.percent(*found.figures)} {words.listed(ways) or found.cause}"


def sentences(summary: Summary, evidence: Evidence, variant: str, rate: float | None) -> list[str]:
    """Count a variant's misses at the judged rate, and in any other load that lost messages."""
    found: list[str] = []
    for scene in sorted(
        (*summary.scenes, *summary._sustained_loads), key=lambda one: one.rate != rate
    ):
        if (costs := scene.of(variant)) is None:
            continue
        is_judged = scene.rate == rate and scene.workload == evidence.sweep.workload
        if is_judged or costs.failed or (costs.unfinished and not scene.rate):
            budget_s = evidence.sweep.budget_s if is_judged else None
            at = "" if is_judged or not scene.rate else f" at {scene.rate:,.0f}/s"
            found += (
                f"Of {count.offered:,.0f} {evidence.sweep.noun} in {load}{at}, {_counted(ways)}."
                for load, count in _loads(scene, costs, budget_s, summary)
                if (ways := _ways(count))
            )
    return found[:LOADS_MAX]


def _loads(
    scene: Scene, costs: Costs, budget_s: float | None, summary: Summary
) -> Iterator[tuple[str, missed_messages.Count]]:
    if not scene.rate:
        missed = costs.failed + costs.unfinished
        yield (
            "the closed loop",
            missed_messages.Count(costs.offered, missed, 0, failed=costs.failed),
        )
    if tail := costs.unbroken:
        yield (
            f"{tail.seconds:.3g} s of sustained load",
            missed_messages.count_windows(tail._windows, budget_s),
        )
    if costs.overall and not any(scene is own for own in summary._sustained_loads):
        yield "the short windows", missed_messages.count_windows(costs.overall._windows, budget_s)


def _ways(count: missed_messages.Count) -> dict[str, int]:
    ways = {
        "failed": count.failed,
        "unanswered": count.missed - count.failed - count.unsent - count.shed - count.late,
        "unsent": count.unsent,
        "shed": count.shed,
        "late": count.late,
    }
    return {way: round(number) for way, number in ways.items() if round(number) > 0}


def _counted(ways: Mapping[str, int]) -> str:
    def clause(way: str, number: int) -> str:
        verb = "" if way == "failed" else "was " if number == 1 else "were "
        return f"{number:,} {verb}{way}"

    return words.listed([clause(*one) for one in ways.items()])
