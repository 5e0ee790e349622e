"""The two sides of a run with `--before`, compared."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property

from ztransport_bench.changes import pair_analysis, regressions
from ztransport_bench.changes.findings import Conclusion
from ztransport_bench.changes.run_changes import Change, SustainedChange
from ztransport_bench.record import BEFORE, MANIFEST, Run, open_run
from ztransport_bench.stats import scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary

METRICS = (st.CPU, st.P50, st.P99, st.THROUGHPUT)
"""The order of a pair's changes."""


@dataclass(frozen=True)
class Pair:
    """The earlier and the new record, and their changes, whose titles name only the load."""

    runs: tuple[Run, Run]
    changes: list[Change]

    @cached_property
    def conclusion(self) -> Conclusion:
        """The verdict on the change."""
        return pair_analysis.conclude(self.runs, self.changes)

    @cached_property
    def refusals(self) -> list[tuple[int, int]]:
        """For each side, the messages without a result, and all that were offered."""
        return [pair_analysis.count_refusals(run.rows) for run in self.runs]

    @property
    def unequal_storage(self) -> list[int]:
        """The bytes that each side began with, if they differ clearly."""
        return pair_analysis.unequal_storage(*(run.manifest for run in self.runs))

    def for_variant(self, name: str) -> Pair:
        """Return the part for one variant."""
        return replace(self, changes=[change for change in self.changes if change.variant == name])


def compare_sides(runs: tuple[Run, Run], summaries: tuple[Summary, Summary]) -> Pair:
    """Compare the two sides of a run."""
    changes = regressions.changes_of(runs, summaries, _describe_load)
    paired = [change for change in changes if not isinstance(change, SustainedChange)]
    return Pair(runs, sorted(paired, key=lambda change: METRICS.index(change.metric)))


def with_earlier_side(run: Run, summary: Summary) -> Pair | None:
    """Read a run's `--before`, and compare the two; None if it has none. Raises BenchError."""
    if "pair" not in run.manifest or not (run.path / BEFORE / MANIFEST).exists():
        return None
    earlier = open_run(run.path / BEFORE)
    if not pair_analysis.are_paired(earlier, run):
        return None
    return compare_sides((earlier, run), (st.summarise(earlier), summary))


def _describe_load(scene: Scene) -> str:
    return f"at {scene.rate:,.0f}/s" if scene.rate else f"with {scene_names.concurrency(scene)}"
