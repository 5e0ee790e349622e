"""Groups the results of a run with `--sizes`, and finds what holds for all its sizes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, Self

from ztransport_bench.record import Record
from ztransport_bench.stats import terms
from ztransport_bench.stats.statistics import Summary
from ztransport_bench.stats.sweep import Sweep, main_sweep
from ztransport_bench.stats.terms import Reason


class Size(int):
    """The bytes of a message, which also know the name of their payload file."""

    file: str | None

    @classmethod
    def from_workload(cls, work: Record) -> Self:
        """Read the size of a workload's description."""
        size = cls(work["payload_bytes"])
        size.file = work.get("payload_file")
        return size


Sweeps = Mapping[int, Sweep]
"""Each size's results, by its bytes in ascending order."""


class Verdicts(NamedTuple):
    """The fields of a `Decision` that judge the variants."""

    recommended: tuple[str, ...]
    ruled_out: Mapping[str, Reason]
    inconclusive: Mapping[str, Reason]


def split_by_size(summary: Summary) -> dict[int, Summary]:
    """Split a run into one for each planned size, in ascending order; none without `--sizes`.

    Each is judged like a run of that size alone, so that no rule needs to know about sizes.
    """
    # A part's scenario has its size as the user's one workload, and no "sizes".
    scenario = dict(summary.manifest["scenario"])
    works = scenario.pop("sizes", {})
    parts: dict[int, Summary] = {}
    for name in sorted(works, key=lambda name: works[name]["payload_bytes"]):
        scenes = [scene for scene in summary.scenes if scene.workload == name]
        sustained_loads = [scene for scene in summary.sustained_loads if scene.workload == name]
        manifest = {**summary.manifest, "scenario": scenario | {"custom": works[name]}}
        parts[Size.from_workload(works[name])] = replace(
            summary, manifest=manifest, scenes=scenes, sustained_loads=sustained_loads
        )
    return parts


def sweeps_by_size(summary: Summary) -> Sweeps:
    """Return each planned size's results, which may be empty; none without `--sizes`."""
    return {size: main_sweep(part) for size, part in split_by_size(summary).items()}


def common_verdicts(decisions: Sequence[Verdicts]) -> Verdicts:
    """Recommend only what every size does. A variant that fails at one size is ruled out."""
    names: list[str] = []
    for decision in decisions:
        names += [*decision.recommended, *decision.ruled_out]
    doubts: dict[str, Reason] = {}
    for decision in reversed(decisions):  # The smallest size's reason overwrites the others.
        doubts.update(decision.inconclusive)

    recommended = [name for name in dict.fromkeys(names) if _is_always_recommended(name, decisions)]
    ruled_out = {}
    inconclusive = {}
    for name in dict.fromkeys([*names, *doubts]):
        if name in recommended:
            continue
        if reason := _why_ruled_out(name, decisions, has_winner=bool(recommended)):
            ruled_out[name] = reason
        else:
            inconclusive[name] = doubts.get(name, Reason(terms.BY_SIZE))
    return Verdicts(tuple(recommended), ruled_out, inconclusive)


def _is_always_recommended(name: str, decisions: Sequence[Verdicts]) -> bool:
    return all(name in decision.recommended for decision in decisions)


def _why_ruled_out(name: str, decisions: Sequence[Verdicts], *, has_winner: bool) -> Reason | None:
    """Return a variant's first failure, or else why it loses; None if that depends on the size.

    To lose at only some sizes rules it out if another variant is recommended at all of them.
    """
    reasons = [decision.ruled_out[name] for decision in decisions if name in decision.ruled_out]
    for reason in reasons:
        if reason.cause not in terms.OUTDONE:
            return reason
    if reasons and (has_winner or len(reasons) == len(decisions)):
        return reasons[0]
    return None
