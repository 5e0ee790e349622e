"""Whether a run is a valid measurement, decided here alone for exit codes, notes, tables and tests.

The block is the unit, as it is of every ratio: a window that was invalid and repeated in its
block costs nothing, and one that has no window of plain beside it is worth nothing. Half of a row's
blocks must count. On a busy machine a single one is an answer, which is then called rough.
"""

from __future__ import annotations

from ztransport_bench.analysis.statistics import Costs, Scene, Summary

__all__ = ["ROUGH", "answers", "counted", "doubts", "fault"]

ROUGH = "rough: the machine was busy"


def answers(costs: Costs) -> bool:
    """Whether a row says what its variant costs, be it roughly."""
    return not costs.is_thin or (costs.rough and costs.blocks_counted > 0)


def counted(costs: Costs) -> str:
    """How many blocks of a row count, in words."""
    return f"{costs.blocks_counted} of {costs.blocks} blocks count"


def doubts(summary: Summary) -> list[str]:
    """The rows with too few blocks, in a line for each scene that has any."""
    found = []
    for scene in summary.scenes:
        if thin := [costs for costs in scene.costs if costs.is_thin]:
            shown = ", ".join(f"{one.variant} ({counted(one)})" for one in thin)
            found.append(f"{_name(scene)}: too few valid blocks: {shown}.")
    return found


def fault(summary: Summary) -> str | None:
    """Why a run is no valid measurement and what to do, in one line; None when it is one."""
    if summary.cut is not None:
        return summary.cut
    if not summary.manifest["complete"]:
        command = summary.manifest["command"]
        return f"the run is not finished: `{command}` resumes it"
    silent = [(scene, one) for scene in summary.scenes for one in scene.costs if not answers(one)]
    if not silent:
        return None
    (scene, first), others = silent[0], len(silent) - 1
    more = f" and {others} more rows have as few" if others else ""
    return (
        f"{first.variant}, {_name(scene)}: only {counted(first)}{more}; see the reasons with "
        "--verbose and what `ztransport bench doctor` says, and measure again"
    )


def _name(scene: Scene) -> str:
    return f"{scene.workload}, {scene.load} loop"
