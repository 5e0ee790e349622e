"""The facts behind a decision, which the reports use to explain it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ztransport_bench.stats.sweep import Sweep
from ztransport_bench.stats.terms import Reason
from ztransport_bench.verdict.choice_rules import Choice
from ztransport_bench.verdict.rate_rules import Point
from ztransport_bench.verdict.rate_trials import Trials


@dataclass(frozen=True, slots=True)
class Evidence:
    """What a decision rests on. Its mappings are by variant."""

    sweep: Sweep
    """The results, with the budget that was applied, and the rate at which costs are compared."""
    trials: Mapping[str, Trials]
    choice: Choice
    able: Sequence[str]
    """The variants among which CPU time decided."""
    rate: float | None = None
    """The rate in question, or 0 without one; None if the question is how much load fits."""
    is_offered: bool = True
    """Whether that rate lies within those that were offered."""
    points: Mapping[str, Point] = field(default_factory=dict)
    statuses: Mapping[str, str] = field(default_factory=dict)
    """Whether each point is within the budget, over it or inconclusive."""
    findings: Mapping[str, str] = field(default_factory=dict)
    """The finding for each share of capacity that a staircase gave."""
    first_hop: Choice = field(default_factory=Choice)
    """The choice among the variants that encrypt only the first hop."""
    advisory_ruled_out: Mapping[str, Reason] = field(default_factory=dict)
    advisory_inconclusive: Mapping[str, Reason] = field(default_factory=dict)
    """The reasons against advisory variants, which a decision's own mappings leave out."""
    shortfall: tuple[str, float] | None = None
    """If no variant carries the rate: the one that reached the most, and that throughput."""
    needing_load: Sequence[str] = ()
    """The variants whose sustained load the answer needs."""
    to_sustain: Sequence[tuple[str, float]] = ()
    """The variants and rates that still lack that load, in the order to measure them."""
