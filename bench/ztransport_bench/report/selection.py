"""Selects the results that a summary shows or rests on."""

from __future__ import annotations

from dataclasses import replace

from ztransport_bench.report.tables import summary_tables, workload_tables
from ztransport_bench.report.tables.summary_tables import IsReady, Table, always_ready
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import (
    CLUSTER_DEEP,
    CLUSTER_ECHO,
    CLUSTER_JSON,
    CLUSTER_LARGE,
    CLUSTER_PUBLISH,
    CLUSTER_REPLICATED,
    Sweep,
    sweep_of,
)

PHRASES = {
    CLUSTER_DEEP: "with 1,024 in flight",
    CLUSTER_JSON: "with a JSON handler",
    CLUSTER_PUBLISH: "with publishing",
    CLUSTER_REPLICATED: "with 3 brokers",
    CLUSTER_LARGE: "with 64 KiB messages",
}
"""The other workloads of a default run that its advice speaks of."""


def is_default_run(summary: Summary, sweep: Sweep) -> bool:
    """Whether a profile chose the workloads, as in `make bench` and a bare `bench run`."""
    return sweep.workload == CLUSTER_ECHO and bool(summary.scenario.shown)


def main_closed_scenes(summary: Summary, sweep: Sweep) -> list[Scene]:
    """Return the closed loops of the main table.

    A default run has a second concurrency, unless a budget needs that column for the p99.
    """
    scenes = [sweep.closed]
    if is_default_run(summary, sweep) and not sweep.budget_s:
        scenes.append(sweep_of(summary, CLUSTER_DEEP).closed)
    return [scene for scene in scenes if scene]


def _other_sweeps(summary: Summary, main: Sweep) -> list[Sweep]:
    """Return the other workloads that the summary speaks of, in a table or in its advice."""
    workloads = summary.scenario.shown
    if is_default_run(summary, main):
        workloads = summary.scenario.cluster
    measured = dict.fromkeys(scene.workload for scene in summary.scenes)
    sweeps = []
    for workload in measured:
        if workload != main.workload and (not workloads or workload in workloads):
            sweeps.append(sweep_of(summary, workload))
    return sweeps


def tabulated_scenes(summary: Summary, sweep: Sweep) -> list[Scene]:
    """Return the results that have a cell in the summary's tables."""
    if summary.scenario.sizes:
        return summary.scenes
    if summary.scenario.is_rate_sweep:
        return sweep.rates
    scenes = [*main_closed_scenes(summary, sweep), sweep.stated]
    if not is_default_run(summary, sweep):
        for other in _other_sweeps(summary, sweep):
            scenes += [other.closed, other.stated]
    return [scene for scene in scenes if scene]


def watched_scenes(summary: Summary, sweep: Sweep) -> list[Scene]:
    """Return the results that the tables or the advice rest on.

    Those are each workload's stated rate and closed loop. Other rates may overload on purpose.
    """
    if summary.scenario.sizes:
        return summary.scenes
    scenes = []
    for workload_sweep in (sweep, *_other_sweeps(summary, sweep)):
        scenes += [workload_sweep.stated, workload_sweep.closed]
    # A closed loop that loses messages rules a variant out, in whichever workload.
    scenes += [scene for scene in summary.scenes if _is_stuck(scene) and scene not in scenes]
    return [scene for scene in scenes if scene]


def _is_stuck(scene: Scene) -> bool:
    return not scene.rate and any(costs.unfinished for costs in scene.costs)


def without_hidden_rough_scenes(summary: Summary, sweep: Sweep) -> Summary:
    """A rough figure that the summary does not show must not cast doubt on the others."""
    shown = [sweep.stated, *workload_tables.closed_scenes(summary, sweep)]
    if not summary.scenario.is_rate_sweep:
        shown += tabulated_scenes(summary, sweep)
    scenes = []
    for scene in summary.scenes:
        is_compared = scene.workload in PHRASES and scene.has_rough_cpu
        if not scene.rough or is_compared or scene in shown:
            scenes.append(scene)
    return replace(summary, scenes=scenes)


def other_workload_tables(
    summary: Summary, sweep: Sweep, is_ready: IsReady = always_ready
) -> list[Table]:
    """Tabulate the throughput and the median of the user's other workloads."""
    if is_default_run(summary, sweep):
        return []
    others = _other_sweeps(summary, sweep)
    tables = []
    for metric in (st.THROUGHPUT, st.P50):
        scenes = workload_tables.scenes_by_title(others, metric)
        tables.append(summary_tables.by_load(sweep, sweep.shown, scenes, metric, is_ready))
    return tables
