"""Finds the workload of a later run that continues each one of an earlier run."""

from __future__ import annotations

import math

from ztransport_bench.record import Record
from ztransport_bench.record.scenario import scenario_of

EDITED_FACTOR = 2.0
"""If a record lacks a file's name, one whose length differs by more than this is another file."""


def match_workloads(a: Record, b: Record) -> dict[str, str]:
    """Map the workloads of manifest A to those of B. One that B lacks is left out.

    A size is named after its length, so a payload file's workload changes its name with an edit.
    """
    old = scenario_of(a)
    new = scenario_of(b)
    if not (old.sizes and new.sizes):
        return {name: name for name in old.workloads if name in new.workloads}
    candidates = []
    for old_name, old_size in old.sizes.items():
        for new_name, new_size in new.sizes.items():
            if rank := _rank_match(old_size, new_size):
                candidates.append((rank, old_name, new_name))
    partners: dict[str, str] = {}
    for _, old_name, new_name in sorted(candidates):
        if old_name not in partners and new_name not in partners.values():
            partners[old_name] = new_name
    return partners


def _rank_match(old: Record, new: Record) -> tuple[int, float] | None:
    """Rank the evidence that two sizes are the same workload; None if there is none.

    The strongest evidence sorts first: the same file name, then the same length, then two files of
    similar length of which one has no recorded name.
    """
    distance = abs(math.log(new["payload_bytes"] / old["payload_bytes"]))
    have_names = old.get("payload_file") and new.get("payload_file")
    if have_names and old["payload_file"] == new["payload_file"]:
        return 0, distance
    if distance == 0:
        return 1, distance
    are_files = old.get("payload_sha256") and new.get("payload_sha256")
    if are_files and not have_names and distance <= math.log(EDITED_FACTOR):
        return 2, distance
    return None
