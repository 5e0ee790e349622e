"""What experiments with a bar come to, as a table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ztransport_bench import report

__all__ = ["Finding", "table"]

HEADERS = ["experiment", "measured", "bar", "met"]


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the table, with the figures behind it."""

    what: str
    measured: str
    bar: str
    met: bool
    figures: dict[str, object] = field(default_factory=dict)


def table(found: Mapping[str, Sequence[Finding]]) -> str:
    """One row for each finding, by experiment."""
    every = [one for own in found.values() for one in own]
    rows = [[one.what, one.measured, one.bar, "yes" if one.met else "NO"] for one in every]
    return report.table(HEADERS, rows)
