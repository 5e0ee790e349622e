"""Says what TLS adds to the tail of the latency, and what that tail leaves out."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from ztransport_bench.report.format import cells, words
from ztransport_bench.report.tables import summary_tables
from ztransport_bench.report.text import cpu_costs
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.sweep import Sweep, tail_metric

_APART_FACTOR = 3.0
"""The machine's stalls seldom put this factor between the intervals of two variants' p99."""


def sentences(sweep: Sweep) -> Iterator[str]:
    """Describe the tail of the summary's table."""
    scene = sweep.stated
    if scene is None:
        return
    if clause := added_clause(sweep):
        yield f"{words.capitalised(clause)}."
    yield from priority_notes([scene], tail_metric([scene]))
    yield from hidden_p99_note(sweep)


def added_clause(sweep: Sweep) -> str:
    """Say what TLS and its rival add to the tail at the stated rate; empty if that is unknown."""
    scene = sweep.stated
    variant = sweep.main_encrypted
    if scene is None or variant is None:
        return ""
    metric = tail_metric([scene])
    name = cpu_costs.name(sweep, variant)
    return cpu_costs.added_clause(sweep, scene, variant, name, f" to the {metric}", metric)


def priority_notes(scenes: Collection[Scene], metric: str = st.P99) -> Iterator[str]:
    """Say what a percentile leaves out in those of the results that had a high priority."""
    raised = [scene for scene in scenes if scene.has_high_priority]
    effect = f"this {metric} leaves out the delays of other programs"
    if raised and len(raised) == len(scenes):
        yield f"At high priority, {effect}."
    elif raised:
        rates = words.listed(list(dict.fromkeys(f"{scene.rate or 0:,.0f}/s" for scene in raised)))
        yield f"The load had high priority at {rates}, so there {effect}."


def hidden_p99_note(sweep: Sweep, *, is_brief: bool = False) -> Iterator[str]:
    """Name a p99 that is far above another variant's, which a table of p90s would hide."""
    scene = sweep.stated
    if scene is None or st.P99 in summary_tables.latency_metrics(sweep, [scene], is_brief=is_brief):
        return
    bounds = {}
    for costs in scene.costs:
        interval = cells.p99_interval(costs)
        if interval and not scene.obstacle(costs.variant):
            bounds[costs.variant] = interval
    if not bounds:
        return
    worst = max(bounds, key=lambda variant: bounds[variant][0])
    best = min(bounds, key=lambda variant: bounds[variant][1])
    if bounds[worst][0] > _APART_FACTOR * bounds[best][1]:
        figures = []
        for variant in (worst, best):
            cell = cells.cell_of(scene, variant, st.P99)
            interval_text = cells.text(cell, cells.unit_of([cell], st.P99))
            figures.append(f"{interval_text} with {words.named(variant, scene.tls_owner)}")
        yield f"The p90 hides rare delays: the p99 is {words.listed(figures)}."
