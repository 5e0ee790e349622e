"""The limits that a run is judged against: its own, or those that a report is given."""

from __future__ import annotations

from typing import NamedTuple

from ztransport_bench.record.file import Record


class Limits(NamedTuple):
    """The values of `--p99` and `--rejected-max`, under their names in a manifest."""

    p99_budget_s: float | None = None
    rejected_max: float | None = None


def limits_of(
    manifest: Record, p99_budget_s: float | None = None, rejected_max: float | None = None
) -> Limits:
    """Return the given limits, and the run's own in place of those that are None."""
    return Limits(
        manifest.get("p99_budget_s") if p99_budget_s is None else p99_budget_s,
        manifest.get("rejected_max") if rejected_max is None else rejected_max,
    )
