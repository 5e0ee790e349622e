"""Finds what keeps a comparison of two runs from passing, although no figure shows a loss."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from ztransport_bench.changes import pair_analysis, workload_matching
from ztransport_bench.changes.run_changes import Change, SustainedChange
from ztransport_bench.record import Record, Run, processors
from ztransport_bench.stats import statistics as st

NOTHING_JUDGED = "nothing judged"
SAME_RECORD = "same record"
UNFINISHED = "unfinished"
ONE_BLOCK = "one block"
OTHER_SIZES = "other sizes"
OTHER_CONCURRENCY = "other concurrency"
OTHER_CLOCKS = "other clocks"
OTHER_PRIORITY = "other priority"
UNEQUAL_SIDES = "unequal sides"


def find(runs: tuple[Run, Run], judged: Sequence[Change], threshold: float) -> Iterator[str]:
    """Yield each blind spot of the changes that are `judged`."""
    a, b = runs
    if not judged:
        yield NOTHING_JUDGED
    if a.windows == b.windows and a.manifest["begun_at"] == b.manifest["begun_at"]:
        yield SAME_RECORD
    if any(run.cut or not run.manifest["complete"] for run in runs):
        yield UNFINISHED
    if any(map(_lacks_interval, judged)):
        yield ONE_BLOCK
    if unmatched_sizes(a, b) or unmatched_sizes(b, a):
        yield OTHER_SIZES
    if any(_may_hide_in_allowance(change, threshold) for change in judged):
        yield OTHER_CONCURRENCY
    if any(has_other_clocks(runs, change) for change in judged):
        yield OTHER_CLOCKS
    if any(change.has_other_priority for change in judged):
        yield OTHER_PRIORITY
    if pair_analysis.are_paired(a, b) and pair_analysis.may_hide_loss(runs, judged, threshold):
        yield UNEQUAL_SIDES


def unmatched_sizes(run: Run, other: Run) -> list[Record]:
    """Return the workloads of a run's `--sizes` that the other run lacks."""
    matches = workload_matching.match_workloads(run.manifest, other.manifest)
    return [workload for name, workload in run.scenario.sizes.items() if name not in matches]


def has_other_clocks(runs: tuple[Run, Run], change: Change) -> bool:
    """Whether a change is of CPU times, only one of which includes interrupts."""
    environments = (run.manifest["environment"] for run in runs)
    return change.metric == st.CPU and processors.clocks_differ(*environments)


def _lacks_interval(change: Change) -> bool:
    """A sustained load is always one sample, and has its own bound for noise."""
    return change.ratio.generations < 2 and not isinstance(change, SustainedChange)


def _may_hide_in_allowance(change: Change, threshold: float) -> bool:
    """Whether a loss beyond the threshold is possible, but another concurrency would excuse it."""
    if math.isinf(change.allowance):
        return True
    return change.allowance > 0 and change.loss(change.ratio.low) > threshold
