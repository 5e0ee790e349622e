"""Finds the workload of a later run that continues each one of an earlier run."""

from __future__ import annotations

import math

from ztransport_bench.analysis.record import Record
from ztransport_bench.analysis.scenario import scenario_of

EDITED_FACTOR = 2.0
"""If a record lacks a file's name, one whose length differs by more than this is another file."""


def match_workloads(a: Record, b: Record) -> dict[str, str]:
    """Map the workloads of manifest A to those of B. One that B lacks is left out.

    A size is named after its length, so a payload file's workload changes its name with an edit.
    """
    old, new = (scenario_of(one).sizes for one in (a, b))
    if not (old and new):
        theirs = scenario_of(b).workloads
        return {name: name for name in scenario_of(a).workloads if name in theirs}
    candidates = [(rank, at, to) for at in old for to in new if (rank := _rank(old[at], new[to]))]
    found: dict[str, str] = {}
    for _, at, to in sorted(candidates):
        if at not in found and to not in found.values():
            found[at] = to
    return found


def _rank(old: Record, new: Record) -> tuple[int, float] | None:
    """Order the evidence that two sizes are one, from the strongest; None if there is none."""
    distance = abs(math.log(new["payload_bytes"] / old["payload_bytes"]))
    names = old.get("payload_file"), new.get("payload_file")
    if all(names) and names[0] == names[1]:
        return 0, distance
    if not distance:
        return 1, distance
    are_files = old.get("payload_sha256") and new.get("payload_sha256")
    is_near = distance <= math.log(EDITED_FACTOR)
    return (2, distance) if are_files and is_near and not all(names) else None
