"""Decides whether enough of a run's blocks (repetitions) are valid to trust its results.

Exit codes, notes, tables and tests all use this rule. It counts blocks, not single measurement
windows: an invalid window that was repeated in its block loses nothing, and a window without a
plaintext window to pair with adds nothing. At least half of a variant's blocks must be usable. On a
busy machine one block suffices, and the result is labelled rough.
"""

from __future__ import annotations

from ztransport_bench.stats.statistics import Costs, Scene, Summary
from ztransport_bench.stats.sweep import main_sweep

__all__ = ["ROUGH", "answers", "counted", "doubts", "fault"]

ROUGH = "rough: with disturbed windows"
QUIET = "quiet machine"
BUSY = "busy machine"
UNSTEADY = "unsteady machine"
UNKNOWN = "other load unknown"
DISTURBED_SHARE_MAX = 0.1
"""A machine was busy if other work disturbed more than this share of the windows."""
_SWING_MAX = 1 / 0.6
"""Runs whose figures repeat had swings of up to 1.5, and others had 1.7 or more."""


def machine(summary: Summary) -> str:
    """Judge the machine. It was busy if other work disturbed many windows, or the main result."""
    if summary.disturbed - summary.throttled > DISTURBED_SHARE_MAX * summary.windows:
        return BUSY
    if summary.throttled:
        return "throttled"
    # A search for capacity repeats no window, so a single disturbed one would make it look busy.
    if not summary.scenario.is_rate_sweep:
        sweep = main_sweep(summary)
        scenes = filter(None, (sweep.stated, sweep.closed))
        if any(scene.rough and not has_late_client(summary, scene) for scene in scenes):
            return BUSY
    if summary.swing > _SWING_MAX:
        return UNSTEADY
    return QUIET if _shows_other_load(summary) else UNKNOWN


def _shows_other_load(summary: Summary) -> bool:
    """Whether the windows' reasons would show the load of other programs, had there been any."""
    targets = summary.scenario.targets
    if not summary.windows or not all(target.get("pids") for target in targets):
        return False
    # In records of 0.15.0, such load made no window of a target invalid.
    return not targets or summary.windows_with_other_load <= DISTURBED_SHARE_MAX * summary.windows


def has_late_client(summary: Summary, scene: Scene) -> bool:
    """Whether a result is rough only because the user's client started its calls late."""
    return bool(summary.scenario.client) and scene.rough and not scene.has_rough_cpu


def answers(costs: Costs) -> bool:
    """Whether a variant has enough usable repetitions for a result, even one labelled rough."""
    return not costs.is_thin or (costs.rough and costs.blocks_counted > 0)


def counted(costs: Costs) -> str:
    """Say how many of a variant's blocks (repetitions) are usable: "5 of 12 blocks count"."""
    return f"{costs.blocks_counted} of {costs.blocks} blocks count"


def doubts(summary: Summary) -> list[str]:
    """List the variants with too few valid repetitions, in one line per workload and load."""
    lines = []
    for scene in summary.scenes:
        thin = [f"{costs.variant} ({counted(costs)})" for costs in scene.costs if costs.is_thin]
        if thin:
            lines.append(f"{_describe_scene(scene)}: too few valid blocks: {', '.join(thin)}.")
    return lines


def fault(summary: Summary) -> str | None:
    """Explain in one line, with the remedy, why a run is invalid; None if it is valid."""
    if summary.cut is not None:
        return summary.cut
    if summary.manifest.get("raised_at_exit"):
        return "the run is not finished, because your code failed: fix that, and measure again"
    if not summary.manifest["complete"]:
        command = summary.manifest["command"]
        return f"the run is not finished: `{command}` resumes it"
    advisory = summary.scenario.advisory
    lacking = []
    for scene in _required_scenes(summary):
        judged = [costs for costs in scene.costs if costs.variant not in advisory]
        lacking += [(scene, costs) for costs in judged if not answers(costs)]
    if not lacking:
        return None

    scene, costs = lacking[0]
    problem = f"{costs.variant}, {_describe_scene(scene)}: only {counted(costs)}"
    if len(lacking) > 1:
        problem += f" and {len(lacking) - 1} more rows have as few"
    return (
        f"{problem}; see the reasons with --verbose and what `ztransport bench doctor` says, and "
        "measure again"
    )


def _required_scenes(summary: Summary) -> list[Scene]:
    """List the results that must be valid. The higher rates of `--rate auto` are meant to fail."""
    scenes = [scene for scene in summary.scenes if summary.scenario.judges(scene.rate)]
    if not summary.scenario.is_rate_sweep:
        return scenes
    # The rates ascend, so in reverse the lowest one overwrites the others.
    lowest = {(scene.workload, scene.load): scene for scene in reversed(scenes)}
    return list(lowest.values())


def _describe_scene(scene: Scene) -> str:
    return f"{scene.workload}, {scene.load} loop"
