"""Refuses the records whose figures the manual must not publish."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from comparisons.zeebe import plan as zeebe
from ztransport_bench.plan.variants import CONTROLS
from ztransport_bench.record import Record
from ztransport_bench.report.format import words
from ztransport_bench.report.text import conditions
from ztransport_bench.stats import coverage
from ztransport_bench.stats.intervals import BLOCKS_MIN
from ztransport_bench.stats.statistics import Scene, Summary


def check_run(record: Path, summary: Summary, shown: Iterable[Scene]) -> None:
    """Raise SystemExit unless a run is valid, and each row of `shown` can give a verdict."""
    if conditions.is_emulated(summary.manifest):
        raise SystemExit(f"{record} is of an emulated processor: measure on real hardware")
    _check_commit(record, summary.manifest)
    for scene in shown:
        for costs in scene.costs:
            if costs.variant not in CONTROLS and costs.blocks_counted < BLOCKS_MIN:
                raise SystemExit(
                    f"{record} has too few blocks for a verdict: {costs.variant} in "
                    f"{scene.workload} has {costs.blocks_counted} usable, and needs {BLOCKS_MIN}. "
                    f"Measure again on an idle machine, with --blocks {2 * BLOCKS_MIN}"
                )
    if fault := coverage.fault(summary):
        raise SystemExit(f"{record} cannot be published: {fault}")


def check_quiet(record: Path, summary: Summary) -> None:
    """Raise SystemExit if other load disturbed too much of the run that the README shows."""
    if summary.disturbed > coverage.DISTURBED_SHARE_MAX * summary.windows:
        limit = words.percent(coverage.DISTURBED_SHARE_MAX)
        raise SystemExit(
            f"{record} is too disturbed for the README: {summary.disturbed:,} of its "
            f"{summary.windows:,} windows are, and at most {limit} may be. "
            "Measure again on an idle machine"
        )


def check_comparison(record: Path, contents: Record) -> None:
    """Raise SystemExit unless a comparison is reproducible, and has 95 % intervals."""
    _check_commit(record, contents)
    rounds = contents.get("rounds", BLOCKS_MIN)
    if rounds < BLOCKS_MIN:
        raise SystemExit(
            f"{record} has too few rounds for a verdict: it has {rounds}, and needs {BLOCKS_MIN}. "
            f"Measure again with --rounds {BLOCKS_MIN}"
        )


def check_zeebe(record: Path, contents: Record) -> None:
    """Raise SystemExit if a comparison with Zeebe did not run Zeebe's own messaging."""
    if not any(cell["contender"] == zeebe.REAL for cell in contents["cells"]):
        raise SystemExit(f"{record} lacks Zeebe's own rates: measure with the default choices")


def _check_commit(record: Path, contents: Record) -> None:
    """Refuse a record that nobody can measure again from the Git history."""
    environment = contents["environment"]
    if not environment.get("commit") or environment.get("commit_is_dirty"):
        remedy = "commit or remove what `git status` lists, and measure again in the checkout"
        raise SystemExit(f"{record} is not of a clean commit: {remedy}")
