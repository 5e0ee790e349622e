"""How a setting appears as an option of `ztransport bench run`."""

from __future__ import annotations

from dataclasses import dataclass

# The headings of `bench run --help`.
WORKLOAD = "Workload"
LOAD = "Load"
COMPARISON = "What to compare"
MEASUREMENT = "Measurement"
CLUSTER = "Several machines"
FILES = "Files and output"


@dataclass(frozen=True)
class Option:
    """The help of a setting. Without a `metavar`, it is a switch."""

    heading: str
    metavar: str | None
    text: str
    is_rare: bool = False
    """Whether only `--help-all` describes it."""
